//! [`States`]: the half of a core that holds what the entries have built.

use logdrive_wal::Disk;

use super::apply::Backend;
use super::backup::Backups;
use super::feeds::Feeds;
use super::machine::panic_guard::PanicGuard;
use super::machine::sessions::Sessions;
use super::snapshots::Snapshots;
use crate::api::StateMachine;

/// The applied state of a core's groups, its snapshots and its change feeds. No step of a group can reach it.
pub(super) struct States<D: Disk, M: StateMachine> {
    pub(super) feeds: Feeds,
    pub(super) backups: Backups,
    /// If the state is on disk, this only answers the questions that need no job.
    pub(super) machine: M,
    pub(super) backend: Backend,
    pub(super) sessions: Sessions,
    pub(super) guard: PanicGuard<M>,
    pub(super) snapshots: Snapshots<D, M>,
}
