//! TLS to a server.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};

/// Trusts the authorities in this PEM text.
pub(super) fn config(authorities: &str) -> Result<Arc<ClientConfig>> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(authorities.as_bytes()).flatten());
    ensure!(!roots.is_empty(), "it holds no certificate in PEM format");
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but the nodes use it too")]
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    Ok(Arc::new(
        builder.with_safe_default_protocol_versions()?.with_root_certificates(roots).with_no_client_auth(),
    ))
}

pub(super) fn session(config: &Arc<ClientConfig>, host: &str) -> Result<ClientConnection> {
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    Ok(ClientConnection::new(
        Arc::clone(config),
        name.with_context(|| format!("{host} is no name for TLS"))?,
    )?)
}
