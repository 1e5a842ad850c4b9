//! The TLS of a client that is no node.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use logdrive_net::tls::{ByteStream, ClientTls, TlsHandshake, TlsSession};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection};

use crate::credentials::{provider, roots};
use crate::pool::Pool;
use crate::session::{Session, refusal, tls_error};

/// The maximum number of queued handshake steps. A client has at most one for each connection.
const JOBS_MAX: usize = 1_024;

/// Verifies that a node's certificate comes from a trusted authority, and names the host that was dialled.
#[derive(Debug)]
pub struct TrustedNodes {
    config: Mutex<Arc<ClientConfig>>,
    pool: Pool,
}

impl TrustedNodes {
    /// Trusts the authorities in `ca`, which is PEM. Starts a helper thread.
    pub fn new(ca: &[u8]) -> io::Result<TrustedNodes> {
        Ok(TrustedNodes { config: config(ca)?.into(), pool: Pool::new("tls-client", 1, JOBS_MAX)? })
    }

    /// Replaces the authorities, for later handshakes.
    pub fn set(&self, ca: &[u8]) -> io::Result<()> {
        *self.config.lock().unwrap_or_else(PoisonError::into_inner) = config(ca)?;
        Ok(())
    }
}

fn config(ca: &[u8]) -> io::Result<Arc<ClientConfig>> {
    let config = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(tls_error)?
        .with_root_certificates(roots(ca).map_err(refusal)?)
        .with_no_client_auth();
    Ok(Arc::new(config))
}

impl ClientTls for TrustedNodes {
    fn dial<'a>(&'a self, stream: &'a mut dyn ByteStream, host: &'a str) -> TlsHandshake<'a> {
        Box::pin(async move {
            let name = ServerName::try_from(host.to_owned()).map_err(refusal)?;
            let config = self.config.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let connection = ClientConnection::new(config, name).map_err(tls_error)?;
            let session = Session::establish(connection.into(), &self.pool, stream, Vec::new()).await?;
            Ok(Box::new(session) as Box<dyn TlsSession>)
        })
    }
}
