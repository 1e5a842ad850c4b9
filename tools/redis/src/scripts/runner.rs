//! Runs scripts for a state machine.

use std::cell::RefCell;

use logdrive::kv::Draft;

use super::transaction::{self, TRANSACTION};
use super::vm::Vm;
use crate::script_request::{Outcome, ScriptRequest};

/// A Lua state that is created when the first script runs.
#[derive(Default)]
pub(super) struct Runner(RefCell<Option<Vm>>);

impl Runner {
    /// Runs a script on a draft of its group. Returns whether the result depends on an expiry that no log entry has confirmed yet.
    pub(super) fn run(&self, request: &ScriptRequest<'_>, draft: Draft<'_>, reply: &mut Vec<u8>) -> bool {
        let (outcome, saw_expired) = match request.digest {
            TRANSACTION => transaction::run(request, draft, |script, draft| self.run_one(script, draft).0),
            _ => self.run_one(request, draft),
        };
        outcome.encode(reply);
        saw_expired
    }

    fn run_one(&self, request: &ScriptRequest<'_>, draft: Draft<'_>) -> (Outcome, bool) {
        let mut vm = self.0.borrow_mut();
        // After a panic, the next script gets a new interpreter.
        let mut running = match vm.take().map_or_else(Vm::new, Ok) {
            Ok(running) => running,
            Err(error) => {
                let told = format!("-ERR scripts cannot run here: {error}\r\n").into_bytes();
                return (Outcome { reply: told, ..Outcome::default() }, false);
            }
        };
        let result = running.run(request, draft);
        *vm = running.tidy().then_some(running);
        result
    }
}
