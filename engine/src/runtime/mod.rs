//! Runs the cores, each on its own thread and executor, with TCP, timers and cross-core wake-ups. This is the API
//! for embedding programs, the Redis frontend and the benchmarks.
//!
//! - [`Engine`] starts and stops a node. [`Group`] is a thread-safe handle to one group.
//! - [`GroupClient`] takes requests to a group's leader from any node.
//! - [`CoreClient`] and [`Port`] are the batched API for a [`Service`] that runs on a core's executor.
//!
//! Each layer imports only from those below it.
//!
//! | layer | job |
//! |---|---|
//! | `lifecycle` | starting, running and stopping the node's threads |
//! | `client` | the handles through which a program uses the node |
//! | `routing` | finding a group's leader, and forwarding requests to it |
//! | `cluster` | links to the other nodes, gossip, and changes to the node list and level |
//! | `task` | one core's inputs, turns and answers |
//! | `shared` | the state that all threads share, and each core's inbox |
//! | `identity` | the data directory, the known nodes, and who may connect |
//! | `net` | one connection: TCP, TLS and buffers |
//! | `resize` | changing the number of cores of a data directory, or its drives |
//! | `base` | settings, errors and status reports |
//! | `executor` | one thread's tasks, timers and sockets |
//!
//! Deliberately absent: protocol decisions. [`crate::core`] decides what to send, write and answer, and
//! the mesh routes requests. This module holds only what a deterministic state machine cannot.

mod base;
mod client;
mod cluster;
mod executor;
mod identity;
mod lifecycle;
mod net;
mod resize;
mod restore;
mod routing;
mod shared;
mod task;

pub use crate::core::CoreMoveError;
pub use crate::ids::PeerAddress;
pub use crate::panics::abort_on_panics;
pub use base::admin_error::{AddNodeError, BlockingNode, RemoveNodeError, UpgradeError};
#[doc(hidden)]
pub use base::cores_error::CoresError;
pub use base::drive_error::DriveError;
pub use base::drives::Directories;
pub use base::settings::{ANSWER_MAX, EXIT_FATAL, Hooks, NodeSettings, RuntimeSettings};
#[doc(hidden)]
pub use base::stages::StageReading;
#[doc(hidden)]
pub use base::start_error::SettingsError;
pub use base::start_error::StartError;
pub use base::status::{CoreReading, LedGroups, PeerStatus, RuntimeCounters, Scope};
pub use client::changes::Changes;
pub use client::core_client::{CoreClient, Service};
pub use client::group::Group;
#[doc(hidden)]
pub use client::group_client::Dispatch;
#[doc(inline)]
pub use client::group_client::{GroupCall, GroupClient};
pub use client::lease::Lease;
pub use client::meter::{Meter, Reading};
#[doc(hidden)]
pub use client::remote::Remote;
#[doc(inline)]
pub use executor::AsyncSocket;
#[doc(hidden)]
pub use executor::reply::{ReplyReceiver, ReplySender, reply};
#[doc(hidden)]
pub use identity::drives::check_drives;
pub use lifecycle::checks::GROUPS_MAX;
#[doc(hidden)]
pub use lifecycle::directory::DriveUse;
pub use lifecycle::engine::Engine;
pub use lifecycle::pinning::{available_cores, pinned_cpus};
pub use lifecycle::start_options::StartOptions;
#[doc(hidden)]
pub use lifecycle::tuner::Tuner;
#[doc(hidden)]
pub use net::throttle::LogThrottle;
#[doc(hidden)]
pub use net::tls::ClientTls;
#[doc(inline)]
pub use net::tls::{ByteStream, PeerTls, TLS_FIRST_BYTE, TlsHandshake, TlsMode, TlsSession};
#[doc(hidden)]
pub use restore::restore_core;
pub use restore::{RestoreError, RestoreOptions, Restored, restore};
#[doc(hidden)]
pub use routing::{DialFailures, Duplex, Gatekeeper, IoFuture, RemoteOptions, Route, Step, View};
pub use shared::events::GroupEvents;
pub use task::mail::MessageListener;
pub use task::port::Port;
