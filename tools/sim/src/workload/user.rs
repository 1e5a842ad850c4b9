//! The machine and the workload of a user's simulation.

use std::rc::Rc;

use logdrive_shard::Random;

use super::ops::ClientOpKind;
use crate::machine::effects::StepLog;
use crate::machine::erased::AnyMachine;
use crate::random::{RandomPurpose, stream};

pub(crate) type Generator = Rc<dyn Fn(&mut Random) -> Vec<u8>>;

/// The user's part of a world.
pub(crate) struct UserRun {
    pub(crate) machine: Rc<dyn Fn() -> AnyMachine>,
    pub(crate) steps: StepLog,
    commands: Generator,
    queries: Option<Generator>,
    random: Random,
    /// By operation number.
    pub(crate) requests: Vec<Option<Vec<u8>>>,
}

impl UserRun {
    pub(crate) fn new(
        seed: u64,
        machine: Rc<dyn Fn() -> AnyMachine>,
        steps: StepLog,
        commands: Generator,
        queries: Option<Generator>,
    ) -> UserRun {
        let random = stream(seed, RandomPurpose::Clients, 2);
        UserRun { machine, steps, commands, queries, random, requests: Vec::new() }
    }

    /// Draws the command or query of the next operation.
    pub(crate) fn draw(&mut self, kind: ClientOpKind) {
        let generator = match kind {
            ClientOpKind::OpenSession => None,
            _ if kind.is_write() => Some(&self.commands),
            _ => self.queries.as_ref(),
        };
        self.requests.push(generator.map(|draw| draw(&mut self.random)));
    }
}
