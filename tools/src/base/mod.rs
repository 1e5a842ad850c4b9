//! What all commands share. It imports nothing else from this package.

pub(crate) mod backups;
pub(crate) mod failure;
pub(crate) mod groups;
pub(crate) mod logging;
pub(crate) mod os;
pub(crate) mod output;
pub(crate) mod secrets;
pub(crate) mod units;
pub(crate) mod version;
