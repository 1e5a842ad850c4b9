//! What all cores of a node, and the handles of the embedding program, share.

use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};

use crate::api::Error;
use crate::core::{CoreId, Fatal, Slot};

use super::inbox::Inbox;
use super::lookup::Whereabouts;
use super::roll::Roll;
use super::settings::NodeSettings;
use super::watch::Sleeper;
use super::{PeerStatus, RuntimeCounters, clock};

/// From 1 on.
fn seconds(now: Moment) -> u32 {
    u32::try_from(now.0 / 1_000_000_000).unwrap_or(u32::MAX).max(1)
}

/// When this node ceased to lead each of its groups, by group id, in seconds of [`Moment`] and from 1 on; 0: it never did.
struct Ceased(Vec<AtomicU32>);

impl Ceased {
    /// What was led in the life before nobody knows: the groups that this node should lead, most likely, until now.
    fn new(now: Moment, is_rightful: &[bool]) -> Ceased {
        let ceased = |is_rightful: &bool| if *is_rightful { seconds(now) } else { 0 };
        Ceased(is_rightful.iter().map(|it| AtomicU32::new(ceased(it))).collect())
    }

    fn note(&self, at: usize, now: Moment) {
        self.0[at].store(seconds(now), Ordering::Release);
    }

    fn is_within(&self, at: usize, now: Moment, time: Duration) -> bool {
        let ceased = self.0.get(at).map_or(0, |ceased| ceased.load(Ordering::Acquire));
        ceased > 0 && u64::from(seconds(now).saturating_sub(ceased)) <= time.as_secs()
    }
}

/// Where a group lives on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) core: CoreId,
    pub(crate) slot: Slot,
}

/// Nodes that are dialled in the life of a process, at most: far more than a cluster has.
const PEERS_MAX: usize = 1024;

/// Another node.
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) cores: AtomicU16,
    pub(crate) links: AtomicU32,
    /// The highest version of frames that it speaks, as it said in the last handshake; 0 before the first.
    pub(crate) speaks: AtomicU16,
    pub(crate) place: Arc<Whereabouts>,
    refused: Mutex<Option<String>>,
    dial_error: Mutex<Option<String>>,
    /// The reason in `refused` has not reached the log yet.
    pub(crate) is_refusal_unlogged: AtomicBool,
}

impl Peer {
    fn new(node: NodeId) -> Peer {
        Peer {
            node,
            cores: AtomicU16::new(0),
            links: AtomicU32::new(0),
            speaks: AtomicU16::new(0),
            place: Arc::default(),
            refused: Mutex::new(None),
            dial_error: Mutex::new(None),
            is_refusal_unlogged: AtomicBool::new(false),
        }
    }

    /// Notes why a handshake was refused. True if that is news.
    pub(crate) fn refuse(&self, reason: &str) -> bool {
        let mut refused = self.refused.lock().unwrap_or_else(PoisonError::into_inner);
        if refused.as_deref() == Some(reason) {
            return false;
        }
        *refused = Some(reason.to_owned());
        true
    }

