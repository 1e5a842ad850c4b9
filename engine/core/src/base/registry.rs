//! Which core of a node has each dynamic group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};

use logdrive_shard::{GroupId, Moment, NodeId};

use super::board::Board;
use super::passage::SharedCrossing;
use super::room::NodeRoom;
use super::whereabouts::{Finding, Stay, decide};
use crate::api::{Error, StateRoom};
use crate::ids::{CoreId, GROUP_ID_MAX};
use crate::placement::Placement;
use crate::wire::ended::{BLOCK_IDS, IdBits, block_of};
use crate::wire::groups::{GroupOrigin, IdStatus, Parent, Stage};

/// The dynamic groups of a node, shared by its cores. It is rebuilt from their logs at each start.
///
/// A group begins on the core of its parent, or on the *home* that its id determines, and stays there until it is moved. The registry
/// routes requests, and gives each id to one core.
#[derive(Debug)]
pub struct GroupRegistry {
    pub(crate) cores: u16,
    pub(crate) configured: u64,
    stripes: Vec<Stripe>,
    pub(crate) room: NodeRoom,
    pub(crate) board: Board,
    pub(crate) crossing: SharedCrossing,
    /// A replica of this node has moved between cores, or is about to. Until then, every group is on its root's home.
    has_moves: AtomicBool,
    /// What the cores have found at the start, and how many have yet to act on it.
    findings: Mutex<(Findings, u16)>,
    /// Most groups share their list of founders with many others.
    founders: Mutex<BTreeSet<Arc<[NodeId]>>>,
    /// The nodes that have left the cluster for good, as of the latest request to remove a group.
    removed_nodes: RwLock<Vec<NodeId>>,
    /// The consumer that each move waits for.
    held_moves: Mutex<BTreeMap<GroupId, Weak<str>>>,
    /// The node was started from a copy of its directory, and the cluster is not recovered yet.
    awaits_recovery: AtomicBool,
    /// The cluster has gone on without this node.
    is_left_out: AtomicBool,
    checks_routes: AtomicBool,
    /// By block: the groups that some log of this node durably records as ended. They get no replica here any more.
    ended: RwLock<BTreeMap<GroupId, IdBits>>,
    /// Counts the changes to those.
    ended_version: AtomicU64,
    /// The other groups of each core's splits and merges.
    awaited: Mutex<BTreeMap<CoreId, Vec<GroupId>>>,
}

/// By group: each core's finding, and the registration if that counts.
type Findings = BTreeMap<GroupId, Vec<(Finding, Registration)>>;

/// A change outdates the cores' copies of one stripe only.
const STRIPES: u64 = 256;

#[derive(Debug, Default)]
struct Stripe {
    groups: CacheLine<RwLock<BTreeMap<GroupId, Entry>>>,
    /// Counts the changes to registrations. Requests only read it, so all cores can keep its line.
    version: CacheLine<AtomicU64>,
    /// The cores of some groups, each as `id << 16 | core`, which requests read without the lock. They are written only under it.
    cores: CacheLine<[AtomicU64; 32]>,
}

