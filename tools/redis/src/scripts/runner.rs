//! Runs scripts for a state machine.

use std::cell::RefCell;

use logdrive::kv::Draft;

use super::vm::Vm;
use crate::script_request::{Outcome, ScriptRequest};

/// A Lua state that is created when the first script runs.
#[derive(Default)]
pub(super) struct Runner(RefCell<Option<Vm>>);

impl Runner {
    /// Runs a script on a draft of its group. Returns whether the result depends on an expiry that no log entry has confirmed yet.
    pub(super) fn run(&self, request: &ScriptRequest<'_>, draft: Draft<'_>, reply: &mut Vec<u8>) -> bool {
        let mut vm = self.0.borrow_mut();
        if vm.is_none() {
            match Vm::new() {
                Ok(made) => *vm = Some(made),
                Err(error) => {
                    let told = format!("-ERR scripts cannot run here: {error}\r\n").into_bytes();
                    Outcome { reply: told, ..Outcome::default() }.encode(reply);
                    return false;
                }
            }
        }
        // After a panic, the next script gets a new interpreter.
        let Some(mut running) = vm.take() else { return false };
        let (outcome, saw_expired) = running.run(request, draft);
        *vm = running.tidy().then_some(running);
        outcome.encode(reply);
        saw_expired
    }
}
