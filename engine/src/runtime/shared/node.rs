//! State shared by all cores of a node and by the embedding program's handles.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};
use logdrive_wal::{DiskBackend, Extent};

use super::bulletins::Bulletins;
use super::events::Subscribers;
use super::inbox::{Inbox, InboxItem};
use super::peer::Peer;
use crate::api::Error;
use crate::core::queries::Queries;
use crate::core::{Clients, Fatal, GroupRegistry, Tuning};
use crate::ids::{CoreId, GroupLocation, Slot};
use crate::runtime::base::settings::NodeSettings;
use crate::runtime::base::status::{PeerStatus, RuntimeCounters};
use crate::runtime::executor::clock;
use crate::runtime::executor::interrupt::ExecutorThread;
use crate::runtime::identity::directory_writer::SharedPeers;
use crate::runtime::identity::known_nodes::KnownNodes;
use crate::runtime::identity::locations::Locations;

/// Whole seconds, at least 1.
fn seconds(now: Moment) -> u32 {
    u32::try_from(now.0 / 1_000_000_000).unwrap_or(u32::MAX).max(1)
}

/// When this node last stopped leading each group, in [`Moment`] seconds; 0 for never. Indexed by group id
/// minus 1.
struct LastLed(Vec<AtomicU32>);

impl LastLed {
    /// Leadership before the restart is unknown, so assume that this node led its preferred groups until now.
    fn new(now: Moment, is_preferred: &[bool]) -> LastLed {
        let last_led = |is_preferred: &bool| if *is_preferred { seconds(now) } else { 0 };
        LastLed(is_preferred.iter().map(|it| AtomicU32::new(last_led(it))).collect())
    }

    fn note(&self, at: usize, now: Moment) {
        self.0[at].store(seconds(now), Ordering::Release);
    }

    fn is_within(&self, at: usize, now: Moment, time: Duration) -> bool {
        let last_led = self.0.get(at).map_or(0, |last_led| last_led.load(Ordering::Acquire));
        last_led > 0 && u64::from(seconds(now).saturating_sub(last_led)) <= time.as_secs()
    }
}

/// The maximum number of peers over the life of the process, far above any cluster's size.
const PEERS_MAX: usize = 4096;

/// Aligned, so that counting does not disturb the fields that every request reads.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Counters {
    pub(crate) accepted: AtomicU64,
    pub(crate) handshakes_failed: AtomicU64,
    pub(crate) handshakes_over_limit: AtomicU64,
    pub(crate) frames_refused: AtomicU64,
    pub(crate) dials_failed: AtomicU64,
    /// Links without TLS that are up.
    pub(crate) plain_links: AtomicU64,
    pub(crate) writes_blocked: AtomicU64,
    pub(crate) reads_paused: AtomicU64,
    pub(crate) executors_roused: AtomicU64,
    pub(crate) messages_dropped: AtomicU64,
}

/// Increments a counter. Counters synchronise nothing, so relaxed ordering is enough.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

/// What a core's latest turn has found. Aligned, because each turn writes it.
#[derive(Default)]
#[repr(align(128))]
pub(crate) struct Condition {
    is_disk_hung: AtomicBool,
    refuses_leaders: AtomicBool,
}

impl Condition {
    pub(crate) fn set(&self, is_disk_hung: bool, refuses_leaders: bool) {
        self.is_disk_hung.store(is_disk_hung, Ordering::Relaxed);
        self.refuses_leaders.store(refuses_leaders, Ordering::Relaxed);
    }

    pub(crate) fn is_disk_hung(&self) -> bool {
        self.is_disk_hung.load(Ordering::Relaxed)
    }

    pub(crate) fn refuses_leaders(&self) -> bool {
        self.refuses_leaders.load(Ordering::Relaxed)
    }
}

/// Aligned, because each core writes its own in every turn.
#[derive(Default)]
#[repr(align(128))]
struct LogExtent(Mutex<Extent>);

thread_local! {
    /// The core that this thread runs, and the address of its node.
    static OWN_CORE: Cell<Option<(CoreId, usize)>> = const { Cell::new(None) };
}

pub(crate) struct Node {
    pub(crate) settings: NodeSettings,
    /// What takes the place of parts of `settings` while the node runs.
    tuning: Mutex<Tuning>,
    locations: Locations,
    /// Leader of each group as last seen here, by group id. Written only by the core that hosts the group.
    leaders: Vec<AtomicU32>,
    last_led: LastLed,
    pub(crate) bulletins: Bulletins,
    /// The cores and leaders of the dynamic groups.
    pub(crate) registry: Arc<GroupRegistry>,
    /// The free space that all cores together need for their snapshots.
    pub(crate) disk_claims: Arc<AtomicU64>,
    pub(crate) subscribers: Subscribers,
    cores_running: AtomicU16,
    leadership_epoch: AtomicU64,
    /// By core.
    pub(crate) inboxes: Vec<Inbox>,
    pub(crate) conditions: Vec<Condition>,
    log_extents: Vec<LogExtent>,
    pub(crate) executor_threads: Vec<ExecutorThread>,
    /// Unparks the watchdog.
    pub(crate) watchdog: Mutex<Option<std::thread::Thread>>,
    /// All nodes with their addresses.
    pub(crate) known_nodes: Arc<KnownNodes>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// What the directory records about them.
    pub(crate) peer_records: Arc<SharedPeers>,
    /// The feature level stored in the directory.
    pub(crate) level: Arc<AtomicU16>,
    /// The latest recoveries of its history, oldest first.
    recoveries: Mutex<Vec<u64>>,
    pub(crate) counters: Counters,
    pub(crate) clients: Arc<Clients>,
    /// What the replies of slow clients count for, while they exceed the memory for clients.
    pub(crate) slow_shares_bytes: Arc<AtomicUsize>,
    pub(crate) queries: Arc<Queries>,
    /// A core does its disk I/O without io_uring.
    pub(crate) uses_disk_threads: AtomicBool,
    /// Set when services should stop.
    stopping: AtomicBool,
    fatal: Mutex<Option<Fatal>>,
}

