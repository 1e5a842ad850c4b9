//! The handles that make calls: `group_client` for any caller, and `remote` with its `inbox` for a process that is no node.

pub mod group_client;
mod inbox;
pub mod remote;
