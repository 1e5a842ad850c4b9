//! The TLS of a client that is no node.

use std::io;
use std::sync::Arc;

use logdrive_net::tls::{ByteStream, ClientTls, TlsHandshake, TlsSession};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::credentials::{provider, roots};
use crate::pool::Pool;
use crate::session::{Session, refusal, tls_error};

/// The maximum number of queued handshake steps. A client has at most one for each node.
const JOBS_MAX: usize = 1_024;

/// Verifies that a node's certificate comes from a trusted authority, and names the host that was dialled.
#[derive(Debug)]
pub struct TrustedNodes {
    config: Arc<ClientConfig>,
    pool: Pool,
}

impl TrustedNodes {
    /// Trusts the authorities in `ca`, which is PEM. Starts a helper thread.
    pub fn new(ca: &[u8]) -> io::Result<TrustedNodes> {
        let config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .with_root_certificates(roots(ca).map_err(refusal)?)
            .with_no_client_auth();
        Ok(TrustedNodes { config: Arc::new(config), pool: Pool::new("tls-client", 1, JOBS_MAX)? })
    }
}

impl ClientTls for TrustedNodes {
    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, host: &'a str) -> TlsHandshake<'a> {
        Box::pin(async move {
            let name = ServerName::try_from(host.to_owned()).map_err(refusal)?;
            let connection = ClientConnection::new(self.config.clone(), name).map_err(tls_error)?;
            let session = Session::establish(connection.into(), &self.pool, stream, Vec::new()).await?;
            Ok(Box::new(session) as Box<dyn TlsSession>)
        })
    }
}
