//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::lend::lend;
use crate::activities::snapshots::handler::SnapshotHandler;
use crate::activities::store::handler::StoreHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(crate) struct SendHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
}

impl SendHandler<'_> {
    lend! {
        snapshot_handler: SnapshotHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        store_handler: StoreHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }
}
