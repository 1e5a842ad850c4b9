//! The commands that need no running node.

pub(crate) mod account;
pub(crate) mod backup;
pub(crate) mod cert;
pub(crate) mod manual;
#[cfg(feature = "sim")]
pub(crate) mod simulate;
pub(crate) mod snapshot;
pub(crate) mod wal;
