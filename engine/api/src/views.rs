//! Reads that run side by side, and beside the other calls of their group.

use std::any::Any;
use std::ops::Range;

use logdrive_shard::GroupId;

/// Where a read of a [`DiskMachine`](crate::DiskMachine) may run.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReadPlan {
    /// In order with the other calls of its group.
    InOrder,
    /// On a view. It runs a user's code, which may never return.
    Query,
    /// On a view, without a user's code.
    Plain,
    /// Like `Plain`, and the core may cache the reply. It depends only on the row that these bytes of the request name.
    Row(Range<usize>),
}

/// A group's state between two of its commits, which later calls leave as it is. No core drops one.
pub trait ReadView: Any + Send + Sync {
    /// See [`DiskMachine::query_moved`](crate::DiskMachine::query_moved).
    fn moved(&self, request: &[u8]) -> Option<GroupId>;
    /// Frees what the view holds. The reads that still use it fail with [`DiskFault::Full`](crate::DiskFault::Full).
    fn revoke(&self);
}

/// Takes a row's key, and the pieces of the reply that its [`ReadPlan::Row`] gets from now on.
pub type OnRowChanged<'a> = dyn FnMut(&[u8], &[&[u8]]) + 'a;

/// The hash of a key in a cache.
pub fn hash_key(seed: u64, key: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(key, seed)
}
