//! [`Inner`]: all owners of a core, and the handlers that borrow them.

use crate::activities::apply::handler::ApplyHandler;
use crate::activities::backup::handler::BackupHandler;
use crate::activities::compare::handler::CompareHandler;
use crate::activities::dynamic::handler::DynamicHandler;
use crate::activities::feeds::handler::FeedHandler;
use crate::activities::files::handler::FileHandler;
use crate::activities::install::handler::InstallHandler;
use crate::activities::leadership::handler::LeadershipHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::log::handler::LogHandler;
use crate::activities::peers::handler::PeerHandler;
use crate::activities::proposals::handler::ProposalHandler;
use crate::activities::reads::handler::ReadHandler;
use crate::activities::rehome::handler::RehomeHandler;
use crate::activities::snapshots::handler::SnapshotHandler;
use crate::activities::store::handler::StoreHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::backup::Backups;
use crate::owners::feeds::Feeds;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

/// The inside of a core, for any disk and any state machine.
pub(crate) struct Inner {
    pub(crate) parts: Parts,
    pub(crate) rafts: Rafts,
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
    pub(crate) scratch: Scratch,
}

impl Inner {
    lend! {
        compare_handler: CompareHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        snapshot_handler: SnapshotHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        store_handler: StoreHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        proposal_handler: ProposalHandler { parts, rafts, machine, backend, sessions, snapshots, scratch }
        read_handler: ReadHandler { parts, rafts, machine, backend, sessions, guard, scratch }
        backup_handler: BackupHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, backups }
        install_handler: InstallHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        dynamic_handler: DynamicHandler { parts, rafts, machine, backend, sessions, guard, snapshots, scratch }
        feed_handler: FeedHandler { parts, rafts, machine, sessions, feeds }
        apply_handler: ApplyHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, scratch }
        leadership_handler: LeadershipHandler { parts, rafts, machine, backend, sessions, snapshots, scratch }
        log_handler: LogHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, backups }
        file_handler: FileHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        rehome_handler: RehomeHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, scratch }
        peer_handler: PeerHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, scratch }
    }
}
