//! The contract for the store of one group.

use std::path::Path;

use logdrive_shard::GroupId;

use crate::{ApplyEntry, DiskResult, RecordWrite, Stamp};

/// The state of one group, in a directory of its own. [`PerGroupStore`](super::PerGroupStore) turns it into a
/// [`DiskMachine`](crate::DiskMachine). `docs/build/group-store.md` is the manual, and `examples/sqlite` is a complete program.
///
/// It needs `apply`, `commit`, `records`, `query` and `checkpoint`. The rest is optional:
///
/// | part | items |
/// |---|---|
/// | time | `USES_TIME` |
/// | splits | `SPLITS`, `accepts_split`, `become_child`, `split`, `entry_moved`, `query_moved` |
/// | merges | `MERGES`, `accepts_merge`, `merge` |
/// | replies in change feeds | `FEEDS_REPLIES` |
/// | key ranges | `key_range`, `split_key` |
/// | reports | `digest`, `state_bytes` |
///
/// # Order of calls
///
/// `apply` stages changes, and `commit` writes them together with the engine's *records*: a few opaque keys that say how far the group
/// has come. Reads and checkpoints never meet staged changes. Calls may block, and never overlap for one group.
///
/// After an error or a panic in a call that stages or commits, the store is dropped and opened again. Dropping it must discard what it
/// has staged. [Errors](crate::DiskMachine#errors) mean the same as for any machine on disk, so answer an invalid command with a reply.
///
/// # What the store must guarantee
///
/// - A crash may lose the latest commits, but never part of one, or one before another that survives.
/// - When `commit` returns, the kernel has its bytes. The library makes them durable by syncing the file system.
/// - All its files are in its directory, which may be renamed while the store is closed.
pub trait GroupStore: Send + 'static {
    /// Whether entries and reads carry the time. Switch it on with all nodes stopped, and never off again.
    const USES_TIME: bool = false;

    /// Whether the store implements `become_child`, `split`, `entry_moved` and `query_moved`.
    const SPLITS: bool = false;

    /// Whether the store implements `accepts_merge` and `merge`.
    const MERGES: bool = false;

    /// See [`StateMachine::feeds_replies`](crate::StateMachine::feeds_replies).
    const FEEDS_REPLIES: bool = false;

    /// Stages an entry and appends the reply. It must see the entries before it, and the result must depend only on the entries.
    fn apply(&mut self, entry: &ApplyEntry<'_>, stamp: Stamp, reply: &mut Vec<u8>) -> DiskResult<()>;
    /// Writes the staged changes, if any, and `records` in one atomic step. It need not wait for the disk.
    fn commit(&mut self, records: &[RecordWrite]) -> DiskResult<()>;
    /// All committed records, as keys and values in any order.
    fn records(&self) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>>;
    /// Answers a read by appending to `reply`. `time` is on the same clock as [`Stamp::time`], and not before the last entry's.
    fn query(&self, request: &[u8], time: u64, reply: &mut Vec<u8>) -> DiskResult<()>;
    /// Fills the empty `dir` with a copy of the store, records included, that opens like any other. Link only files that never change.
    fn checkpoint(&self, dir: &Path) -> DiskResult<()>;

    /// A checksum of the data without the records, for comparing replicas. With the default, all data compares as equal.
    fn digest(&self) -> DiskResult<u64> {
        Ok(0)
    }

    /// The version of `digest`. With one, a replica that differs is quarantined: see [`DigestScheme`](crate::DigestScheme).
    fn digest_version(&self) -> Option<u16> {
        None
    }

    /// Roughly the size of the data, or 0 if unknown. Asked after every commit.
    fn state_bytes(&self) -> u64 {
        0
    }

    /// See [`StateMachine::key_range`](crate::StateMachine::key_range).
    fn key_range(&self) -> Option<&crate::KeyRange> {
        None
    }

    /// See [`StateMachine::split_key`](crate::StateMachine::split_key).
    fn split_key(&self) -> DiskResult<Option<Vec<u8>>> {
        Ok(None)
    }

    /// See [`StateMachine::accepts_split`](crate::StateMachine::accepts_split).
    fn accepts_split(&self, _argument: &[u8]) -> bool {
        true
    }

    /// The first half of a split, on a checkpoint of the parent: stages that it keeps only the part that `argument` describes.
    fn become_child(&mut self, _argument: &[u8]) -> DiskResult<()> {
        Err("this store cannot split".into())
    }

    /// The second half, on the parent: stages that the part now belongs to `child`.
    fn split(&mut self, _child: GroupId, _argument: &[u8]) -> DiskResult<()> {
        Err("this store cannot split".into())
    }

    /// See [`DiskMachine::router`](crate::DiskMachine::router).
    fn router(&self) -> Option<crate::Router> {
        None
    }
    /// See [`StateMachine::entry_moved`](crate::StateMachine::entry_moved).
    fn entry_moved(&self, _payload: &[u8]) -> Option<GroupId> {
        None
    }

    /// See [`StateMachine::query_moved`](crate::StateMachine::query_moved).
    fn query_moved(&self, _request: &[u8]) -> Option<GroupId> {
        None
    }

    /// Whether `right`, a checkpoint of another group, is a neighbour. See [`StateMachine::accepts_merge`](crate::StateMachine::accepts_merge).
    fn accepts_merge(&self, _right: &Self) -> bool
    where
        Self: Sized,
    {
        false
    }

    /// Stages the data of `right`, without its records. See [`StateMachine::merge`](crate::StateMachine::merge). A store that uses the
    /// time adds `shift_ms` to the deadlines of `right`.
    fn merge(&mut self, _right: &Self, _shift_ms: i64) -> DiskResult<()>
    where
        Self: Sized,
    {
        Err("this store cannot merge".into())
    }
}
