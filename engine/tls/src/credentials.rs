//! A node's certificate, its key and the authorities that it trusts.

use std::fmt;
use std::sync::Arc;

use logdrive_shard::NodeId;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    CertificateError, CipherSuite, ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion,
};
use time::OffsetDateTime;
use webpki::EndEntityCert;

/// The DNS name that the certificate of a node carries, such as `node-3.7.logdrive`.
pub fn node_name(cluster: u64, node: NodeId) -> String {
    format!("node-{node}.{cluster}.logdrive")
}

/// Seconds since 1970, displayed as a date and time in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The time that certificates are checked against.
    pub fn now() -> Timestamp {
        Timestamp(UnixTime::now().as_secs())
    }

    pub(crate) fn to_date(self) -> Option<OffsetDateTime> {
        OffsetDateTime::from_unix_timestamp(self.0.try_into().ok()?).ok()
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.to_date() {
            Some(at) => write!(f, "{} {:02}:{:02}:{:02} UTC", at.date(), at.hour(), at.minute(), at.second()),
            None => write!(f, "{} s after 1970", self.0),
        }
    }
}

/// One of the three inputs of [`Credentials::new`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The trusted authorities.
    Ca,
    /// The node's certificate chain.
    Certificate,
    /// The node's private key.
    Key,
}

/// Why other nodes would not accept these credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// The input is empty, truncated or not a certificate.
    #[error("expected X.509 certificates in PEM format, each starting with -----BEGIN CERTIFICATE-----")]
    NoCertificate(Part),
    /// The key cannot be read.
    #[error("expected an unencrypted ECDSA, Ed25519 or RSA private key in PEM format")]
    NoKey,
    /// The key belongs to another certificate.
    #[error("the key does not belong to the certificate")]
    KeyMismatch,
    /// The certificate is not this node's.
    #[error("the certificate lacks the DNS name {0}: each node needs its own, and wildcards do not count")]
    MissingName(String),
    /// The certificate fails verification.
    #[error("the certificate {}", describe(.0))]
    Unverified(#[from] rustls::Error),
}

impl CredentialsError {
    /// The input to correct.
    pub fn part(&self) -> Part {
        match self {
            CredentialsError::NoCertificate(part) => *part,
            CredentialsError::NoKey | CredentialsError::KeyMismatch => Part::Key,
            CredentialsError::MissingName(_) | CredentialsError::Unverified(_) => Part::Certificate,
        }
    }
}

fn describe(error: &rustls::Error) -> String {
    match error {
        rustls::Error::InvalidCertificate(error) => explain(error),
        error => format!("cannot be used: {error}"),
    }
}

/// Completes a sentence that starts with "the certificate".
pub(crate) fn explain(error: &CertificateError) -> String {
    match error {
        CertificateError::ExpiredContext { not_after, .. } => {
            format!("expired on {}: renew it", Timestamp(not_after.as_secs()))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            format!("is not valid before {}: check the clocks", Timestamp(not_before.as_secs()))
        }
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "is not signed by a trusted authority: add its authority to the CA file".to_owned()
        }
        CertificateError::NotValidForNameContext { expected, .. } => {
            format!("lacks the name {}: check the address of that node", expected.to_str())
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "must allow both serverAuth and clientAuth in its extended key usage".to_owned()
        }
        error => format!("is invalid: {error}"),
    }
}

/// The credentials that a node presents to peers and clients.
#[derive(Clone, Debug)]
pub struct Credentials {
    pub(crate) cluster: u64,
    pub(crate) for_clients: Arc<ServerConfig>,
    pub(crate) for_peers: Arc<ServerConfig>,
    pub(crate) for_dials: Arc<ClientConfig>,
    expires_at: Timestamp,
}

