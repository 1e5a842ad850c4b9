//! The replicated state machine that an embedding program implements.

use logdrive_shard::{GroupId, LogIndex, Term};

use super::snapshot::cannot_merge;
use super::{BadSnapshot, Shortage};
use crate::prefetch::prefetch_allocation;

/// One committed entry. [`Replies::term`] has its term.
#[derive(Clone, Copy, Debug)]
pub struct ApplyEntry<'a> {
    /// The group's dense slot on this core, from [`StateMachine::open`] or [`StateMachine::add_group`].
    pub slot: u32,
    /// The group.
    pub group: GroupId,
    /// The entry's index.
    pub index: LogIndex,
    /// As proposed.
    pub payload: &'a [u8],
}

/// Replies to the entries of one [`StateMachine::apply`], one per entry and in their order.
#[derive(Debug, Default)]
pub struct Replies {
    bytes: Vec<u8>,
    ends: Vec<usize>,
    /// Work charged in addition to the replies.
    work_bytes: u64,
    /// The position of the first entry of each run with one term.
    terms: Vec<(usize, Term)>,
    /// The positions of the entries that have changed nothing, ascending.
    without_effect: Vec<usize>,
}

impl Replies {
    /// Replies to the next entry.
    #[inline]
    pub fn push(&mut self, reply: &[u8]) {
        self.push_with(|bytes| bytes.extend_from_slice(reply));
    }

    /// Replies to the next entry with what `write` appends. It must only append.
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        write(&mut self.bytes);
        self.ends.push(self.bytes.len());
    }

    /// Says that the entry of the last reply has changed nothing, so that change feeds leave it out. Only for a machine on disk.
    #[doc(hidden)]
    pub fn mark_without_effect(&mut self) {
        self.without_effect.extend(self.ends.len().checked_sub(1));
    }

    /// False if entry `n` was [marked](Replies::mark_without_effect).
    #[doc(hidden)]
    #[inline]
    pub fn has_effect(&self, n: usize) -> bool {
        self.without_effect.binary_search(&n).is_err()
    }

    /// The term of the entry that gets the next reply. Like its index, it is the same on every replica.
    #[inline]
    pub fn term(&self) -> Term {
        self.term_at(self.len())
    }

    /// The term of entry `n`; 0 if none was set.
    #[inline]
    pub fn term_at(&self, n: usize) -> Term {
        let runs = self.terms.partition_point(|run| run.0 <= n);
        runs.checked_sub(1).map_or(Term(0), |run| self.terms[run].1)
    }

    /// Sets the term of the entries from `n` on, in ascending order of `n`. The engine does this, and so may a test, or a machine
    /// that passes entries on to another.
    #[inline]
    pub fn set_term(&mut self, n: usize, term: Term) {
        if self.terms.last().is_none_or(|run| run.1 != term) {
            self.terms.push((n, term));
        }
    }

    /// Accounts for bytes copied or built in addition to the payload and the reply, so that the turn ends
    /// sooner. See [`StateMachine::costly`].
    #[inline]
    pub fn charge(&mut self, bytes: u64) {
        self.work_bytes = self.work_bytes.saturating_add(bytes);
    }

    /// The cost of the entries in bytes, excluding their payloads.
    #[doc(hidden)]
    #[inline]
    pub fn cost(&self) -> u64 {
        self.work_bytes.saturating_add(self.bytes.len() as u64)
    }

    /// The number of replies.
    #[inline]
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there are no replies.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// The reply to entry `n`.
    #[inline]
    pub fn get(&self, n: usize) -> &[u8] {
        let start = if n == 0 { 0 } else { self.ends[n - 1] };
        &self.bytes[start..self.ends[n]]
    }

    /// The size of the allocations.
    #[doc(hidden)]
    #[inline]
    pub fn capacity_bytes(&self) -> usize {
        self.bytes.capacity() + self.ends.capacity() * size_of::<usize>()
    }

    /// Prefetches the start of the allocations, for reading or for filling them.
    #[doc(hidden)]
    #[inline]
    pub fn prefetch(&self) {
        prefetch_allocation(&self.bytes);
        prefetch_allocation(&self.ends);
    }

    /// Clears the contents but keeps the allocations, unless they are very large.
    #[inline]
    pub fn clear(&mut self) {
        clear_replies(&mut self.bytes);
        self.ends.clear();
        self.terms.clear();
        self.without_effect.clear();
        self.work_bytes = 0;
    }
}

