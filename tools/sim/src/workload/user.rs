//! The machine and the workload of a user's simulation.

use std::rc::Rc;

use logdrive::core::ErasedMachine;
use logdrive_shard::Random;

use super::ops::ClientOpKind;
use super::programs::state::UserPrograms;
use crate::machine::commands::PROBE;
use crate::random::{RandomPurpose, stream};

pub(crate) type Generator = Rc<dyn Fn(&mut Random) -> Vec<u8>>;

/// What draws a user's requests.
#[derive(Clone)]
pub(crate) struct Generators {
    pub(crate) commands: Generator,
    pub(crate) queries: Option<Generator>,
    pub(crate) splits: Option<Generator>,
}

/// The user's part of a world.
pub(crate) struct UserRun {
    pub(crate) machine: Rc<dyn Fn() -> ErasedMachine>,
    pub(crate) generators: Generators,
    pub(crate) programs: UserPrograms,
    random: Random,
    /// By operation number.
    pub(crate) requests: Vec<Option<Vec<u8>>>,
}

impl UserRun {
    pub(crate) fn new(
        seed: u64,
        machine: Rc<dyn Fn() -> ErasedMachine>,
        generators: Generators,
        programs: UserPrograms,
    ) -> UserRun {
        let random = stream(seed, RandomPurpose::Clients, 2);
        UserRun { machine, generators, programs, random, requests: Vec::new() }
    }

    /// Draws the command or query of the next operation. After a split, only a client that follows `Moved` can find their group, so
    /// the simulator's own operations get none.
    pub(crate) fn draw(&mut self, kind: ClientOpKind, is_anonymous: bool) {
        if is_anonymous && self.generators.splits.is_some() {
            return self.requests.push(kind.is_write().then(|| PROBE.to_vec()));
        }
        let generator = match kind {
            ClientOpKind::OpenSession => None,
            _ if kind.is_write() => Some(&self.generators.commands),
            _ => self.generators.queries.as_ref(),
        };
        self.requests.push(generator.map(|draw| draw(&mut self.random)));
    }
}
