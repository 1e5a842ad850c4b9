//! Takes the calls of a [`GroupClient`](crate::GroupClient) to the node that can serve them.
//!
//! Each call runs on one thread: a core of the caller's node, or that of a client. Only that thread ever retries it. An attempt goes
//! straight to a port or a connection. A call gets a task only to pause, to wait for a dial, or for an action that no port takes.
//!
//! | module | job |
//! |---|---|
//! | `route` | which node to ask next, and when to give up; no I/O |
//! | `router` | running a thread's calls within their deadlines and limits |
//! | `call` | a call in progress, and those limits |
//! | `retries` | the budget for repeating what an overloaded node has refused |
//! | `outgoing` | the caller's end of a connection for requests |
//! | `dial` | opening one |
//! | `remote` | the logins of a client that is no node, and what it knows of the cluster |
//! | `paths` | that client's relays, and its connections to cores |
//! | `channel` | sending and receiving the messages of a connection |
//! | `pending` | the calls that wait for an answer, and their deadlines |

pub mod call;
pub mod channel;
pub mod dial;
pub mod outgoing;
mod paths;
pub mod pending;
pub mod remote;
mod retries;
pub mod route;
pub mod router;
