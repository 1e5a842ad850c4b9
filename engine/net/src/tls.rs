//! The seam for TLS between nodes. The crate `logdrive-tls` implements it with rustls; the engine links no cryptography.

use std::future::Future;
use std::pin::Pin;
use std::{fmt, io};

use futures_lite::{AsyncRead, AsyncWrite};
use logdrive_shard::NodeId;

/// The first byte of every TLS connection. Neither the peer protocol nor RESP starts with it, so one port serves both.
pub const TLS_FIRST_BYTE: u8 = 0x16;

/// How far a node has moved to TLS. Nodes that are at most one step apart can connect to each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TlsMode {
    /// Plain connections only.
    #[default]
    Off,
    /// Accepts both kinds and dials plain.
    Accept,
    /// Accepts both kinds and dials with TLS. Plain links that this node dialled are replaced.
    Dial,
    /// TLS only. Plain connections are closed.
    Require,
}

impl fmt::Display for TlsMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            TlsMode::Off => "off",
            TlsMode::Accept => "accept",
            TlsMode::Dial => "dial",
            TlsMode::Require => "require",
        })
    }
}

/// The socket that a handshake runs on.
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin {}

impl<S: AsyncRead + AsyncWrite + Unpin> ByteStream for S {}

/// A handshake in progress. A core polls it, so it must compute elsewhere. The engine drops it when it takes too long.
pub type TlsHandshake<'a> = Pin<Box<dyn Future<Output = io::Result<Box<dyn TlsSession>>> + 'a>>;

/// TLS between nodes, for `StartOptions::tls`.
///
/// An error of kind [`io::ErrorKind::InvalidData`], here or from a session, means that one side refused the other.
/// Its text appears in `PeerStatus::refused`.
pub trait PeerTls: Send + Sync {
    /// The current mode. It may change while the node runs.
    fn mode(&self) -> TlsMode;

    /// Answers a handshake whose first bytes were `received` already.
    fn accept<'a>(&'a self, stream: &'a mut dyn ByteStream, received: Vec<u8>) -> TlsHandshake<'a>;

    /// Starts a handshake with `node`.
    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, node: NodeId) -> TlsHandshake<'a>;
}

/// TLS for a client that is no node.
pub trait ClientTls: Send + Sync {
    /// Starts a handshake with the node at `host`, a name or an address.
    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, host: &'a str) -> TlsHandshake<'a>;
}

/// An established TLS connection, as a state machine without I/O.
pub trait TlsSession: Send {
    /// Whether the other side proved that it is `node` of this cluster.
    fn is_node(&self, node: NodeId) -> bool;

    /// Appends the records that carry `plain` to `records`.
    fn encrypt(&mut self, plain: &[u8], records: &mut Vec<u8>) -> io::Result<()>;

    /// Consumes `records`, which may end anywhere, and appends all complete plaintext to `plain`. Call it once without
    /// records after the handshake: data may have arrived with the last message.
    fn decrypt(&mut self, records: &[u8], plain: &mut Vec<u8>) -> io::Result<()>;
}
