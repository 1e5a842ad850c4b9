//! The owners that this activity borrows, and the activity that it lends them to.

use crate::activities::lend::lend;
use crate::activities::snapshots::handler::SnapshotHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(crate) struct MergeHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
}

impl MergeHandler<'_> {
    lend! {
        snapshot_handler: SnapshotHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }
}
