//! The contract for a state machine that keeps its state on disk.

use std::time::Duration;

use logdrive_shard::GroupId;

use super::{ApplyEntry, Replies};
use crate::views::{OnRowChanged, ReadPlan, ReadView};

/// The result of a call to a [`DiskMachine`]. `?` converts any error, and `"text".into()` makes one.
pub type DiskResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The bytes of a snapshot, in pieces of any size. The engine holds about a megabyte of them at a time.
pub type SnapshotStream = Box<dyn Iterator<Item = DiskResult<Vec<u8>>> + Send>;

/// Says which group a payload belongs to, if that is another. See [`DiskMachine::router`].
pub type Router = Box<dyn Fn(&[u8]) -> Option<GroupId> + Send>;

/// A key of the engine's records, and its new value. `None` deletes the key.
pub type RecordWrite = (Vec<u8>, Option<Vec<u8>>);

/// A failure that the engine can overcome. Return it from any call, as the error or as one of its [sources](std::error::Error::source).
/// An [`io::Error`](std::io::Error) of a full disk counts as [`DiskFault::Full`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DiskFault {
    /// There is no room. The group waits until [`DiskMachine::recover`] succeeds.
    #[error("the disk is full")]
    Full,
    /// The store takes no writes for another reason. The group waits in the same way. Any failed `sync` counts as this.
    #[error("a write has failed")]
    WriteFailed,
    /// The group's data cannot be read. The group hands over its leadership, and is refilled with a snapshot from its leader.
    #[error("the data is damaged")]
    Damaged,
}

