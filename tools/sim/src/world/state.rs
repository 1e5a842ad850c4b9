//! [`World`], which holds the parts of a run, and the hooks through which checks observe it.

use std::rc::Rc;

use logdrive::api::{Completions, GroupEvent};
use logdrive::maintenance::archive::Reader;
use logdrive::wire::FrameView;
use logdrive_catalog::WithCatalog;
use logdrive_shard::GroupId;

use crate::check::{ChangedSlot, CheckResult};
use crate::clock::Nanos;
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::buggify::RunBuggify;
use crate::cluster::damage_tracker::DamageTracker;
use crate::cluster::disk::DiskEvent;
use crate::cluster::fatal_entry::FatalEntries;
use crate::cluster::network::{Links, Network};
use crate::cluster::node::CoreAt;
use crate::cluster::state::Cluster;
use crate::cluster::timeline::Timeline;
use crate::cluster::wall_clocks::WallClocks;
use crate::counts::Counts;
use crate::machine::commands::Applied;
use crate::machine::journal::{StoreFactory, store_factory};
use crate::machine::rows;
use crate::machine::stored::StoredKv;
use crate::plan::fault::Fault;
use crate::plan::fault_schedule;
use crate::plan::inputs::{Plan, START};
use crate::plan::setup::Setup;
use crate::plan::shape::Shape;
use crate::random::{RandomPurpose, stream};
use crate::trace::Trace;
use crate::workload::catalog::Services;
use crate::workload::clients::{Clients, Requests};
use crate::workload::group_operator::{GroupOperations, GroupOperator};
use crate::workload::history::RequestHistory;
use crate::workload::maintenance::MaintenanceReplies;
use crate::workload::mesh::{Lanes, SimMesh};
use crate::workload::operators::{Changes, Operators};
use crate::workload::programs::local::FeedBatch;
use crate::workload::programs::state::Programs;
use crate::workload::user::UserRun;

/// Everything that is simulated, in one thread and on one clock.
///
/// A procedure takes the whole world if it calls the checks, which may read all of it, or needs most of its parts. The others borrow
/// the parts that they name.
pub struct World {
    pub(crate) setup: Setup,
    pub(crate) timeline: Timeline,
    pub(crate) cluster: Cluster,
    pub(crate) network: Network,
    pub(crate) mesh: SimMesh,
    pub(crate) clients: Clients,
    pub(crate) programs: Programs,
    pub(crate) services: Services,
    pub(crate) history: RequestHistory,
    pub(crate) operators: Operators,
    pub(crate) group_operator: GroupOperator,
    pub(crate) maintenance: MaintenanceReplies,
    pub(crate) faults: ActiveFaults,
    pub(crate) damage: DamageTracker,
    pub(crate) fatal: FatalEntries,
    pub(crate) wall_clocks: WallClocks,
    pub(crate) buggify: Rc<RunBuggify>,
    /// The trace of the run.
    pub trace: Trace,
    /// Faults that took effect, by name.
    pub injected: Counts,
    /// Coverage counts, by path name.
    pub reached: Counts,
    pub(super) scratch: ScratchBuffers,
    observers: Vec<Box<dyn Observer>>,
    watch_disks: bool,
}

/// Buffers reused to avoid allocation.
#[derive(Default)]
pub(super) struct ScratchBuffers {
    pub(super) frames: Vec<u8>,
    pub(super) answers: Completions,
}

impl World {
    /// A world in which nothing runs yet; [`World::start`] starts it.
    pub fn new(plan: Plan, trace: Trace) -> World {
        let shape = Shape::of(&plan);
        World::shaped(plan, shape, trace)
    }

    /// Like [`World::new`], with explicit parameters.
    pub fn shaped(plan: Plan, shape: Shape, trace: Trace) -> World {
        World::with_machine(plan, shape, trace, None, None)
    }