impl Credentials {
    /// Reads PEM and verifies the certificate as a peer would. `ca` may hold several authorities. `certificate` starts
    /// with the node's own, followed by any intermediates.
    pub fn new(
        cluster: u64,
        node: NodeId,
        ca: &[u8],
        certificate: &[u8],
        key: &[u8],
    ) -> Result<Credentials, CredentialsError> {
        let (provider, roots) = (provider(), Arc::new(roots(ca)?));
        let chain = certificates(certificate, Part::Certificate)?;
        let expiries: Option<Vec<_>> = chain.iter().map(|certificate| not_after(certificate)).collect();
        let expires_at =
            expiries.into_iter().flatten().min().ok_or(CredentialsError::NoCertificate(Part::Certificate))?;
        let name = node_name(cluster, node);
        if !nodes_named(&chain[0], cluster).contains(&node) {
            return Err(CredentialsError::MissingName(name));
        }
        let no_roots = |_| CredentialsError::NoCertificate(Part::Ca);
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(no_roots)?;
        let callers = WebPkiClientVerifier::builder_with_provider(roots, provider.clone())
            .clear_root_hint_subjects()
            .build()
            .map_err(no_roots)?;
        servers.verify_server_cert(&chain[0], &chain[1..], &server_name(name), &[], UnixTime::now())?;
        callers.verify_client_cert(&chain[0], &chain[1..], UnixTime::now())?;

        let key = PrivateKeyDer::from_pem_slice(without_bom(key)).map_err(|_| CredentialsError::NoKey)?;
        let own = CertifiedKey::from_der(chain, key, &provider).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => CredentialsError::KeyMismatch,
            _ => CredentialsError::NoKey,
        })?;
        let own = Arc::new(SingleCertAndKey::from(own));
        let mut for_dials = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_webpki_verifier(servers)
            .with_client_cert_resolver(own.clone());
        for_dials.resumption = Resumption::disabled();
        Ok(Credentials {
            cluster,
            for_clients: server_config(
                rustls::ALL_VERSIONS,
                WebPkiClientVerifier::no_client_auth(),
                own.clone(),
            )?,
            for_peers: server_config(&[&TLS13], callers, own)?,
            for_dials: Arc::new(for_dials),
            expires_at,
        })
    }

    /// When the first certificate of the chain expires.
    pub fn expires_at(&self) -> Timestamp {
        self.expires_at
    }
}

/// Checks that `ca` holds at least one authority in PEM format.
pub fn check_authorities(ca: &[u8]) -> Result<(), CredentialsError> {
    roots(ca).map(drop)
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    #[allow(
        deprecated,
        reason = "ring has no post-quantum key exchange, but it builds quickly with only a C compiler"
    )]
    let mut provider = ring::default_provider();
    // The fastest suite on server CPUs goes first.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

fn server_config(
    versions: &[&'static SupportedProtocolVersion],
    verifier: Arc<dyn ClientCertVerifier>,
    own: Arc<SingleCertAndKey>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(versions)?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(own);
    config.ignore_client_order = true;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

pub(crate) fn roots(ca: &[u8]) -> Result<RootCertStore, CredentialsError> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca, Part::Ca)? {
        roots.add(certificate).map_err(|_| CredentialsError::NoCertificate(Part::Ca))?;
    }
    Ok(roots)
}

/// Parses one or more certificates.
fn certificates(pem: &[u8], part: Part) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(without_bom(pem)).collect();
    all.ok().filter(|all| !all.is_empty()).ok_or(CredentialsError::NoCertificate(part))
}

fn without_bom(text: &[u8]) -> &[u8] {
    text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(text)
}

pub(crate) fn server_name(node_name: String) -> ServerName<'static> {
    node_name.try_into().expect("the name of a node is a valid DNS name")
}

/// The nodes of `cluster` that a certificate names exactly.
pub(crate) fn nodes_named(certificate: &CertificateDer<'_>, cluster: u64) -> Vec<NodeId> {
    let Ok(certificate) = EndEntityCert::try_from(certificate) else { return Vec::new() };
    let node_of = |name: &str| {
        let node = NodeId(name.split(['-', '.']).nth(1)?.parse().ok()?);
        name.eq_ignore_ascii_case(&node_name(cluster, node)).then_some(node)
    };
    certificate.valid_dns_names().filter_map(node_of).collect()
}

/// `tbsCertificate.validity.notAfter` of a version 3 certificate (RFC 5280, section 4.1), which webpki does not expose.
fn not_after(certificate: &[u8]) -> Option<Timestamp> {
    let field = |sequence: &[u8], index: usize| {
        let fields =
            yasna::parse_der(sequence, |reader| reader.collect_sequence_of(|field| field.read_der()));
        fields.ok()?.into_iter().nth(index)
    };
    let time = field(&field(&field(certificate, 0)?, 4)?, 1)?;
    let at = yasna::parse_der(&time, |reader| Ok(*reader.read_utctime()?.datetime()))
        .or_else(|_| yasna::parse_der(&time, |reader| Ok(*reader.read_generalized_time()?.datetime())));
    Some(Timestamp(at.ok()?.unix_timestamp().try_into().unwrap_or(0)))
}
