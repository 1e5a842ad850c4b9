//! The TLS state of one node.

use std::io;
use std::sync::{Arc, PoisonError, RwLock};

use logdrive_net::tls::{ByteStream, PeerTls, TlsHandshake, TlsMode, TlsSession};
use logdrive_shard::NodeId;
use rustls::{ClientConnection, ServerConnection};

use crate::credentials::{Credentials, node_name, server_name};
use crate::pool::{Overloaded, Pool};
use crate::session::{Session, refusal, tls_error};

/// The maximum number of queued peer handshake steps. Dials beyond that are retried.
const PEER_JOBS_MAX: usize = 1_024;

/// The mode and the credentials of a node. Both can be replaced while it runs; established TLS connections stay.
#[derive(Debug)]
pub struct NodeTls {
    current: RwLock<Option<(TlsMode, Arc<Credentials>)>>,
    /// Peers have their own helper, so they never queue behind clients.
    pool: Pool,
}

impl NodeTls {
    /// Starts the helper thread. TLS is off until [`NodeTls::set`].
    pub fn new() -> io::Result<NodeTls> {
        Ok(NodeTls { current: RwLock::new(None), pool: Pool::new("tls-peers", 1, PEER_JOBS_MAX)? })
    }

    /// Uses this mode and these credentials from now on.
    pub fn set(&self, mode: TlsMode, credentials: Credentials) {
        let current = (mode != TlsMode::Off).then(|| (mode, Arc::new(credentials)));
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = current;
    }

    /// Returns to [`TlsMode::Off`].
    pub fn turn_off(&self) {
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    /// The credentials in use, unless TLS is off.
    pub fn credentials(&self) -> Option<Arc<Credentials>> {
        self.current().map(|(_, credentials)| credentials)
    }

    /// Answers the handshake of a client, which needs no certificate, on the threads of `pool`. The caller bounds the time.
    pub async fn accept_client(
        &self,
        pool: &Pool,
        stream: &mut dyn ByteStream,
        received: Vec<u8>,
    ) -> io::Result<Session> {
        let connection = ServerConnection::new(self.enabled()?.for_clients.clone()).map_err(tls_error)?;
        Session::establish(connection.into(), pool, stream, received).await
    }

    fn current(&self) -> Option<(TlsMode, Arc<Credentials>)> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn enabled(&self) -> io::Result<Arc<Credentials>> {
        self.credentials().ok_or_else(|| refusal("it is off on this node"))
    }
}

impl PeerTls for NodeTls {
    fn mode(&self) -> TlsMode {
        self.current().map_or(TlsMode::Off, |(mode, _)| mode)
    }

    fn accept<'a>(&'a self, stream: &'a mut dyn ByteStream, received: Vec<u8>) -> TlsHandshake<'a> {
        Box::pin(async move {
            let credentials = self.enabled()?;
            let connection = ServerConnection::new(credentials.for_peers.clone()).map_err(tls_error)?;
            let mut session = Session::establish(connection.into(), &self.pool, stream, received).await?;
            session.identify_node(credentials.cluster)?;
            Ok(Box::new(session) as Box<dyn TlsSession>)
        })
    }

    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, node: NodeId) -> TlsHandshake<'a> {
        Box::pin(async move {
            let credentials = self.enabled()?;
            let (config, name) =
                (credentials.for_dials.clone(), server_name(node_name(credentials.cluster, node)));
            // This generates the key share.
            let connection =
                self.pool.run(move || ClientConnection::new(config, name)).await?.map_err(tls_error)?;
            let mut session = Session::establish(connection.into(), &self.pool, stream, Vec::new()).await?;
            session.identify_node(credentials.cluster)?;
            Ok(Box::new(session) as Box<dyn TlsSession>)
        })
    }
}

impl From<Overloaded> for io::Error {
    fn from(error: Overloaded) -> io::Error {
        io::Error::new(io::ErrorKind::ResourceBusy, error)
    }
}