impl DiskFault {
    /// An error that counts as this fault, and shows the store's own message.
    pub fn because(self, cause: impl std::fmt::Display) -> Box<dyn std::error::Error + Send + Sync> {
        Box::new(ExplainedFault { fault: self, cause: cause.to_string() })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
struct ExplainedFault {
    #[source]
    fault: DiskFault,
    cause: String,
}

/// A deterministic state machine whose state lives in a store on disk: **one for all groups of a node**.
///
/// Pass it to `Engine::start_on_disk_with_options`. `docs/build/state-machines.md` is the manual, and `examples/range_store.rs` is a complete program.
///
/// # Writing
///
/// `apply` executes one group's entries and only *stages* their changes, in that group's [handle](DiskMachine::Group). `commit` then
/// writes the staged changes of many groups in one atomic batch, together with the engine's *records*: a few opaque keys that hold each
/// group's index, term, configuration and sessions. Except during a load, a `commit` follows every call that stages before the handle is used again.
///
/// Neither waits for the disk, because the Raft log is the durable copy. The engine calls `sync` in the background, and then cuts the log.
/// After a restart, it reads its records and applies the entries after them.
///
/// # Threads
///
/// Calls run on the engine's worker threads and may block. Those for one group never overlap, but may come from different threads. Those
/// for different groups, `sync` and snapshot streams run concurrently. Only the methods that say so run on a core, and must not block.
///
/// The first calls that may block are `verify` and then a `sync`, on a thread that is no core, once the data directory is locked.
/// A store may open in that `sync`: its own threads do not inherit the processor of a pinned core.
///
/// # Errors
///
/// An error or a panic discards the handle with all that it has staged. The engine opens another, and repeats the entries one at a time.
/// If one fails again, its group stops on this node until a restart or a snapshot from its leader. So answer an invalid command with a
/// reply, not an error. A failed `query` or snapshot stream fails only that read or snapshot.
///
/// A [`DiskFault`] needs no restart: the engine resumes the group when the store has recovered, or refills it from a peer.
///
/// # What the store must guarantee
///
/// - A crash may lose the latest commits, but never part of one, one before another that survives, or one before a `sync`.
/// - Groups are independent. A parent and its child may both hold a key for a while, so put the group's id in front of its keys.
pub trait DiskMachine: Send + Sync + 'static {
    /// The handle of one group: its staged changes, and whatever the machine caches about it.
    type Group: Send + 'static;

    /// The engine's committed records whose keys start with `prefix`, as keys and values in any order. The prefix may be empty.
    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>>;
    /// Opens a group at its committed state. An unknown group is empty.
    fn open(&self, group: GroupId) -> DiskResult<Self::Group>;
    /// Stages consecutive entries of one group, and pushes one reply for each. An entry must see the changes of those before it.
    fn apply(
        &self,
        group: &mut Self::Group,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()>;
    /// Takes the staged changes out of `groups` and writes them with `records`, atomically. Either list may be empty.
    fn commit(&self, groups: &mut [&mut Self::Group], records: &[RecordWrite]) -> DiskResult<()>;
    /// Makes everything that was written before this call durable. After an error it is not called again until `recover` has
    /// succeeded, and groups stop as they need it.
    fn sync(&self) -> DiskResult<()>;
    /// Answers a read by appending to `reply`.
    fn query(&self, group: &Self::Group, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()>;

    /// The group's current data, without the records, for a peer that needs it. Later writes, even `destroy`, must not change the stream.
    fn snapshot(&self, group: &Self::Group) -> DiskResult<SnapshotStream>;
    /// Stages or writes the next bytes of a snapshot, in a group that began empty. Returns how many it used. The rest is passed again,
    /// with more bytes after it if none were used.
    ///
    /// This need not be atomic. The engine serves nothing from the group meanwhile, and starts over after a crash.
    fn load(&self, group: &mut Self::Group, bytes: &[u8]) -> DiskResult<usize>;
    /// Ends a load whose bytes were all used. It may stage or write.
    fn finish_load(&self, _group: &mut Self::Group) -> DiskResult<()> {
        Ok(())
    }
    /// Deletes a group's data, but no records. The group has no handle. This need not be atomic: it is repeated after a crash.
    fn destroy(&self, group: GroupId) -> DiskResult<()>;

    /// Checks that the store can be opened, and changes nothing. An error refuses the start before the node has written anything, so
    /// it should name the file and the remedy.
    ///
    /// `has_run` says that this data directory has opened a store before. An empty place may then be a drive that is not mounted.
    fn verify(&self, _has_run: bool) -> DiskResult<()> {
        Ok(())
    }
    /// Makes the store take writes again after [`DiskFault::Full`], [`DiskFault::WriteFailed`] or a failed `sync`. It is called twice a
    /// second until it succeeds, and no other blocking call runs meanwhile, except those of snapshot streams.
    ///
    /// Never repeat the failed sync: the kernel may have dropped its pages. Write the data anew, or reopen the store as after a power
    /// failure. The engine then opens new handles, and applies again what the store has lost. If it fails after losing commits, all other
    /// calls must fail too.
    fn recover(&self) -> DiskResult<()> {
        Err("this state machine recovers only with a restart".into())
    }
    /// Verifies a little more of the store, and returns all groups that it knows to be damaged. Each core calls it every
    /// [`DiskSettings::scrub_interval`].
    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        Ok(Vec::new())
    }
    /// Gets a group's damaged data out of the way, so that its records can be read and `destroy` can succeed. It may delete all of the
    /// group, with its records. It precedes every `destroy` and load. If the group `is_replaced`, the replacement is verified and
    /// durable. Otherwise it is only being removed, and damaged data that other groups share must stay.
    fn discard_damage(&self, _group: GroupId, _is_replaced: bool) -> DiskResult<()> {
        Ok(())
    }
    /// How many more bytes the store can take before it is [full](DiskFault::Full). A leader keeps the requests that it has accepted
    /// and not yet applied well below that. Runs on a core, often.
    fn headroom_bytes(&self) -> u64 {
        u64::MAX
    }

    /// See [`StateMachine::digest`](super::StateMachine::digest). The default is a checksum of the snapshot, which is right if equal states
    /// give equal bytes.
    fn digest(&self, group: &Self::Group) -> DiskResult<u64> {
        let mut sum = crate::DigestHash::wanted().begin();
        for piece in self.snapshot(group)? {
            sum.add(&piece?);
        }
        Ok(sum.finish())
    }
    /// See [`StateMachine::digest_scheme`](super::StateMachine::digest_scheme). A group of unknown size counts as large.
    fn digest_scheme(&self, _group: &Self::Group) -> crate::DigestScheme {
        crate::DigestScheme::Unversioned
    }
    /// Roughly the size of the group's data, or 0 if unknown. Asked after every commit. A full node compares it with the length of the
    /// leader's snapshot, so count what that adds to each key.
    fn state_bytes(&self, _group: &Self::Group) -> u64 {
        0
    }
    /// See [`StateMachine::key_range`](super::StateMachine::key_range).
    fn key_range(&self, _group: &Self::Group) -> Option<crate::KeyRange> {
        None
    }
    /// See [`StateMachine::holdings`](super::StateMachine::holdings).
    #[doc(hidden)]
    fn holdings(&self, group: &Self::Group) -> crate::Holdings {
        self.key_range(group).into()
    }
    /// See [`StateMachine::split_key`](super::StateMachine::split_key).
    fn split_key(&self, _group: &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        Ok(None)
    }
    /// See [`StateMachine::may_grow`](super::StateMachine::may_grow). Runs on a core.
    fn may_grow(&self, _payload: &[u8]) -> bool {
        false
    }
    /// What this node is short of, if anything. Report the disk while the store can still free space. Runs on a core, often.
    fn shortage(&self) -> Option<super::Shortage> {
        None
    }
    /// Whether the changes that `apply` has just staged must be committed before this thread does anything else.
    #[doc(hidden)]
    fn is_commit_due(&self, _group: &Self::Group) -> bool {
        false
    }
    /// See [`StateMachine::feeds_replies`](super::StateMachine::feeds_replies). Runs on a core.
    fn feeds_replies(&self) -> bool {
        false
    }
    /// Whether an entry may cost far more than its length. One `apply` gets only a few of those. Runs on a core.
    fn is_costly(&self, _payload: &[u8]) -> bool {
        false
    }
    /// Whether the group has work for [`DiskMachine::tidy`]. Asked after every commit.
    fn needs_tidying(&self, _group: &Self::Group) -> bool {
        false
    }
    /// Stages a little background work, such as deleting expired keys. It must change no reply and no digest.
    fn tidy(&self, _group: &mut Self::Group) -> DiskResult<()> {
        Ok(())
    }

    /// See [`StateMachine::time_at`](super::StateMachine::time_at). Runs on a core.
    fn time_at(&self, _payload: &[u8]) -> Option<usize> {
        None
    }
    /// Completes a client's payload that has a place for the time, before the append. `time_at` is then asked again. Runs on a core.
    #[doc(hidden)]
    fn stamp(&self, _payload: &mut [u8]) {}
    /// A payload whose only effect is to advance the time. Reads get the time unless it is empty. Runs on a core.
    fn time_entry(&self) -> &[u8] {
        &[]
    }
    /// See [`StateMachine::correction_entry`](super::StateMachine::correction_entry). Runs on a core.
    fn correction_entry(&self) -> &[u8] {
        &[]
    }
    /// The time of day that the group has reached; 0 if it has none. Asked after every commit.
    fn applied_time(&self, _group: &Self::Group) -> u64 {
        0
    }
    /// See [`StateMachine::query_at`](super::StateMachine::query_at).
    fn query_at(
        &self,
        _time: u64,
        group: &Self::Group,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        self.query(group, request, reply).map(|()| false)
    }
    /// The time of the group's next expiry. Asked after every commit.
    fn next_expiry(&self, _group: &Self::Group) -> Option<u64> {
        None
    }

    /// Where a read may run. Runs on a core.
    #[doc(hidden)]
    fn plan_read(&self, _request: &[u8]) -> ReadPlan {
        ReadPlan::InOrder
    }
    /// The state of a group that has nothing staged. Without a view, its reads run in order.
    #[doc(hidden)]
    fn view(&self, _group: &Self::Group) -> Option<Box<dyn ReadView>> {
        None
    }
    /// Like `query_at`, but it may run beside any other call, even `recover`.
    #[doc(hidden)]
    fn query_view(
        &self,
        _time: u64,
        _view: &dyn ReadView,
        _request: &[u8],
        _reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        Err("this state machine has no views".into())
    }
    /// Reports the rows that `apply` has staged. Returns false if others may change too.
    #[doc(hidden)]
    fn changed_rows(&self, _group: &Self::Group, _on_changed: &mut OnRowChanged<'_>) -> bool {
        false
    }

    /// Whether the machine implements `fork`, `split`, `entry_moved` and `query_moved`. Runs on a core.
    fn supports_splits(&self) -> bool {
        false
    }
    /// See [`StateMachine::accepts_split`](super::StateMachine::accepts_split).
    fn accepts_split(&self, _group: &Self::Group, _argument: &[u8]) -> bool {
        true
    }
    /// The first half of a split: gives the empty `child` the part of `parent` that `argument` describes, by copying or linking. It may
    /// stage or write, and need not be atomic. It is skipped on a node whose child has its state already, or that has no child.
    fn fork(&self, _parent: &Self::Group, _child: &mut Self::Group, _argument: &[u8]) -> DiskResult<()> {
        Err("this state machine cannot split".into())
    }
    /// The second half, once the child is durable: stages that `parent` no longer owns the part. `tidy` can delete the data later.
    fn split(&self, _parent: &mut Self::Group, _child: GroupId, _argument: &[u8]) -> DiskResult<()> {
        Err("this state machine cannot split".into())
    }
    /// Whether `fork` hands the parent's data over instead of copying it. It must then only stage. `split` follows at once, and one
    /// `commit` takes both groups. Only such a machine is asked for [`DiskMachine::state_in_place`]. Runs on a core.
    #[doc(hidden)]
    fn forks_in_place(&self) -> bool {
        false
    }
    /// Stages that the group was recovered by force or restored, and so may have lost acknowledged entries. It is applied like an entry.
    #[doc(hidden)]
    fn refound(&self, _group: &mut Self::Group) -> DiskResult<()> {
        Ok(())
    }
    /// See [`StateMachine::entry_moved`](super::StateMachine::entry_moved).
    fn entry_moved(&self, _group: &Self::Group, _payload: &[u8]) -> Option<GroupId> {
        None
    }
    /// A function that answers as `entry_moved` does, until the group's next split or merge. It runs on a core. With it, a leader in a
    /// region refuses a write for other keys before that reaches its log. Asked when the group opens, and whenever its keys may have changed.
    fn router(&self, _group: &Self::Group) -> Option<Router> {
        None
    }
    /// See [`StateMachine::query_moved`](super::StateMachine::query_moved).
    fn query_moved(&self, _group: &Self::Group, _request: &[u8]) -> Option<GroupId> {
        None
    }

    /// Whether the machine implements `accepts_merge` and `merge`. Runs on a core.
    fn supports_merges(&self) -> bool {
        false
    }
    /// See [`StateMachine::accepts_merge`](super::StateMachine::accepts_merge). `state` is the whole stream from `snapshot`.
    fn accepts_merge(&self, _group: &Self::Group, _right: GroupId, _state: &[u8]) -> bool {
        false
    }
    /// Stages the data of `right` in `group`; see [`StateMachine::merge`](super::StateMachine::merge). Take it from `state`: the store's
    /// own copy of `right` may be behind or gone.
    fn merge(&self, _group: &mut Self::Group, _right: GroupId, _state: &[u8]) -> DiskResult<()> {
        Err("this state machine cannot merge".into())
    }
    /// A few bytes that name a frozen group's state, if a merge can take its data over where it is. Equal states give equal bytes.
    ///
    /// If all members have that state, `accepts_merge` and `merge` get these bytes as `state`, and the engine keeps the group until the
    /// merge is synced. Should its data be gone even so, fail with [`DiskFault::Damaged`].
    #[doc(hidden)]
    fn state_in_place(&self, _group: &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        Ok(None)
    }

    /// Reports the feature level after the start and whenever it rises, once per core. A store that has gained a
    /// format writes it only from the level at which no node can go back to an older build. Runs on a core.
    fn set_level(&self, _level: u16) {}

    /// How the engine drives this machine. Asked once, at the start.
    fn settings(&self) -> DiskSettings {
        DiskSettings::default()
    }
}

/// How each core drives a [`DiskMachine`]. A count of 0 is taken as 1.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiskSettings {
    /// How many calls run at once, not counting those that have taken more than 2 ms. Default: 2.
    pub concurrency: u32,
    /// The number of worker threads of each core. Its groups wait for each other only if that many calls are slow. Default: 16.
    /// More than 16 cores share the workers of 16, but each keeps `concurrency` + 2.
    pub threads: u32,
    /// How long commits may stay unsynced, which bounds the replay after a power failure. Default: 1 s.
    /// Unless you change it, a store of ordered rows takes up to 8 s under heavy writes.
    pub sync_interval: Duration,
    /// The same while the log grows fast, if this is longer.
    #[doc(hidden)]
    pub busy_sync_interval: Duration,
    /// A group refuses proposals while this many committed entries wait for the machine. Default: 4,096.
    pub queue_entries_max: u64,
    /// The same limit in bytes. Default: 8 MiB.
    pub queue_bytes_max: u64,
    /// Once the log has grown by this much after a group's first entry, the group drops its trailing entries except those in the last
    /// half. A start reads the log from its oldest entry on, so this shortens it. Entries that a lagging member or a stopped group
    /// needs stay. Default: 1 GiB.
    pub trailing_log_bytes: u64,
    /// How long a shutdown waits for the calls in progress, the last sync and the machine's `drop`. Default: 60 s.
    pub close_max: Duration,
    /// The pause between two calls of [`DiskMachine::scrub`]. Default: 0, for no calls.
    pub scrub_interval: Duration,
    /// The memory in which all cores of a node cache rows.
    #[doc(hidden)]
    pub row_cache_bytes: u64,
    /// The memory for the large replies that a node's concurrent reads are building.
    #[doc(hidden)]
    pub reply_bytes_max: u64,
    /// The free space that the store needs to delete a group's data. A received snapshot leaves it.
    #[doc(hidden)]
    pub deleting_bytes: u64,
    /// Its entries would mislead a consumer, so the node serves no feed and takes no hold.
    #[doc(hidden)]
    pub refuses_feeds: bool,
    /// Only a machine over rows has one.
    #[doc(hidden)]
    pub declaration: Option<crate::Declaration>,
}

impl Default for DiskSettings {
    fn default() -> DiskSettings {
        DiskSettings {
            concurrency: 2,
            threads: 16,
            sync_interval: Duration::from_secs(1),
            busy_sync_interval: Duration::ZERO,
            queue_entries_max: 4096,
            queue_bytes_max: 8 << 20,
            trailing_log_bytes: 1 << 30,
            close_max: Duration::from_secs(60),
            scrub_interval: Duration::ZERO,
            row_cache_bytes: 64 << 10,
            reply_bytes_max: 32 << 20,
            deleting_bytes: 0,
            refuses_feeds: false,
            declaration: None,
        }
    }
}
