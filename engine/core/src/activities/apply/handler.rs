//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::compare::handler::CompareHandler;
use crate::activities::feeds::handler::FeedHandler;
use crate::activities::install::handler::InstallHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::reads::handler::ReadHandler;
use crate::activities::sending::handler::SendHandler;
use crate::activities::snapshots::handler::SnapshotHandler;
use crate::activities::splits::handler::SplitHandler;
use crate::activities::store::handler::StoreHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::feeds::Feeds;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct ApplyHandler<'a> {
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

impl ApplyHandler<'_> {
    lend! {
        compare_handler: CompareHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        snapshot_handler: SnapshotHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        store_handler: StoreHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        send_handler: SendHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        read_handler: ReadHandler { parts, rafts, machine, backend, sessions, guard, scratch }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        install_handler: InstallHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        split_handler: SplitHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        feed_handler: FeedHandler { parts, rafts, machine, sessions, feeds }
    }
}
