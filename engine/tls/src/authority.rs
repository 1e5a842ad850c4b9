//! A certificate authority for clusters that have none. All keys are ECDSA P-256, which every client supports.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};
use rustls::pki_types::ServerName;

use crate::credentials::Timestamp;

const AUTHORITY_LIFETIME: Duration = Duration::from_secs(20 * 365 * 86_400);
/// Certificates are backdated by this many seconds, for machines whose clocks are behind.
const CLOCK_SKEW_S: u64 = 3_600;

/// The signing key of one cluster.
pub struct Authority {
    issuer: Issuer<'static, KeyPair>,
}

/// A new certificate with its private key.
#[non_exhaustive]
pub struct Issued {
    /// The certificate in PEM format.
    pub certificate: String,
    /// The key in PEM format.
    pub key: String,
    /// When the certificate expires.
    pub expires_at: Timestamp,
}

/// Why a certificate could not be issued.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AuthorityError {
    /// The name is not valid in a certificate.
    #[error("{0:?} is neither a DNS name nor an IP address")]
    Name(String),
    /// The lifetime ends after the year 9999.
    #[error("the lifetime is too long")]
    Lifetime,
    /// A key could not be read, generated or used.
    #[error(transparent)]
    Key(#[from] rcgen::Error),
}

impl Authority {
    /// Generates a new authority's key and self-signed certificate, valid for 20 years.
    pub fn generate(cluster: u64) -> Result<Issued, AuthorityError> {
        let (params, key) = (authority_params(cluster)?, KeyPair::generate()?);
        Ok(issued(&params, &params.self_signed(&key)?, &key))
    }

    /// Opens an authority from the key that [`Authority::generate`] created for the same cluster.
    pub fn open(cluster: u64, key: &str) -> Result<Authority, AuthorityError> {
        Ok(Authority { issuer: Issuer::new(authority_params(cluster)?, KeyPair::from_pem(key)?) })
    }

    /// Issues a certificate for the DNS name `name`, usually a [`node_name`](crate::node_name), and for the host names
    /// and IP addresses that clients connect to.
    pub fn issue(&self, name: &str, hosts: &[String], lifetime: Duration) -> Result<Issued, AuthorityError> {
        let is_valid = |host: &str| ServerName::try_from(host.strip_prefix("*.").unwrap_or(host)).is_ok();
        let names = [&[name.to_owned()], hosts].concat();
        if let Some(invalid) = names.iter().find(|name| !is_valid(name)) {
            return Err(AuthorityError::Name(invalid.clone()));
        }
        let mut params = params(name, names, lifetime)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate()?;
        Ok(issued(&params, &params.signed_by(&key, &self.issuer)?, &key))
    }
}

fn authority_params(cluster: u64) -> Result<CertificateParams, AuthorityError> {
    let mut params = params(&format!("logdrive cluster {cluster} CA"), Vec::new(), AUTHORITY_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

fn params(
    subject: &str,
    names: Vec<String>,
    lifetime: Duration,
) -> Result<CertificateParams, AuthorityError> {
    let now = Timestamp::now().0;
    let date = |seconds| Timestamp(seconds).to_date().ok_or(AuthorityError::Lifetime);
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, subject);
    params.not_before = date(now.saturating_sub(CLOCK_SKEW_S))?;
    params.not_after = date(now.saturating_add(lifetime.as_secs()))?;
    Ok(params)
}

fn issued(params: &CertificateParams, certificate: &rcgen::Certificate, key: &KeyPair) -> Issued {
    let expires_at = Timestamp(params.not_after.unix_timestamp().unsigned_abs());
    Issued { certificate: certificate.pem(), key: key.serialize_pem(), expires_at }
}
