//! The glommio glue: one executor per core, TCP, timers, the wake-ups between cores, the await on the ring. The interface that
//! embedding programs, the Redis front door and the bench use.
//!
//! - [`Engine`] starts and stops a node; [`Group`] is one group, from any thread.
//! - [`CoreClient`] and [`Port`] are the batched API of one core, for a [`Service`] that runs on its executor.
//!
//! How it is built: `thread` is the life of one core's thread, `task` what happens in a turn, `links` the connections of a core
//! and `connect` and `dial` how they come about, `gossip` what nodes tell each other of the cluster, `nodes` who is added and removed, `inbox` what other threads bring (among it the lanes of [`crate::mesh`]), `identity` what
//! the data directory says.
//!
//! What is deliberately absent: any decision. Which messages are sent, what is written, who is answered, is the business of
//! [`crate::core`], and where a request goes that of [`crate::mesh`]; here is only what a deterministic state machine cannot have.

mod accept;
mod admin_error;
mod campaign;
mod client;
mod clock;
mod connect;
mod connection;
mod connector;
mod core_task;
mod dial;
mod embedded;
mod engine;
mod fd;
mod gossip;
mod group;
mod handshake_io;
mod identity;
mod inbox;
mod interrupt;
mod known_nodes;
mod link_task;
mod links;
mod meter;
mod node_admin;
mod notify;
mod peer;
mod port;
mod read_buffer;
mod reply;
mod resolve;
mod retransmit;
mod session;
mod settings;
mod shared;
mod start_error;
mod status;
mod tasks;
mod thread;
mod throttle;
mod tls;
mod unidentified;
mod upgrade;
mod watchdog;

pub use crate::ids::PeerAddress;
pub use crate::panics::abort_on_panics;
pub use admin_error::{AddNodeError, BlockingNode, RemoveNodeError, UpgradeError};
pub use client::{CoreClient, Port, Service};
pub use engine::{Engine, GROUPS_MAX};
pub use group::Group;
pub use meter::{Meter, Reading};
pub use settings::{ANSWER_MAX, EXIT_FATAL, Hooks, NodeSettings, RuntimeSettings};
pub use start_error::{SettingsError, StartError};
pub use status::{CoreReading, LedGroups, PeerStatus, RuntimeCounters, Scope};
pub use throttle::LogThrottle;
pub use tls::{ByteStream, PeerTls, TLS_FIRST_BYTE, TlsHandshake, TlsMode, TlsSession};
