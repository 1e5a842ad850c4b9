//! What logdrive's nodes and clients share to make a call: an event loop, connections, and the router that finds a group's leader
//! and retries. Programs use it through the crates `logdrive` and `logdrive-client`.
//!
//! Hidden items serve those crates, and may change in any release.
//!
//! # Deliberately absent
//!
//! Replicas, disks and io_uring.

#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod connection;
#[doc(hidden)]
pub mod executor;
#[doc(hidden)]
pub mod handshake;
#[doc(hidden)]
pub mod resolve;
#[doc(hidden)]
pub mod routing;
#[doc(hidden)]
pub mod secrets;
#[doc(hidden)]
pub mod settings;
#[doc(hidden)]
pub mod tls;

#[doc(inline)]
pub use client::group_client::{GroupCall, GroupClient};
#[doc(inline)]
pub use executor::AsyncSocket;
use logdrive_formats::{api, ids, wire};
#[doc(inline)]
pub use tls::{ByteStream, PeerTls, TLS_FIRST_BYTE, TlsHandshake, TlsMode, TlsSession};