    /// Whether the last handshake was refused.
    pub(crate) fn is_refused(&self) -> bool {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// A handshake succeeded. True if the last one did not.
    pub(crate) fn accept(&self) -> bool {
        self.set_dial_error(None);
        self.refused.lock().unwrap_or_else(PoisonError::into_inner).take().is_some()
    }

    /// Why the last dial failed, unless a handshake has succeeded since.
    pub(crate) fn dial_error(&self) -> Option<String> {
        self.dial_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_dial_error(&self, error: Option<String>) {
        *self.dial_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    fn status(&self) -> PeerStatus {
        PeerStatus {
            node: self.node.0,
            cores: self.cores.load(Ordering::Relaxed),
            links: self.links.load(Ordering::Relaxed),
            refused: self.refused.lock().unwrap_or_else(PoisonError::into_inner).clone(),
        }
    }
}

#[derive(Default)]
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
}

/// Adds one; nobody orders anything by these.
pub(crate) fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

pub(crate) struct Node {
    pub(crate) settings: NodeSettings,
    /// By group id, from 1 on; `None`: not on this node.
    places: Vec<Option<Place>>,
    /// Leader of each group as last seen here, by group id. Written only by the core that hosts the group.
    leaders: Vec<AtomicU32>,
    ceased: Ceased,
    leadership_epoch: AtomicU64,
    /// By core.
    pub(crate) inboxes: Vec<Inbox>,
    pub(crate) sleepers: Vec<Sleeper>,
    /// All nodes with their addresses.
    pub(crate) roll: Arc<Roll>,
    peers: RwLock<Vec<Arc<Peer>>>,
    /// The cluster's, as it is in the directory.
    pub(crate) level: Arc<AtomicU16>,
    pub(crate) counters: Counters,
    /// Services end.
    stopping: AtomicBool,
    fatal: Mutex<Option<Fatal>>,
}

impl Node {
    /// `is_rightful`, by group id from 1 on: whether this node should lead the group.
    pub(crate) fn new(
        settings: NodeSettings,
        places: Vec<Option<Place>>,
        is_rightful: &[bool],
        roll: Arc<Roll>,
        level: Arc<AtomicU16>,
    ) -> Node {
        let runtime = &settings.runtime;
        let inboxes = (0..settings.cores)
            .map(|_| Inbox::new(settings.cores, runtime.queue_requests_max, runtime.queue_bytes_max))
            .collect();
        let sleepers = (0..settings.cores).map(|_| Sleeper::default()).collect();
        let others = roll.known().into_iter().filter(|node| *node != settings.node);
        let peers = RwLock::new(others.map(|node| Arc::new(Peer::new(node))).collect());
        Node {
            leaders: (0..places.len()).map(|_| AtomicU32::new(0)).collect(),
            ceased: Ceased::new(clock::now(), is_rightful),
            places,
            leadership_epoch: AtomicU64::new(0),
            inboxes,
            sleepers,
            roll,
            peers,
            level,
            counters: Counters::default(),
            stopping: AtomicBool::new(false),
            fatal: Mutex::new(None),
            settings,
        }
    }

    pub(crate) fn place(&self, group: GroupId) -> Option<Place> {
        *self.places.get(usize::try_from(group.0.checked_sub(1)?).ok()?)?
    }

    pub(crate) fn leader_of(&self, group: GroupId) -> NodeId {
        let index = group.0.wrapping_sub(1);
        let leader = usize::try_from(index).ok().and_then(|index| self.leaders.get(index));
        NodeId(leader.map_or(0, |leader| leader.load(Ordering::Acquire)))
    }

    /// The owner of the group tells its leader.
    pub(crate) fn set_leader(&self, now: Moment, group: GroupId, leader: NodeId) {
        let (at, me) = ((group.0 - 1) as usize, self.settings.node);
        if self.leaders[at].load(Ordering::Relaxed) == me.0 && leader != me {
            self.ceased.note(at, now);
        }
        self.leaders[at].store(leader.0, Ordering::Release);
    }

    /// Whether this node leads a group or did so within a time, or may have before it was started.
    pub(crate) fn led_within(&self, now: Moment, group: GroupId, time: Duration) -> bool {
        let at = group.0.checked_sub(1).and_then(|at| usize::try_from(at).ok());
        at.is_some_and(|at| self.ceased.is_within(at, now, time))
            || self.leader_of(group) == self.settings.node
    }

    /// After one or more [`Node::set_leader`].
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

    /// Makes peers of the nodes that are on the roll by now, and returns them.
    pub(crate) fn new_peers(&self) -> Vec<Arc<Peer>> {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        let is_new =
            |node: &NodeId| *node != self.settings.node && !peers.iter().any(|peer| peer.node == *node);
        let room = PEERS_MAX.saturating_sub(peers.len());
        let nodes = self.roll.known().into_iter().filter(is_new).take(room);
        let new: Vec<Arc<Peer>> = nodes.map(|node| Arc::new(Peer::new(node))).collect();
        peers.extend(new.iter().cloned());
        new
    }

    /// Of the nodes that count at present.
    pub(crate) fn peer_status(&self) -> Vec<PeerStatus> {
        let nodes = self.roll.nodes();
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

    pub(crate) fn stop_services(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// A core cannot go on. The first one counts.
    pub(crate) fn set_fatal(&self, fatal: &Fatal) {
        let mut first = self.fatal.lock().unwrap_or_else(PoisonError::into_inner);
        first.get_or_insert_with(|| fatal.clone());
    }

    pub(crate) fn fatal(&self) -> Option<Fatal> {
        self.fatal.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Where an error must be one of the caller's doing: the group is not here.
    pub(crate) fn hosted(&self, group: GroupId) -> Result<Place, Error> {
        self.place(group).ok_or(Error::NoSuchGroup)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_was_started_again_may_have_led_what_it_should_lead_until_then() {
        let (start, hour) = (Moment(7_000_000_000_000), Duration::from_secs(3_600));
        let ceased = Ceased::new(start, &[true, false]);
        assert!(ceased.is_within(0, start.after(hour), hour));
        assert!(!ceased.is_within(0, start.after(hour * 2), hour));
        assert!(!ceased.is_within(1, start, hour), "others should lead it");
        ceased.note(0, start.after(hour * 2));
        assert!(ceased.is_within(0, start.after(hour * 3), hour));
    }
}