    /// Like [`World::shaped`], with the store of a machine on disk and the workload of a user, if any.
    pub(crate) fn with_machine(
        plan: Plan,
        shape: Shape,
        trace: Trace,
        store: Option<StoreFactory>,
        user: Option<UserRun>,
    ) -> World {
        let seed = plan.seed;
        let user_splits = user.as_ref().and_then(|user| user.generators.splits.clone());
        let services = Services::default();
        let built_in = || match (shape.has_slots, shape.has_catalog) {
            (true, false) => store_factory(StoredKv::default),
            (true, true) => store_factory(|| WithCatalog::new(StoredKv::default())),
            (false, _) => rows::store_factory(&shape, &services.shared.borrow().executed),
        };
        let store = store.or_else(|| plan.is_on_disk().then(built_in));
        let programs = user.as_ref().map_or_else(|| services.programs(&shape), |user| user.programs.clone());
        World {
            timeline: Timeline::new(START, stream(seed, RandomPurpose::Schedule, 1)),
            cluster: Cluster::new(&plan, store),
            network: Network::new(&plan),
            mesh: SimMesh::new(&plan),
            programs: Programs::new(&plan, programs),
            services,
            clients: Clients::new(&plan, user),
            history: RequestHistory::default(),
            operators: Operators::default(),
            group_operator: GroupOperator::new(seed, user_splits),
            maintenance: MaintenanceReplies::default(),
            faults: ActiveFaults::new(seed, fault_schedule::faults(&plan, &shape)),
            damage: DamageTracker::default(),
            fatal: FatalEntries::default(),
            wall_clocks: WallClocks::default(),
            buggify: RunBuggify::of(&plan, shape.has_whims),
            trace,
            injected: Counts::new(),
            reached: Counts::new(),
            scratch: ScratchBuffers::default(),
            observers: Vec::new(),
            watch_disks: false,
            setup: Setup { settings: shape.settings(), shape, plan },
        }
    }

    /// Adds a check. Call this before [`World::start`].
    pub fn observe(&mut self, observer: Box<dyn Observer>) {
        self.watch_disks |= observer.wants_disk();
        self.observers.push(observer);
    }

    /// Ends the other checks.
    pub(crate) fn keep_observers(&mut self, keep: impl Fn(&dyn Observer) -> bool) {
        self.observers.retain(|observer| keep(observer.as_ref()));
    }

    /// Whether a check wants to see disk events.
    pub(crate) fn watches_disks(&self) -> bool {
        self.watch_disks
    }

    /// Calls a hook on every observer.
    pub(crate) fn notify(&mut self, tell: impl Fn(&mut dyn Observer, &World) -> CheckResult) -> CheckResult {
        let mut observers = std::mem::take(&mut self.observers);
        let verdict = observers.iter_mut().try_for_each(|observer| tell(observer.as_mut(), self));
        self.observers = observers;
        verdict
    }

    pub(crate) fn links(&mut self) -> Links<'_> {
        Links {
            setup: &self.setup,
            timeline: &mut self.timeline,
            cluster: &mut self.cluster,
            network: &mut self.network,
            trace: &mut self.trace,
            reached: &mut self.reached,
        }
    }

    pub(crate) fn lanes(&mut self) -> Lanes<'_> {
        Lanes {
            setup: &self.setup,
            timeline: &mut self.timeline,
            cluster: &mut self.cluster,
            mesh: &mut self.mesh,
            clients: &mut self.clients,
            history: &mut self.history,
            trace: &mut self.trace,
            reached: &mut self.reached,
        }
    }

    pub(crate) fn requests(&mut self) -> Requests<'_> {
        Requests {
            setup: &self.setup,
            now: self.timeline.now(),
            cluster: &self.cluster,
            clients: &mut self.clients,
            history: &mut self.history,
            trace: &self.trace,
        }
    }

    pub(crate) fn changes(&mut self) -> Changes<'_> {
        Changes {
            setup: &self.setup,
            now: self.timeline.now(),
            cluster: &mut self.cluster,
            operators: &mut self.operators,
            reached: &mut self.reached,
        }
    }

    pub(crate) fn group_operations(&mut self) -> GroupOperations<'_> {
        GroupOperations {
            setup: &self.setup,
            now: self.timeline.now(),
            cluster: &mut self.cluster,
            history: &self.history,
            group_operator: &mut self.group_operator,
            trace: &mut self.trace,
            reached: &mut self.reached,
        }
    }
}