impl Node {
    /// `is_preferred` says, for each group in id order, whether this node is its preferred leader.
    pub(crate) fn new(
        settings: NodeSettings,
        locations: Locations,
        is_preferred: &[bool],
        known_nodes: Arc<KnownNodes>,
        level: Arc<AtomicU16>,
        peer_records: Arc<SharedPeers>,
    ) -> Node {
        let runtime = &settings.runtime;
        let inboxes = (0..settings.cores)
            .map(|_| Inbox::new(settings.cores, runtime.queue_requests_max, runtime.queue_bytes_max))
            .collect();
        let conditions = (0..settings.cores).map(|_| Condition::default()).collect();
        let executor_threads = (0..settings.cores).map(|_| ExecutorThread::default()).collect();
        let others = known_nodes.ids().into_iter().filter(|node| *node != settings.node);
        let peers = RwLock::new(others.map(|node| Arc::new(Peer::new(node))).collect());
        Node {
            leaders: (0..locations.len()).map(|_| AtomicU32::new(0)).collect(),
            last_led: LastLed::new(clock::now(), is_preferred),
            locations,
            peer_records,
            bulletins: Bulletins::default(),
            registry: Arc::new(GroupRegistry::new(settings.cores, settings.groups)),
            disk_claims: Arc::default(),
            uses_disk_threads: AtomicBool::new(false),
            subscribers: Subscribers::new(),
            cores_running: AtomicU16::new(settings.cores),
            leadership_epoch: AtomicU64::new(0),
            inboxes,
            conditions,
            log_extents: (0..settings.cores).map(|_| LogExtent::default()).collect(),
            executor_threads,
            watchdog: Mutex::new(None),
            known_nodes,
            peers,
            level,
            recoveries: Mutex::default(),
            counters: Counters::default(),
            clients: Arc::default(),
            slow_shares_bytes: Arc::default(),
            queries: Arc::new(Queries::new(crate::runtime::executor::clock::now)),
            stopping: AtomicBool::new(false),
            fatal: Mutex::new(None),
            tuning: Mutex::new(Tuning::of(&settings.core)),
            settings,
        }
    }

    pub(crate) fn tuning(&self) -> MutexGuard<'_, Tuning> {
        self.tuning.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn disk_backend(&self) -> DiskBackend {
        if self.uses_disk_threads.load(Ordering::Relaxed) {
            DiskBackend::Threads
        } else {
            DiskBackend::IoUring
        }
    }

    pub(crate) fn location(&self, group: GroupId) -> Option<GroupLocation> {
        self.locations.get(group).or_else(|| self.dynamic_location(group))
    }

