//! A node's part in the routing of calls. The router itself is in `logdrive-net`, where clients use it too.
//!
//! | module | job |
//! |---|---|
//! | `home` | a core's router, and its attempts on this node |
//! | `local` | executing on this node what no port takes |
//! | `incoming` | the serving end of a connection for requests |
//! | `dial` | opening one to another node |
//! | `clients` | the login of a client that is no node, and its limits |
//! | `overdraft` | how long such a client may keep replies that exceed the memory for clients |
//! | `relay` | passing a client's connection on to a node that it cannot reach |
//! | `courier` | sending the messages of services over such a connection |
//! | `query_watch` | warning the peers of a query that endangers this node |
//! | `driven` | a call's route, for the simulator |

mod clients;
mod courier;
mod dial;
mod driven;
mod home;
mod incoming;
mod local;
mod overdraft;
mod query_watch;
mod relay;

pub use clients::Gatekeeper;
pub(crate) use clients::serve as serve_client;
pub use driven::Route;
pub(crate) use home::start_router;
pub(crate) use incoming::serve as serve_peer;
pub use logdrive_net::routing::channel::{Duplex, IoFuture};
pub use logdrive_net::routing::remote::{DialFailures, RemoteOptions};
pub use logdrive_net::routing::route::{Step, View};
pub(crate) use logdrive_net::routing::router::Router;
use logdrive_net::routing::{call, channel, outgoing};
pub(crate) use query_watch::QueryWatch;
