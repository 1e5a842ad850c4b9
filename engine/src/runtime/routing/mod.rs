//! Takes the calls of a [`GroupClient`](crate::runtime::GroupClient) to the node that can serve them.
//!
//! Each call runs on one core of the caller's node, and only that core ever retries it. An attempt goes straight to a port or a
//! connection. A call gets a task only to pause, to wait for a dial, or for an action that no port takes.
//!
//! | module | job |
//! |---|---|
//! | `route` | which node to ask next, and when to give up; no I/O |
//! | `router` | running a core's calls within their deadlines and limits |
//! | `call` | a call in progress, and those limits |
//! | `local` | executing on this node what no port takes |
//! | `outgoing`, `incoming` | the two ends of a connection for forwarded requests |
//! | `dial` | opening one to another node |
//! | `remote`, `clients` | the two ends of the login of a client that is no node, and its limits |
//! | `courier` | sending the messages of services over such a connection |
//! | `channel` | sending and receiving its messages |
//! | `pending` | the calls that wait for an answer, and their deadlines |

mod call;
mod channel;
mod clients;
mod courier;
mod dial;
mod incoming;
mod local;
mod outgoing;
mod pending;
mod remote;
mod route;
mod router;

pub use channel::{Duplex, IoFuture};
pub use clients::Gatekeeper;
pub(crate) use clients::serve as serve_client;
pub(crate) use remote::Cluster;
pub use remote::{DialFailures, RemoteOptions};
pub use route::{Route, Step, View};
pub(crate) use router::Router;
