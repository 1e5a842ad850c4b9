//! Runs the cores, each on its own thread and executor, with TCP, timers and cross-core wake-ups. This is the API
//! for embedding programs, the Redis frontend and the benchmarks.
//!
//! - [`Engine`] starts and stops a node. [`Group`] is a thread-safe handle to one group.
//! - [`GroupClient`] takes requests to a group's leader from any node.
//! - [`CoreClient`] and [`Port`] are the batched API for a [`Service`] that runs on a core's executor.
//!
//! | modules | job |
//! |---|---|
//! | `engine`, `thread` | starting and stopping the node and each core's thread |
//! | `executor` | one core's tasks, timers and sockets |
//! | `core_task` | one core's inputs and turns |
//! | `inbox` | input from other threads, including the lanes of [`crate::mesh`] |
//! | `accept`, `dial`, `connect` | establishing connections |
//! | `links`, `link_task` | sending and receiving frames |
//! | `identity`, `known_nodes` | the data directory and the node list |
//! | `marker_file` | the note of what is being applied, which outlives the process |
//! | `gossip`, `node_admin`, `upgrade` | spreading and changing the node list and the cluster level |
//! | `group_admin`, `events` | operations on whole groups, and their events |
//! | `changes` | change feeds |
//! | `group_client`, `routing` | finding the leader, and forwarding requests to it |
//! | `watchdog` | waking executors that parked with work to do |
//!
//! Deliberately absent: protocol decisions. [`crate::core`] decides what to send, write and answer, and
//! [`crate::mesh`] routes requests. This module holds only what a deterministic state machine cannot.

mod accept;
mod admin_error;
mod bulletins;
mod campaign;
mod changes;
mod client;
mod clock;
mod connect;
mod connection;
mod connector;
mod core_task;
mod correction;
mod demand;
mod dial;
mod embedded;
mod engine;
mod events;
mod executor;
mod gossip;
mod group;
mod group_admin;
mod group_client;
mod handshake_io;
mod identity;
mod inbox;
mod interrupt;
mod known_nodes;
mod link_task;
mod links;
mod locations;
mod marker_file;
mod meter;
mod node_admin;
mod notify;
mod peer;
mod port;
mod read_buffer;
mod reply;
mod resolve;
mod retransmit;
mod routing;
mod session;
mod settings;
mod shared;
mod start_error;
mod status;
mod thread;
mod throttle;
mod tls;
mod unidentified;
mod upgrade;
mod watchdog;
mod workers;

pub use crate::ids::PeerAddress;
pub use crate::panics::abort_on_panics;
pub use admin_error::{AddNodeError, BlockingNode, RemoveNodeError, UpgradeError};
pub use changes::Changes;
pub use client::{CoreClient, Port, Service};
pub use engine::{Engine, GROUPS_MAX};
pub use events::GroupEvents;
pub use executor::AsyncSocket;
pub use group::Group;
pub use group_client::GroupClient;
pub use meter::{Meter, Reading};
pub use settings::{ANSWER_MAX, EXIT_FATAL, Hooks, NodeSettings, RuntimeSettings};
pub use start_error::{SettingsError, StartError};
pub use status::{CoreReading, LedGroups, PeerStatus, RuntimeCounters, Scope};
pub use throttle::LogThrottle;
pub use tls::{ByteStream, PeerTls, TLS_FIRST_BYTE, TlsHandshake, TlsMode, TlsSession};