impl Stripe {
    fn known_core(&self, group: GroupId) -> &AtomicU64 {
        &self.cores.0[(group.0 / STRIPES) as usize % self.cores.0.len()]
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct CacheLine<T>(T);

#[derive(Debug)]
struct Entry {
    known: Registration,
    /// The life that the logs named at the start, if they had any record of the group.
    life: Option<u16>,
    /// Once the binding is durable.
    origin: Option<KnownOrigin>,
}

#[derive(Debug)]
struct KnownOrigin {
    /// The founders, and then the copies.
    nodes: Arc<[NodeId]>,
    founders: u8,
    parent: Option<Parent>,
    /// It may be outdated.
    stage: Stage,
}

impl KnownOrigin {
    fn get(&self) -> GroupOrigin {
        let (founders, copies) = self.nodes.split_at(self.founders.into());
        GroupOrigin::new(founders, copies, self.parent)
    }
}

impl Entry {
    fn new(core: CoreId) -> Entry {
        let known = Registration {
            core,
            is_hosted: false,
            is_retiring: false,
            leader: NodeId::NONE,
            merged_into: None,
        };
        Entry { known, life: None, origin: None }
    }
}

#[derive(Clone, Copy, Debug)]
#[doc(hidden)]
pub struct Registration {
    pub core: CoreId,
    /// The core has a replica, and not just a tombstone.
    pub is_hosted: bool,
    /// It had one, and has yet to release the slot. Until then, the tombstone may not be durable.
    pub(crate) is_retiring: bool,
    pub leader: NodeId,
    pub(crate) merged_into: Option<GroupId>,
}

impl GroupRegistry {
    /// An empty registry for a node with `cores` cores, whose configured groups have ids up to `configured`.
    pub fn new(cores: u16, configured: u64) -> GroupRegistry {
        GroupRegistry {
            cores: cores.max(1),
            configured,
            stripes: (0..STRIPES).map(|_| Stripe::default()).collect(),
            room: NodeRoom::default(),
            board: Board::new(cores),
            crossing: SharedCrossing::default(),
            has_moves: AtomicBool::new(false),
            findings: Mutex::new((BTreeMap::new(), cores.max(1))),
            founders: Mutex::default(),
            removed_nodes: RwLock::default(),
            held_moves: Mutex::default(),
            awaits_recovery: AtomicBool::new(false),
            is_left_out: AtomicBool::new(false),
            checks_routes: AtomicBool::new(false),
            ended: RwLock::default(),
            ended_version: AtomicU64::new(0),
            awaited: Mutex::default(),
        }
    }

    #[doc(hidden)]
    pub fn set_removed_nodes(&self, nodes: Vec<NodeId>) {
        *self.removed_nodes.write().unwrap_or_else(PoisonError::into_inner) = nodes;
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.read().unwrap_or_else(PoisonError::into_inner).contains(&node)
    }

    #[doc(hidden)]
    pub fn set_awaits_recovery(&self, awaits: bool) {
        self.awaits_recovery.store(awaits, Ordering::Release);
    }

    #[doc(hidden)]
    pub fn awaits_recovery(&self) -> bool {
        self.awaits_recovery.load(Ordering::Acquire)
    }

    /// Makes all cores refuse writes and current reads, or serve them again. Returns the setting before.
    #[doc(hidden)]
    pub fn set_left_out(&self, is_left_out: bool) -> bool {
        self.is_left_out.swap(is_left_out, Ordering::AcqRel)
    }

    #[doc(hidden)]
    #[inline]
    pub fn is_left_out(&self) -> bool {
        self.is_left_out.load(Ordering::Acquire)
    }

    /// From now on, a leader refuses a write for another group's keys before it appends it, instead of when it applies it.
    #[doc(hidden)]
    pub fn check_routes(&self) {
        self.checks_routes.store(true, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn checks_routes(&self) -> bool {
        self.checks_routes.load(Ordering::Relaxed)
    }

    /// Notes that a group's move waits for a consumer, until the result is dropped.
    pub(crate) fn note_held_move(&self, group: GroupId, consumer: &str) -> Arc<str> {
        let (mut moves, name) =
            (self.held_moves.lock().unwrap_or_else(PoisonError::into_inner), Arc::from(consumer));
        moves.retain(|_, name| name.strong_count() > 0);
        moves.insert(group, Arc::downgrade(&name));
        name
    }

    /// The groups led here whose moves wait, each with the name of the consumer.
    #[doc(hidden)]
    pub fn held_moves(&self) -> Vec<(GroupId, Arc<str>)> {
        let moves = self.held_moves.lock().unwrap_or_else(PoisonError::into_inner);
        moves.iter().filter_map(|(group, name)| Some((*group, name.upgrade()?))).collect()
    }

    /// The room for groups that move here; `u64::MAX` without a gauge.
    #[doc(hidden)]
    pub fn lasting_room_bytes(&self) -> u64 {
        self.room.lock().measure().lasting_bytes
    }

    #[doc(hidden)]
    pub fn set_state_room(&self, gauge: impl Fn() -> StateRoom + Send + 'static) {
        self.room.lock().gauge = Some(Box::new(gauge));
    }

    /// Sets the function that makes a core take a turn because another has work for it.
    #[doc(hidden)]
    pub fn set_waker(&self, wake: impl Fn(CoreId) + Send + Sync + 'static) {
        self.board.set_waker(wake);
    }

    /// The group that has absorbed this one, if this node has seen that.
    #[doc(hidden)]
    pub fn merged_into(&self, group: GroupId) -> Option<GroupId> {
        self.get(group)?.merged_into.filter(|_| !crate::mutant::SUCCESSOR_FORGOTTEN.on())
    }

    /// The error for a read or write of a group that has no replica here.
    #[cold]
    #[doc(hidden)]
    pub fn absence(&self, group: GroupId) -> Error {
        self.merged_into(group).map_or(Error::NoSuchGroup, |group| Error::Moved { group })
    }

    /// The core that handles the operations on a dynamic group, whether or not the group exists yet.
    pub fn core_of(&self, group: GroupId) -> CoreId {
        let place = self.stripe(group).known_core(group);
        let known = place.load(Ordering::Acquire);
        if known != 0 && known >> 16 == group.0 {
            return CoreId(known as u16);
        }
        let remember = |entry: &Entry| {
            place.store(group.0 << 16 | u64::from(entry.known.core.0), Ordering::Release);
            entry.known.core
        };
        self.read(group, remember).unwrap_or_else(|| self.home(group))
    }

    /// The home of a created group and of all that is split from it. Stored data depends on this rule.
    pub(crate) fn home(&self, root: GroupId) -> CoreId {
        GroupRegistry::home_among(root, self.cores)
    }

    /// The home of a configured or created group, and of all that is split from it.
    #[doc(hidden)]
    pub fn home_in(placement: &Placement, root: GroupId) -> CoreId {
        placement.core_of(root).unwrap_or_else(|| GroupRegistry::home_among(root, placement.cores()))
    }

    /// [`GroupRegistry::home`] on any node with this many cores.
    pub(crate) fn home_among(root: GroupId, cores: u16) -> CoreId {
        // Preferred leaders rotate with the id, so a plain remainder could put all of a node's leaders on one core.
        CoreId(((root.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) % u64::from(cores.max(1))) as u16)
    }

    pub(crate) fn first_dynamic(&self) -> GroupId {
        GroupId(self.configured.saturating_add(1))
    }

    pub(crate) fn is_dynamic(&self, group: GroupId) -> bool {
        self.configured < group.0 && group.0 <= GROUP_ID_MAX
    }

    /// Whether a group is configured, or has a replica on this node.
    pub(crate) fn may_host(&self, group: GroupId) -> bool {
        !self.is_dynamic(group) || self.get(group).is_some_and(|known| known.is_hosted)
    }

    fn stripe(&self, group: GroupId) -> &Stripe {
        &self.stripes[(group.0 % STRIPES) as usize]
    }

    fn read<R>(&self, group: GroupId, read: impl FnOnce(&Entry) -> R) -> Option<R> {
        self.stripe(group).groups.0.read().unwrap_or_else(PoisonError::into_inner).get(&group).map(read)
    }

    fn write<R>(&self, group: GroupId, write: impl FnOnce(&mut BTreeMap<GroupId, Entry>) -> R) -> R {
        let stripe = self.stripe(group);
        let mut groups = stripe.groups.0.write().unwrap_or_else(PoisonError::into_inner);
        stripe.version.0.fetch_add(1, Ordering::Release);
        stripe.known_core(group).store(0, Ordering::Release);
        write(&mut groups)
    }

    #[doc(hidden)]
    pub fn get(&self, group: GroupId) -> Option<Registration> {
        self.read(group, |entry| entry.known)
    }

    /// A result of [`GroupRegistry::get`] holds for as long as this returns what it did before that call.
    #[doc(hidden)]
    #[inline]
    pub fn version(&self, group: GroupId) -> u64 {
        self.stripe(group).version.0.load(Ordering::Acquire)
    }

    /// Gives an id to `core`. Returns false if another core has it, or its group has ended.
    pub(crate) fn claim(&self, group: GroupId, core: CoreId) -> bool {
        // Under the lock, so that no survey finds the id both ended and unused before it is entered.
        self.write(group, |groups| {
            !self.has_ended(group) && groups.entry(group).or_insert(Entry::new(core)).known.core == core
        })
    }

    /// Whether a group ended so long ago that its tombstones may be gone.
    #[doc(hidden)]
    pub fn has_ended(&self, group: GroupId) -> bool {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner);
        ended.get(&block_of(group)).is_some_and(|bits| bits.contains(group))
    }

    pub(crate) fn note_ended(&self, block: GroupId, bits: &IdBits) {
        if self.ended.write().unwrap_or_else(PoisonError::into_inner).entry(block).or_default().add(bits) {
            self.ended_version.fetch_add(1, Ordering::Release);
        }
    }

    pub(crate) fn ended_version(&self) -> u64 {
        self.ended_version.load(Ordering::Acquire)
    }

    pub(crate) fn set_awaited(&self, core: CoreId, groups: Vec<GroupId>) {
        self.awaited.lock().unwrap_or_else(PoisonError::into_inner).insert(core, groups);
    }

    /// The ids of a block that have ended, and those that this node uses.
    pub(crate) fn survey_block(&self, block: GroupId) -> (IdBits, IdBits) {
        let ended = self.ended.read().unwrap_or_else(PoisonError::into_inner).get(&block).cloned();
        let awaited = self.awaited.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut in_use: IdBits =
            awaited.into_values().flatten().filter(|it| block_of(*it) == block).collect();
        for stripe in &self.stripes {
            let groups = stripe.groups.0.read().unwrap_or_else(PoisonError::into_inner);
            for (group, entry) in groups.range(block..GroupId(block.0.saturating_add(BLOCK_IDS))) {
                let is_being_bound = entry.origin.is_none() && entry.life.is_none();
                if entry.known.is_hosted || entry.known.is_retiring || is_being_bound {
                    in_use.insert(*group);
                }
            }
        }
        (ended.unwrap_or_default(), in_use)
    }

    /// Drops the registration of a group that has ended.
    pub(crate) fn forget(&self, group: GroupId) {
        self.write(group, |groups| groups.remove(&group));
        self.board.glimpses().wanted.remove(&group);
    }

    #[doc(hidden)]
    pub fn update(&self, group: GroupId, change: impl FnOnce(&mut Registration)) {
        self.write(group, |groups| groups.get_mut(&group).map(|entry| change(&mut entry.known)));
    }

    /// Takes what a core has found of a group at the start, and decides again where that is.
    pub(crate) fn register(
        &self,
        group: GroupId,
        finding: Finding,
        is_hosted: bool,
        merged_into: Option<GroupId>,
    ) {
        let mut all = self.findings.lock().unwrap_or_else(PoisonError::into_inner);
        let findings = all.0.entry(group).or_default();
        findings.retain(|(earlier, _)| earlier.stay.core != finding.stay.core);
        let own = Registration { is_hosted, merged_into, ..Entry::new(finding.stay.core).known };
        findings.push((finding, own));
        if finding.mark.is_some() || findings.len() > 1 {
            self.note_moves();
        }
        let Some(stay) = decide(&Vec::from_iter(findings.iter().map(|(finding, _)| *finding))) else {
            return;
        };
        let found = findings.iter().find(|(finding, _)| finding.stay == stay).map(|(_, known)| *known);
        let unfound = Entry::new(CoreId(stay.core.0 % self.cores));
        self.write(group, |groups| {
            let known = found.unwrap_or(unfound.known);
            let entry = groups.entry(group).or_insert(unfound);
            (entry.known, entry.life) = (known, Some(stay.life));
        });
    }

    /// A core has acted on the findings.
    pub(crate) fn on_settled(&self) {
        let mut findings = self.findings.lock().unwrap_or_else(PoisonError::into_inner);
        findings.1 = findings.1.saturating_sub(1);
        if findings.1 == 0 {
            findings.0.clear();
        }
    }

    /// A group's core and its life at the start, with its origin if any log has that. `None` unless replicas have moved.
    pub(crate) fn whereabouts(&self, group: GroupId) -> Option<(Stay, Option<GroupOrigin>)> {
        let of = |entry: &Entry| {
            Some((
                Stay { core: entry.known.core, life: entry.life? },
                entry.origin.as_ref().map(KnownOrigin::get),
            ))
        };
        self.read(group, of).flatten().filter(|_| self.has_moves())
    }

    /// Records a durable binding, and how far its group has come.
    pub(crate) fn note_origin(&self, group: GroupId, origin: &GroupOrigin, stage: Stage) {
        let mut lists = self.founders.lock().unwrap_or_else(PoisonError::into_inner);
        let nodes = [origin.founders(), origin.copies()].concat();
        let nodes = lists.get(&nodes[..]).cloned().unwrap_or_else(|| nodes.into());
        lists.insert(Arc::clone(&nodes));
        drop(lists);
        let mut groups = self.stripe(group).groups.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(entry) = groups.get_mut(&group) {
            let known = entry.origin.take().filter(|known| known.get() == *origin);
            let stage = known.map_or(stage, |known| known.stage.max(stage));
            entry.origin = Some(KnownOrigin {
                nodes,
                founders: origin.founders().len() as u8,
                parent: origin.parent,
                stage,
            });
        }
    }

    /// Takes back a group's removal, which a recovery has undone.
    pub(crate) fn note_revival(&self, group: GroupId) {
        let mut groups = self.stripe(group).groups.0.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(origin) = groups.get_mut(&group).and_then(|entry| entry.origin.as_mut()) {
            origin.stage = Stage::Established;
        }
    }

    /// What `core` says about an id that it has no record of, if replicas move and the node knows the id.
    pub(crate) fn foreign_status(&self, group: GroupId, core: CoreId) -> Option<Option<IdStatus>> {
        let status = |entry: &Entry| match &entry.origin {
            Some(origin) => Some(Some(IdStatus::Used(origin.get(), origin.stage))),
            None => (entry.known.core != core).then_some(None),
        };
        self.has_moves().then(|| self.read(group, status))??
    }

    /// Keeps all replicas on their cores `until` then. Returns false while one is between two.
    #[doc(hidden)]
    pub fn hold_still(&self, until: Moment) -> bool {
        self.crossing.lock().hold_still(until)
    }

    pub(crate) fn note_moves(&self) {
        self.has_moves.store(true, Ordering::Release);
    }

    #[doc(hidden)]
    pub fn has_moves(&self) -> bool {
        self.has_moves.load(Ordering::Acquire)
    }

    /// The core that has a group, or else its dynamic parent. `None` if its root's home is the place for it.
    pub(crate) fn moved_place(&self, group: GroupId, origin: &GroupOrigin) -> Option<CoreId> {
        let known = || self.get(group).or_else(|| self.get(origin.parent?.group));
        self.has_moves().then(known)?.map(|known| known.core)
    }

    /// The groups with a replica on this node, ascending.
    pub fn hosted(&self) -> Vec<GroupId> {
        let mut hosted = Vec::new();
        for stripe in &self.stripes {
            let groups = stripe.groups.0.read().unwrap_or_else(PoisonError::into_inner);
            hosted.extend(groups.iter().filter(|(_, entry)| entry.known.is_hosted).map(|(group, _)| *group));
        }
        hosted.sort_unstable();
        hosted
    }
}
