//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::install::handler::InstallHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::proposals::handler::ProposalHandler;
use crate::activities::snapshots::handler::SnapshotHandler;
use crate::activities::store::handler::StoreHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::consensus::numbers::expire_absences;
use crate::consensus::schedule::{poll_again, poll_dynamic_soon, poll_interval};
use crate::owners::apply::Backend;
use crate::owners::feeds::Feeds;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct RehomeHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
    pub(crate) feeds: &'a mut Feeds,
    pub(crate) scratch: &'a mut Scratch,
}

impl RehomeHandler<'_> {
    lend! {
        install_handler: InstallHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        proposal_handler: ProposalHandler { parts, rafts, machine, backend, sessions, snapshots, scratch }
        snapshot_handler: SnapshotHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        store_handler: StoreHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }

    /// Advances this core's part in a move. Call it after the other work on whole groups.
    #[cold]
    pub(crate) fn poll_rehoming(&mut self) {
        expire_absences(self.parts, self.rafts);
        self.poll_leaving();
        self.poll_arriving();
        self.poll_leftovers();
        let (dynamic, now) = (&mut self.parts.dynamic, self.parts.now);
        if self.parts.rehoming.is_idle() {
            return;
        }
        // A sole voter's clients wait for every step.
        match now < self.parts.rehoming.active_at.after(self.parts.config.heartbeat_interval) {
            true => poll_again(dynamic, now),
            false => poll_dynamic_soon(dynamic, now.after(poll_interval(&self.parts.config))),
        }
    }
}