    #[inline(never)]
    fn dynamic_location(&self, group: GroupId) -> Option<GroupLocation> {
        let known = self.registry.get(group).filter(|known| known.is_hosted)?;
        Some(GroupLocation { core: known.core, slot: Slot::by_id(group) })
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> NodeId {
        let index = group.0.wrapping_sub(1);
        let leader = usize::try_from(index).ok().and_then(|index| self.leaders.get(index));
        match leader {
            Some(leader) => NodeId(leader.load(Ordering::Acquire)),
            None => self.registry.get(group).map_or(NodeId::NONE, |known| known.leader),
        }
    }

    /// Records a group's leader. Called by the core that hosts the group.
    pub(crate) fn set_leader(&self, now: Moment, group: GroupId, leader: NodeId) {
        if !(1..=self.leaders.len() as u64).contains(&group.0) {
            return self.registry.update(group, |known| known.leader = leader);
        }
        let (at, me) = ((group.0 - 1) as usize, self.settings.node);
        if self.leaders[at].load(Ordering::Relaxed) == me.0 && leader != me {
            self.last_led.note(at, now);
        }
        self.leaders[at].store(leader.0, Ordering::Release);
    }

    /// Whether this node leads a group or led it within the last `time`, possibly before a restart.
    pub(crate) fn led_within(&self, now: Moment, group: GroupId, time: Duration) -> bool {
        let at = group.0.checked_sub(1).and_then(|at| usize::try_from(at).ok());
        at.is_some_and(|at| self.last_led.is_within(at, now, time))
            || self.leader_of(group) == self.settings.node
    }

    /// Call this after one or more calls to [`Node::set_leader`].
    pub(crate) fn leaders_changed(&self) {
        self.leadership_epoch.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn leadership_epoch(&self) -> u64 {
        self.leadership_epoch.load(Ordering::Acquire)
    }

    pub(crate) fn inbox(&self, core: CoreId) -> &Inbox {
        &self.inboxes[usize::from(core.0)]
    }

    pub(crate) fn peers(&self) -> Vec<Arc<Peer>> {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.peers
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .iter()
            .find(|peer| peer.node == node)
            .cloned()
    }

    /// Creates and returns a peer for each newly known node.
    pub(crate) fn new_peers(&self) -> Vec<Arc<Peer>> {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let is_new =
            |node: &NodeId| *node != self.settings.node && !peers.iter().any(|peer| peer.node == *node);
        let room = PEERS_MAX.saturating_sub(peers.len());
        let nodes = self.known_nodes.ids().into_iter().filter(is_new).take(room);
        let new: Vec<Arc<Peer>> = nodes.map(|node| Arc::new(Peer::new(node))).collect();
        peers.extend(new.iter().cloned());
        new
    }

    /// The status of the peers that currently count as cluster nodes.
    pub(crate) fn peer_status(&self) -> Vec<PeerStatus> {
        let nodes = self.known_nodes.nodes();
        let peers = self.peers();
        let counts = |peer: &&Arc<Peer>| nodes.iter().any(|node| node.node == peer.node);
        peers.iter().filter(counts).map(|peer| peer.status()).collect()
    }

    pub(crate) fn counters(&self) -> RuntimeCounters {
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        RuntimeCounters {
            connections_accepted: read(&self.counters.accepted),
            handshakes_failed: read(&self.counters.handshakes_failed),
            handshakes_over_limit: read(&self.counters.handshakes_over_limit),
            frames_refused: read(&self.counters.frames_refused),
            dials_failed: read(&self.counters.dials_failed),
            writes_blocked: read(&self.counters.writes_blocked),
            reads_paused: read(&self.counters.reads_paused),
            executors_roused: read(&self.counters.executors_roused),
        }
    }

    /// How far a core's log had come in its last turn.
    pub(crate) fn log_extent(&self, core: CoreId) -> MutexGuard<'_, Extent> {
        self.log_extents[usize::from(core.0)].0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has all cores stop as if the process had crashed.
    pub(crate) fn abandon(&self) {
        for inbox in &self.inboxes {
            // This fails only if the core has already stopped.
            let _ = inbox.put(InboxItem::Abandon);
        }
    }

    pub(crate) fn have_all_stopped(&self) -> bool {
        self.cores_running.load(Ordering::Acquire) == 0
    }

    /// Whether any core has stopped.
    pub(crate) fn has_stopped(&self) -> bool {
        self.cores_running.load(Ordering::Acquire) < self.settings.cores
    }

    /// The last core to stop ends the event streams.
    pub(crate) fn on_core_stopped(&self) {
        if self.cores_running.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.subscribers.close();
        }
    }

    pub(crate) fn stop_services(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Records a fatal error. Only the first is kept.
    pub(crate) fn set_fatal(&self, fatal: &Fatal) {
        let mut first = self.fatal.lock().unwrap_or_else(PoisonError::into_inner);
        first.get_or_insert_with(|| fatal.clone());
    }

    pub(crate) fn fatal(&self) -> Option<Fatal> {
        self.fatal.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn recoveries(&self) -> MutexGuard<'_, Vec<u64>> {
        self.recoveries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The core that handles requests for a group, whether or not this node has a replica.
    pub(crate) fn core_for(&self, group: GroupId) -> CoreId {
        if self.settings.cores == 1 {
            return CoreId(0);
        }
        self.locations.get(group).map_or_else(|| self.registry.core_of(group), |location| location.core)
    }

    /// Notes that the calling thread runs `core`.
    pub(crate) fn adopt_thread(&self, core: CoreId) {
        OWN_CORE.set(Some((core, std::ptr::from_ref(self).addr())));
    }

    /// The core of this node that the calling thread runs, if any.
    pub(crate) fn own_core(&self) -> Option<CoreId> {
        OWN_CORE.get().filter(|(_, node)| *node == std::ptr::from_ref(self).addr()).map(|(core, _)| core)
    }

    /// A group's location, or `NoSuchGroup`.
    pub(crate) fn hosted(&self, group: GroupId) -> Result<GroupLocation, Error> {
        self.location(group).ok_or(Error::NoSuchGroup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_node_assumes_it_recently_led_its_preferred_groups() {
        let (start, hour) = (Moment(7_000_000_000_000), Duration::from_secs(3_600));
        let last_led = LastLed::new(start, &[true, false]);
        assert!(last_led.is_within(0, start.after(hour), hour));
        assert!(!last_led.is_within(0, start.after(hour * 2), hour));
        assert!(!last_led.is_within(1, start, hour), "others should lead it");
        last_led.note(0, start.after(hour * 2));
        assert!(last_led.is_within(0, start.after(hour * 3), hour));
    }
}