/// A backup, as the checks see it.
#[doc(hidden)]
pub struct TakenBackup {
    pub(crate) reader: Reader,
    pub(crate) began: Nanos,
    /// The groups that existed when it began, and those that were removed when it ended.
    pub(crate) expected: Vec<GroupId>,
    pub(crate) removed: Vec<GroupId>,
}

/// A check. Each hook sees the whole world (cores, disks, network and client history) at the time of its
/// event. Hooks must not draw random numbers or modify the world.
#[allow(unused_variables)]
pub trait Observer {
    /// The check's name in reports.
    fn name(&self) -> &'static str;

    /// Whether to call [`Observer::disk`], which slows the run.
    fn wants_disk(&self) -> bool {
        false
    }

    /// Whether the check goes on once a majority of the nodes is lost. Most expect Raft's promises, which a recovery breaks.
    fn outlasts_recovery(&self) -> bool {
        false
    }

    /// Most nodes are about to be destroyed. A check that waits for the end of the run can judge what has happened so far.
    #[doc(hidden)]
    fn interrupted(&mut self, world: &World) -> CheckResult {
        Ok(())
    }

    /// A recovery has committed a replica's whole log by force, in the turn that just ended.
    fn refounded(&mut self, world: &World, core: CoreAt, changed: &ChangedSlot) -> CheckResult {
        Ok(())
    }

    /// A fault is injected.
    fn struck(&mut self, world: &World, fault: &Fault) -> CheckResult {
        Ok(())
    }

    /// A core has finished recovery.
    fn opened(&mut self, world: &World, core: CoreAt) -> CheckResult {
        Ok(())
    }

    /// A node stopped. Its cores no longer exist.
    fn stopped(&mut self, world: &World, node: usize) -> CheckResult {
        Ok(())
    }

    /// A core completed a turn. `changed` lists the slots whose summary changed; [`World::core`] has the full
    /// state.
    fn turned(&mut self, world: &World, core: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        Ok(())
    }

    /// A core applied an entry, in the turn that just ended.
    fn applied(&mut self, world: &World, core: CoreAt, applied: &Applied) -> CheckResult {
        Ok(())
    }

    /// A core sends a frame.
    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        Ok(())
    }

    /// A core is about to receive a frame.
    fn frame_comes(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &[u8]) -> CheckResult {
        Ok(())
    }

    /// A core has handled a frame.
    fn frame_taken(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &[u8]) -> CheckResult {
        Ok(())
    }

    /// An attempt at an operation was handed to a core.
    fn asked(&mut self, world: &World, attempt: u64) -> CheckResult {
        Ok(())
    }

    /// An attempt was answered; the answer is in the history.
    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        Ok(())
    }

    /// Something happened on a core's disk, in the turn that just ended.
    fn disk(&mut self, world: &World, core: CoreAt, event: &DiskEvent) -> CheckResult {
        Ok(())
    }

    /// A core reported an event, in the turn that just ended. Only runs with programs call this.
    fn reported(&mut self, world: &World, core: CoreAt, event: &GroupEvent) -> CheckResult {
        Ok(())
    }

    /// A change feed has received a batch.
    #[doc(hidden)]
    fn fed(&mut self, world: &World, batch: &FeedBatch) -> CheckResult {
        Ok(())
    }

    /// A backup is complete.
    #[doc(hidden)]
    fn backed_up(&mut self, world: &World, backup: &TakenBackup) -> CheckResult {
        Ok(())
    }

    /// The cluster has healed and converged; the run is over.
    fn finished(&mut self, world: &World) -> CheckResult {
        Ok(())
    }
}
