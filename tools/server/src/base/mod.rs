//! What all commands share. It imports nothing else from this crate.

pub mod backups;
pub mod failure;
pub mod groups;
pub mod logging;
pub mod os;
pub mod output;
pub mod secrets;
pub mod units;

pub use logdrive_port::product;
