//! Takes the calls of a [`GroupClient`](crate::runtime::GroupClient) to the node that can serve them.
//!
//! Each call is a task on one core of the caller's node, and only that task ever retries it.
//!
//! | module | job |
//! |---|---|
//! | `route` | which node to ask next, and when to give up; no I/O |
//! | `router` | running a core's calls within their deadlines and limits |
//! | `local` | executing a request on this node |
//! | `outgoing`, `incoming` | the two ends of a connection for forwarded requests |
//! | `courier` | sending the messages of services over such a connection |
//! | `channel` | sending and receiving its messages |
//! | `pending` | matching answers with requests |

mod channel;
mod courier;
mod incoming;
mod local;
mod outgoing;
mod pending;
mod route;
mod router;

pub use route::{Route, Step, View};
pub(crate) use router::Router;
