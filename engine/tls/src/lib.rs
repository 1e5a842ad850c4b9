//! TLS for logdrive nodes: rustls with ring, as a state machine between the socket and the protocol.
//!
//! Make [`Credentials`] from PEM, give them to a [`NodeTls`], and start the engine with that. Call [`NodeTls::set`] again
//! at any time to renew the certificate or to change the mode.
//!
//! ```no_run
//! # use std::{fs::read, sync::Arc};
//! # use logdrive::{api::StateMachine, runtime::{Engine, NodeSettings, TlsMode}};
//! # use logdrive_tls::{Credentials, NodeTls};
//! # fn start<M: StateMachine + Default>(settings: NodeSettings) -> Result<(), Box<dyn std::error::Error>> {
//! let (ca, certificate, key) = (read("ca.pem")?, read("node-1.pem")?, read("node-1.key")?);
//! let tls = Arc::new(NodeTls::new()?);
//! tls.set(TlsMode::Require, Credentials::new(settings.cluster, settings.node, &ca, &certificate, &key)?);
//! let mut options = logdrive::runtime::StartOptions::default();
//! options.tls = Some(tls.clone());
//! let engine = Engine::start_with_options(settings, |_| M::default(), options)?;
//! # Ok(()) }
//! ```
//!
//! - `credentials`: a node's certificate, key and trusted authorities, checked against each other.
//! - `session`: the handshake and the record layer. `node`: what the engine calls. `client`: the same for a client that is no node.
//! - `pool`: the helper threads that keep public-key operations off the cores.
//! - `authority`: a small certificate authority.
//!
//! Deliberately absent: file access, kTLS, revocation lists, and session resumption, which would skip the certificate checks.

mod authority;
mod client;
mod credentials;
mod node;
mod pool;
mod session;

pub use authority::{Authority, AuthorityError, Issued};
#[doc(hidden)]
pub use client::TrustedNodes;
pub use credentials::{Credentials, CredentialsError, Part, Timestamp, check_authorities, node_name};
pub use node::NodeTls;
pub use pool::{Overloaded, Pool};
pub use session::Session;
