//! Password hashes: PBKDF2-HMAC-SHA256, written as PHC strings.

use std::fmt;
use std::num::NonZeroU32;
use std::ops::RangeInclusive;
use std::sync::{LazyLock, OnceLock};

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD as BASE64;
use ring::hmac;
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};

const PREFIX: &str = "$pbkdf2-sha256$i=";
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("it is not zero");
/// The iteration counts accepted from a file. More would block the helper thread for seconds.
const ITERATIONS_ALLOWED: RangeInclusive<u32> = 1_000..=5_000_000;

/// A salted hash. It remembers the password that matched it, so only the first login pays for the hash.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct PasswordHash {
    iterations: NonZeroU32,
    salt: Vec<u8>,
    hash: [u8; 32],
    matched: OnceLock<Fingerprint>,
}

impl PasswordHash {
    /// Hashes a password with a new salt.
    pub fn new(password: &[u8]) -> PasswordHash {
        PasswordHash::with_iterations(password, ITERATIONS)
    }

    #[doc(hidden)]
    pub fn with_iterations(password: &[u8], iterations: NonZeroU32) -> PasswordHash {
        let (salt, mut hash) = (random::<16>().to_vec(), [0; 32]);
        pbkdf2::derive(PBKDF2_HMAC_SHA256, iterations, &salt, password, &mut hash);
        PasswordHash { iterations, salt, hash, matched: OnceLock::new() }
    }

    /// Whether a password matches, if that is known without hashing.
    pub(super) fn recall(&self, password: Fingerprint) -> Option<bool> {
        self.matched.get().map(|matched| *matched == password)
    }

    /// Whether a password matches. Slow: never call it on a core.
    pub(super) fn verify(&self, password: &[u8]) -> bool {
        let fingerprint = Fingerprint::of(password);
        self.recall(fingerprint).unwrap_or_else(|| {
            // HMAC pads its key with zeros. A padded password would match too, and be remembered instead of the real one.
            let matches = password.last() != Some(&0)
                && pbkdf2::verify(PBKDF2_HMAC_SHA256, self.iterations, &self.salt, password, &self.hash)
                    .is_ok();
            matches && *self.matched.get_or_init(|| fingerprint) == fingerprint
        })
    }
}

impl PartialEq for PasswordHash {
    fn eq(&self, other: &PasswordHash) -> bool {
        (self.iterations, &self.salt, self.hash) == (other.iterations, &other.salt, other.hash)
    }
}

impl TryFrom<String> for PasswordHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<PasswordHash, &'static str> {
        let parse = || {
            let mut parts = text.strip_prefix(PREFIX)?.splitn(3, '$');
            let iterations = parts.next()?.parse().ok().filter(|count| ITERATIONS_ALLOWED.contains(count))?;
            Some(PasswordHash {
                iterations: NonZeroU32::new(iterations)?,
                salt: BASE64.decode(parts.next()?).ok().filter(|salt| salt.len() >= 8)?,
                hash: BASE64.decode(parts.next()?).ok()?.try_into().ok()?,
                matched: OnceLock::new(),
            })
        };
        // Do not quote the text: it may be a password.
        parse().ok_or("this is not a password hash; `logdrive account` writes them")
    }
}

impl From<PasswordHash> for String {
    fn from(hash: PasswordHash) -> String {
        format!("{PREFIX}{}${}${}", hash.iterations, BASE64.encode(hash.salt), BASE64.encode(hash.hash))
    }
}

/// A fast hash of a password under a secret of this process. Without the secret, the time of a comparison reveals nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub(super) fn of(password: &[u8]) -> Fingerprint {
        static KEY: LazyLock<hmac::Key> =
            LazyLock::new(|| hmac::Key::new(hmac::HMAC_SHA256, &random::<32>()));
        Fingerprint(hmac::sign(&KEY, password).as_ref().try_into().expect("SHA-256 has 32 bytes"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Fingerprint")
    }
}

/// A random password of 160 bits that is safe in URLs and shells.
pub fn generate_password() -> String {
    hex(&random::<20>())
}

pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("every kernel with io_uring has getrandom");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn python_hashlib_hash_is_verified_and_cached() {
        let text = "$pbkdf2-sha256$i=1000$c2FsdHNhbHQ$hgR9HsqtKupWxpnv8y99TrPDajTT/9PcSTlNafpdLXQ";
        let hash = PasswordHash::try_from(text.to_owned()).unwrap();
        assert!(!hash.verify(b"Secret") && !hash.verify(b"secret\0"));
        assert_eq!(hash.recall(Fingerprint::of(b"secret")), None);
        assert!(hash.verify(b"secret"));
        assert_eq!(
            [&b"secret"[..], b"other"].map(|it| hash.recall(Fingerprint::of(it))),
            [Some(true), Some(false)]
        );
        assert_eq!(String::from(hash), text);
    }
}
