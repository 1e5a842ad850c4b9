//! State shared by the handshakes of all cores: identity, TLS and the limit on concurrent handshakes.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use logdrive_shard::NodeId;

use super::handshake_io::{HandshakeFailed, decode_greeting, read_body, receive_greeting, refuse};
use super::node_identity::NodeIdentity;
use crate::runtime::net::connection::Connection;
use crate::runtime::net::throttle::LogThrottle;
use crate::runtime::net::tls::{PeerTls, TLS_FIRST_BYTE, TlsMode};
use crate::wire::gossip::Greeting;
use crate::wire::handshake::{HELLO_BYTES_MAX, Reject};

/// Secures new connections and checks who is at the other end. All cores of a node share it.
pub(crate) struct Authenticator {
    pub(crate) identity: NodeIdentity,
    handshakes: AtomicU32,
    tls: Option<Arc<dyn PeerTls>>,
    pub(crate) log: LogThrottles,
}

/// One throttle for each log line, so that a flood of one cannot hide the others.
#[derive(Default)]
pub(crate) struct LogThrottles {
    pub(crate) accept_failed: LogThrottle,
    pub(crate) over_limit: LogThrottle,
    pub(crate) closed: LogThrottle,
    pub(crate) refused: LogThrottle,
}

impl Authenticator {
    pub(crate) fn new(identity: NodeIdentity, tls: Option<Arc<dyn PeerTls>>) -> Authenticator {
        Authenticator { identity, handshakes: AtomicU32::new(0), tls, log: LogThrottles::default() }
    }

    /// The node's TLS, if it has reached `mode`.
    pub(crate) fn tls_from(&self, mode: TlsMode) -> Option<&dyn PeerTls> {
        self.tls.as_deref().filter(|tls| tls.mode() >= mode)
    }

    /// Runs the TLS handshake on a dialled connection, if the mode asks for it.
    pub(crate) async fn secure_dialled(&self, connection: &mut Connection, node: NodeId) -> io::Result<()> {
        match self.tls_from(TlsMode::Dial) {
            Some(tls) => connection.dial_tls(tls, node).await,
            None => Ok(()),
        }
    }

    /// Reads the greeting of an accepted connection, after a TLS handshake if the first byte announces one.
    pub(crate) async fn receive_first(
        &self,
        connection: &mut Connection,
        header: Vec<u8>,
    ) -> Result<Greeting, HandshakeFailed> {
        if header[0] != TLS_FIRST_BYTE {
            return decode_greeting(&read_body(connection, header, HELLO_BYTES_MAX).await?);
        }
        let Some(tls) = self.tls_from(TlsMode::Accept) else {
            return Err(refuse(connection, Reject::TlsOff).await);
        };
        connection.accept_tls(tls, header).await?;
        receive_greeting(connection).await
    }

    /// Checks that a connection may speak for `node`. Nothing that it says is believed before this.
    pub(crate) fn authenticate(&self, connection: &Connection, node: NodeId) -> Result<(), Reject> {
        if connection.is_plain() && self.tls_from(TlsMode::Require).is_some() {
            return Err(Reject::TlsRequired);
        }
        if connection.may_be(node) { Ok(()) } else { Err(Reject::WrongCertificate { node }) }
    }
}

/// Counts one accepted connection against the limit on concurrent handshakes.
pub(crate) struct Permit {
    pub(crate) authenticator: Arc<Authenticator>,
}

impl Permit {
    pub(crate) fn take(authenticator: &Arc<Authenticator>, max: u32) -> Option<Permit> {
        if authenticator.handshakes.fetch_add(1, Ordering::AcqRel) >= max {
            authenticator.handshakes.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        Some(Permit { authenticator: authenticator.clone() })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.authenticator.handshakes.fetch_sub(1, Ordering::AcqRel);
    }
}
