//! Runs scripts for a state machine.

use std::cell::{Cell, RefCell};

use logdrive::kv::Draft;

use super::meter::Guard;
use super::transaction::{self, TRANSACTION};
use super::vm::{Vm, too_slow};
use crate::script_request::{Outcome, ScriptRequest};

/// Off the cores, the same work may take this many times longer, because keys are read from disk.
const OFF_CORE_PATIENCE: u64 = 25;

/// A Lua state that is created when the first script runs.
#[derive(Default)]
pub(super) struct Runner {
    vm: RefCell<Option<Vm>>,
    is_off_core: bool,
    last_work: Cell<u64>,
}

impl Runner {
    /// A runner for a thread that may block.
    pub(super) fn off_core() -> Runner {
        Runner { is_off_core: true, ..Runner::default() }
    }

    /// Runs a script on a draft of its group. Returns whether the result depends on an expiry that no log entry has confirmed yet.
    pub(super) fn run(&self, request: &ScriptRequest<'_>, draft: Draft<'_>, reply: &mut Vec<u8>) -> bool {
        let patience = if self.is_off_core { OFF_CORE_PATIENCE } else { 1 };
        let mut guard = Guard::new(request.work_max.saturating_mul(patience));
        let (outcome, saw_expired) = match request.digest {
            TRANSACTION => transaction::run(request, draft, |script, draft| {
                guard.earlier_work = request.work_max - script.work_max;
                let (outcome, _) = self.run_one(script, draft, &mut guard);
                // The whole transaction fails, or its later scripts would go on holding the core.
                if guard.is_exceeded() { Err(too_slow(request.work_max)) } else { Ok(outcome) }
            }),
            _ => self.run_one(request, draft, &mut guard),
        };
        self.last_work.set(outcome.work.max(guard.work() / patience));
        outcome.encode(reply);
        saw_expired
    }

    fn run_one(&self, request: &ScriptRequest<'_>, draft: Draft<'_>, guard: &mut Guard) -> (Outcome, bool) {
        // After a panic, the next script gets a new interpreter.
        let mut vm = self.vm.take().unwrap_or_else(Vm::new);
        let result = vm.run(request, draft, guard);
        self.vm.replace(vm.tidy().then_some(vm));
        result
    }

    /// The work of the last script, or 0 if that was taken before.
    pub(super) fn take_work(&self) -> u64 {
        self.last_work.take()
    }
}
