//! [`States`]: the half of a core that holds what the entries have built.

use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::backup::Backups;
use crate::owners::feeds::Feeds;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;

/// The applied state of a core's groups, its snapshots and its change feeds. No step of a group can reach it.
pub(crate) struct States {
    pub(crate) feeds: Feeds,
    pub(crate) backups: Backups,
    /// If the state is on disk, this only answers the questions that need no job.
    pub(crate) machine: ErasedMachine,
    /// The machine has background work left.
    pub(crate) machine_has_work: bool,
    pub(crate) backend: Backend,
    pub(crate) sessions: Sessions,
    pub(crate) guard: PanicGuard,
    pub(crate) snapshots: Snapshots,
}
