//! The application's types, as openraft sees them.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(pub(crate) Types: D = Value, R = (), Node = openraft::EmptyNode);

/// What a client writes. Copies of an entry share it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Value(pub(crate) Bytes);

impl std::fmt::Display for Value {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{} bytes", self.0.len())
    }
}

/// A panic ends the process, so poisoning does not matter.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
