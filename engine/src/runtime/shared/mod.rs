//! What the threads of a node share, and how they reach a core.
//!
//! | module | job |
//! |---|---|
//! | `node` | the state that every thread and handle holds |
//! | `inbox` | a core's input from other threads, including the lanes of [`crate::mesh`] |
//! | `requests` | requests through an inbox that several handles make |
//! | `peer` | the connection state of another node |
//! | `events`, `bulletins` | group events for subscribers, and each node's latest bulletin |
//! | `workers`, `readers` | the threads of a state machine on disk |
//! | `deadly` | delaying the end of the process that a query causes |

pub(super) mod bulletins;
pub(super) mod deadly;
pub(super) mod events;
pub(super) mod inbox;
pub(super) mod node;
pub(super) mod peer;
mod readers;
pub(super) mod requests;
pub(super) mod workers;