/// The largest buffer for replies that is kept for reuse.
const REPLY_BYTES_KEPT: usize = 8 << 20;

/// Empties a buffer for replies, and frees it if a burst has made it large.
#[inline]
pub fn clear_replies(bytes: &mut Vec<u8>) {
    if bytes.capacity() > REPLY_BYTES_KEPT {
        *bytes = Vec::new();
    }
    bytes.clear();
}

/// The maximum number of [costly](StateMachine::costly) entries per [`StateMachine::apply`]. A higher value
/// means fewer but longer calls.
pub const COSTLY_PER_CALL_MAX: u32 = 4;

/// Work that a helper thread does for a state machine. It appends the reply if it answers a read.
#[doc(hidden)]
pub type Task = Box<dyn FnOnce(&mut Vec<u8>) + Send>;

/// How a costly entry or read is carried out.
#[doc(hidden)]
pub enum Plan {
    /// On the core. This many bytes count towards the turn's budget.
    Now(u64),
    /// Not in this state. Only if the caller can wait.
    Later,
    /// On a helper thread, while the core serves other groups.
    Aside(Task),
}

/// The maximum number of live views per group. A new view may be requested while another is being written.
pub const VIEWS_PER_GROUP_MAX: usize = 4;

/// A deterministic state machine that holds the state of **all groups of one core**.
///
/// [`PerGroup`](super::PerGroup) builds one from the state of a single small group.
/// `logdrive::kv::KvMachine` is a full-size example.
///
/// # What the engine guarantees
///
/// All calls come from one thread and are never nested. `open` is called first, and only once. `apply`
/// receives a turn's committed entries for many groups in one call, or in a few (see
/// [`StateMachine::costly`]). Each group's entries arrive in index order. Only entries without a payload,
/// such as a new leader's no-op, are skipped.
///
/// After a restart, the engine loads the newest valid snapshot and reapplies the entries after it, or all
/// entries if there is no snapshot. The result must therefore depend only on the entries. External side
/// effects do not belong here: let the proposer act on the reply.
///
/// # Panics
///
/// A panic in `apply` stops only the group of that entry. The engine discards the whole machine, creates a
/// new one, and rebuilds the other groups from their snapshots and logs. Creating a machine must therefore
/// work more than once. A panic in `query` fails that read, and a panic in `write_view` fails that snapshot.
/// A panic in `time_at` refuses the proposal, and one in `may_grow` counts as true. A panic in any other method ends the process.
///
/// An entry that kills the process, for example by exhausting its memory or stack, also stops only its group. That takes three
/// deaths, so run the program under a supervisor that restarts it.
///
/// # Snapshots
///
/// To write a snapshot, the engine calls `freeze`, then `write_view` in separate turns until it returns true,
/// then `release`. Calls to `apply`, `query` and the other methods continue in between, even for the same
/// group. An abandoned view is also released. A group has at most [`VIEWS_PER_GROUP_MAX`] live views.
/// `forget` and `finish_load` may be called while views are live and must not change them.
///
/// To load a snapshot, the engine calls `begin_load`, then `load_part` with all its bytes in order, then
/// `finish_load`. Until then, the group keeps using its current state. An abandoned or failed load is
/// dropped. Parts may be split anywhere; they do not match the parts that `write_view` produced. On a
/// node that is short of room, the engine may call `forget` for the group in between.
///
/// # Time
///
/// A machine whose state depends on time, for example through expiring keys, must not read a clock, or its
/// replicas would diverge. Entries carry the time instead. [`StateMachine::time_at`] says where a payload has
/// room for a timestamp, and the leader fills it in when it appends the entry. The timestamp is in
/// milliseconds since 1970, and a majority of the clocks have passed it. The machine should keep the highest
/// timestamp it has seen, because the next leader's time may be behind. Machines that do not use time keep
/// the default methods and pay nothing.
///
/// Timestamps do not follow a step of the system clocks, but a cluster that starts with wrong clocks has nothing else to go by.
/// To recover from that, keep a [`GroupClock`](super::GroupClock) for each group, and implement
/// [`StateMachine::correction_entry`] and [`StateMachine::applied_time`].
///
/// # What the machine must guarantee
///
/// - A view writes the state as of its `freeze`, regardless of what is applied later.
/// - Loading those bytes gives a state with the same `digest` and the same future replies and digests, on any
///   node and hardware.
/// - Truncated, altered, reordered or fabricated bytes produce [`BadSnapshot`], never a panic, and memory use
///   stays proportional to the bytes received. Files and transfers have their own checksums; this is the last
///   line of defence.
pub trait StateMachine: 'static {
    /// A point-in-time state of one group, unaffected by entries applied later.
    type View: 'static;
    /// A state being built from a snapshot, alongside the live one.
    type Loading: 'static;

    /// The configured groups of this core, by slot; called once before anything else.
    fn open(&mut self, groups: &[GroupId]);
    /// Discards the state of a group that no longer has a replica on this node. If the node becomes a member
    /// again, the group restarts from its first entry or from a snapshot.
    fn forget(&mut self, slot: u32);
    /// Applies `entries` and pushes exactly one reply (maybe empty) for each.
    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies);
    /// Returns a predicate for payloads whose cost may far exceed their length because they return, copy or
    /// build a large value.
    ///
    /// One call of `apply` receives only a few such entries, and a turn ends once its replies and
    /// [charges](Replies::charge) use up its budget. A few short entries therefore cannot stall a core or
    /// exhaust its memory. With `None`, the engine does not inspect payloads.
    fn costly(&self) -> Option<fn(&[u8]) -> bool> {
        None
    }
    /// Roughly how many bytes a read examines in addition to its reply. They count towards the turn's budget.
    fn query_cost(&self, _request: &[u8]) -> u64 {
        0
    }
    /// Called before a [costly](StateMachine::costly) entry is applied. The engine `can_wait` if earlier entries of the group are not
    /// applied yet, and then takes [`Plan::Later`] but no task. A task prepares the entry's result; the group applies nothing until it has
    /// ended, and then this is called again. The entry may also be applied without a plan, or never, and must have the same effect.
    #[doc(hidden)]
    fn plan_entry(&self, _entry: &ApplyEntry<'_>, _can_wait: bool) -> Plan {
        Plan::Now(0)
    }
    /// Called before a read with a [cost](StateMachine::query_cost) is answered. A task answers it from the present state, in place of
    /// [`StateMachine::query_at`]. If the engine `can_wait`, [`Plan::Later`] stands for that method's returning true.
    #[doc(hidden)]
    fn plan_query(&self, _time: u64, _slot: u32, _request: &[u8], _can_wait: bool) -> Plan {
        Plan::Now(0)
    }
    /// A hint that these reads, each with its group's slot, are about to be answered. A machine can prefetch what they will touch, so
    /// that their cache misses overlap. They are not validated, and some may never be answered. The slice is a scratch copy.
    #[doc(hidden)]
    fn prefetch_queries(&self, _reads: &mut [(u32, &[u8])]) {}
    /// Answers a read from a group's current state by appending to `reply`.
    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>);
    /// A digest of a group's whole state. It must be equal on all nodes at the same applied index, whether
    /// they replayed entries or loaded a snapshot. It must not depend on how the state was reached, on hash
    /// table order or on the hardware. It may cost a pass over the group.
    fn digest(&self, slot: u32) -> u64;
    /// How replicas are compared. Override it so that large groups are compared continuously, and a replica that differs is quarantined.
    fn digest_scheme(&self, _slot: u32) -> crate::DigestScheme {
        crate::DigestScheme::Unversioned
    }

    /// Freezes the state of a group. Must be cheap whatever the size of the state: below a millisecond for a million keys.
    fn freeze(&mut self, slot: u32) -> Self::View;
    /// Appends the next part of the view to `out`, and returns true if it was the last.
    ///
    /// A part should be about `bytes_max` long, and longer only for an item that cannot be split. It may be
    /// shorter or even empty if finding the next bytes would take too long, as in the key-value machine when
    /// many keys were added after the freeze. Every call must make progress. Parts should be the same across
    /// nodes and runs, but this is not required.
    fn write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool;
    /// Releases a view that was fully written or abandoned.
    fn release(&mut self, view: Self::View);

    /// Starts loading a group's state, alongside the live one.
    fn begin_load(&mut self, slot: u32) -> Self::Loading;
    /// Consumes the next bytes. After an error, the load is dropped.
    fn load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), BadSnapshot>;
    /// Replaces the group's state with the fully loaded one. On error, the group keeps its current state.
    fn finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), BadSnapshot>;

    /// The offset in a payload where the leader writes the timestamp (8 bytes, little-endian). With the payload's length, the leader
    /// appends it, and [`split_time`](super::split_time) takes it off again. Such payloads are refused below feature level 2.
    fn time_at(&self, _payload: &[u8]) -> Option<usize> {
        None
    }
    /// A payload whose only effect is to advance the time.
    fn time_entry(&self) -> &[u8] {
        &[]
    }
    /// A payload whose only effect is [`GroupClock::corrected`](super::GroupClock::corrected). A leader appends it to a group that is
    /// ahead when the operator asks, from feature level 6 on.
    fn correction_entry(&self) -> &[u8] {
        &[]
    }
    /// The time of day that a group has reached; 0 if it has none.
    fn applied_time(&self, _slot: u32) -> u64 {
        0
    }
    /// Like `query`, but at `time`, which may be ahead of the latest applied timestamp and is 0 if unknown.
    /// Returns true if the answer depends on something that expired between the two. A leader then commits
    /// this time and repeats the query.
    fn query_at(&self, _time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool {
        self.query(slot, request, reply);
        false
    }
    /// Whether reads need the time even when nothing is due to expire.
    fn reads_time(&self) -> bool {
        false
    }
    /// The next expiry as `(time, slot)`. If a pair is given, returns the first one that sorts after it.
    fn next_end(&self, _behind: Option<(u64, u32)>) -> Option<(u64, u32)> {
        None
    }
    /// Does a few tens of microseconds of background work, such as freeing memory. Returns true if more
    /// remains. Called at the end of each turn.
    fn tidy(&mut self) -> bool {
        false
    }

    /// Whether change feeds deliver each write with its reply. The engine then keeps a group's latest 8 MiB of replies, in memory and in
    /// each snapshot. No feed can lag by more, so this is for small replies.
    fn feeds_replies(&self) -> bool {
        false
    }

    /// Estimates the memory used by a group's state without scanning it, or returns 0 if unknown. Used for
    /// triggers, budgets and status reports.
    fn state_bytes(&self, _slot: u32) -> u64 {
        0
    }

    /// The keys that a group owns, if the machine divides its data by [key ranges](crate::KeyRange). `logdrive-catalog` routes by them.
    fn key_range(&self, _slot: u32) -> Option<crate::KeyRange> {
        None
    }
    /// As [`StateMachine::key_range`], also for hash slots.
    #[doc(hidden)]
    fn holdings(&self, slot: u32) -> crate::Holdings {
        self.key_range(slot).into()
    }
    /// A key that divides the group's data about in half; `None` if there is none. It is asked only of a group that is too large or
    /// too busy, and need not be the same on every replica.
    fn split_key(&self, _slot: u32) -> Option<Vec<u8>> {
        None
    }

    /// Whether a payload may add data. A leader refuses these during a [`Shortage`], and keeps accepting the others. With the default,
    /// nothing is refused until the log is full, and then deletes are refused too.
    fn may_grow(&self, _payload: &[u8]) -> bool {
        false
    }
    /// The most memory that a payload builds beyond its own size, in a state of at most `state_bytes`.
    #[doc(hidden)]
    fn built_bytes_max(&self, _payload: &[u8], _state_bytes: u64) -> u64 {
        0
    }
    /// What this node is short of, if anything. The engine asks often, and itself notices when snapshots of
    /// [`StateMachine::state_bytes`] would no longer fit on the disk. The answer may differ between nodes, so `apply` must ignore it.
    fn shortage(&self) -> Option<Shortage> {
        None
    }
    /// Reports that the feature level has risen. Replicas learn that at different times, so `apply` must ignore it.
    #[doc(hidden)]
    fn set_level(&mut self, _level: u16) {}
    /// How far this node is above its memory limit, in thousandths of the limit. If that grows by 3 % while a view is written and
    /// [`StateMachine::shortage`] reports memory, the engine releases the view and takes the snapshot later.
    #[doc(hidden)]
    fn memory_overdraft_permille(&self) -> u32 {
        0
    }

    /// Whether the machine implements [`StateMachine::add_group`], so that groups can be created at run time.
    fn supports_dynamic_groups(&self) -> bool {
        false
    }

    /// Gives a slot to a dynamic group, with an empty state. The slot comes after those from `open`. It is either new, possibly
    /// with a gap before it, or was passed to `forget`. Slots differ between nodes and between runs.
    fn add_group(&mut self, _slot: u32, _group: GroupId) {}

    /// Whether the machine implements [`StateMachine::split`], [`StateMachine::entry_moved`] and [`StateMachine::query_moved`].
    /// Splits need dynamic groups too.
    fn supports_splits(&self) -> bool {
        false
    }

    /// Whether any group here may have been part of a split. While this is false, the engine may skip [`StateMachine::entry_moved`].
    fn has_split(&self) -> bool {
        self.supports_splits()
    }

    /// Whether `argument` describes a valid split of the group. Only the leader asks. Entries may be applied after that, and
    /// `split` must succeed whatever they did, with a state that the child can load.
    /// Refuse a split that was already made: its caller may repeat it after the group has moved away from the child.
    ///
    /// A forced recovery that repeats a missed split asks too, when it applies that cut, and skips a cut that is refused.
    fn accepts_split(&self, _slot: u32, _argument: &[u8]) -> bool {
        true
    }

    /// Removes the part that `argument` describes from a group's state, and returns it as the bytes of a snapshot of `child`.
    ///
    /// This is applied like an entry: on every replica, again after a restart, and with the same effect each time. Live views must not
    /// change. Both states must remember what they own, in their snapshots too. `None` or a panic stops the group on this node.
    fn split(&mut self, _slot: u32, _child: GroupId, _argument: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// Like [`StateMachine::split`], but returns the child's state itself, which [`StateMachine::finish_load`] must accept for any slot.
    /// A large state is then neither copied nor parsed. With `None`, nothing may have changed, and the engine calls `split`.
    fn split_in_memory(&mut self, _slot: u32, _child: GroupId, _argument: &[u8]) -> Option<Self::Loading> {
        None
    }

    /// The group that a payload belongs to, if a split has taken its data from this one. The entry is then skipped, and fails with
    /// `Error::Moved`. The answer may depend on earlier splits but not on earlier entries, which may not have
    /// been applied yet. A panic counts as one in `apply`. A leader in a region also asks before it appends the entry.
    fn entry_moved(&self, _slot: u32, _payload: &[u8]) -> Option<GroupId> {
        None
    }

    /// Like [`StateMachine::entry_moved`], for a read. A panic counts as one in `query`.
    fn query_moved(&self, _slot: u32, _request: &[u8]) -> Option<GroupId> {
        None
    }

    /// Whether the machine implements [`StateMachine::accepts_merge`] and [`StateMachine::merge`].
    fn supports_merges(&self) -> bool {
        false
    }

    /// Whether a group can absorb `right`, whose snapshot is `state`. Refuse a state that does not load, or is no neighbour. Only the
    /// leader asks. Entries may be applied after that, and `merge` must succeed whatever they did.
    ///
    /// Accept only a group whose reads `query_moved` already passes on. A replica that lags gets local and bounded reads for that data
    /// before it has applied the merge.
    fn accepts_merge(&self, _slot: u32, _right: GroupId, _state: &[u8]) -> bool {
        false
    }

    /// Adds the data of `right` to a group. From then on, the group must serve the requests for that data, and pass on those that
    /// `right` passed on. If the state uses the time, join the clocks with [`GroupClock::merged`](super::GroupClock::merged).
    ///
    /// This is applied like an entry: on every replica, again after a restart, and with the same effect each time. Live views must not
    /// change. An error or a panic stops the group on this node.
    fn merge(&mut self, _slot: u32, right: GroupId, _state: &[u8]) -> Result<(), BadSnapshot> {
        Err(cannot_merge(right))
    }
}
