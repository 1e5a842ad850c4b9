//! The handles through which a program uses a running node.
//!
//! | module | job |
//! |---|---|
//! | `group` | this node's replica of a group, from any thread |
//! | `dispatch` | the way of a `GroupClient`'s calls to the cores |
//! | `core_client` | the whole node, for a service on a core's executor |
//! | `changes` | change feeds |
//! | `lease` | leases that a program relies on |
//! | `meter` | measurements for monitoring |
//! | `transport` | every node, for a backup or a recovery |

pub(super) mod changes;
pub(super) mod core_client;
mod dispatch;
pub(super) mod group;
pub(super) mod lease;
pub(super) mod meter;
pub(super) mod transport;

pub(super) use logdrive_net::client::{group_client, remote};
