//! The handles through which a program uses a running node.
//!
//! | module | job |
//! |---|---|
//! | `group` | this node's replica of a group, from any thread |
//! | `group_client` | a group's leader on any node, from any thread |
//! | `core_client` | the whole node, for a service on a core's executor |
//! | `remote` | the cluster, from a process that is no node |
//! | `changes` | change feeds |
//! | `lease` | leases that a program relies on |
//! | `meter` | measurements for monitoring |
//! | `transport` | every node, for a backup or a recovery |

pub(super) mod changes;
pub(super) mod core_client;
pub(super) mod group;
pub(super) mod group_client;
pub(super) mod lease;
pub(super) mod meter;
pub(super) mod remote;
pub(super) mod transport;
