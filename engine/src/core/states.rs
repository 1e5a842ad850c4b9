//! [`States`]: the half of a core that holds what the entries have built.

use super::apply::Backend;
use super::backup::Backups;
use super::feeds::Feeds;
use super::machine::panic_guard::PanicGuard;
use super::machine::sessions::Sessions;
use super::snapshots::Snapshots;
use crate::core::base::erased_machine::ErasedMachine;

/// The applied state of a core's groups, its snapshots and its change feeds. No step of a group can reach it.
pub(super) struct States {
    pub(super) feeds: Feeds,
    pub(super) backups: Backups,
    /// If the state is on disk, this only answers the questions that need no job.
    pub(super) machine: ErasedMachine,
    /// The machine has background work left.
    pub(super) machine_has_work: bool,
    pub(super) backend: Backend,
    pub(super) sessions: Sessions,
    pub(super) guard: PanicGuard,
    pub(super) snapshots: Snapshots,
}
