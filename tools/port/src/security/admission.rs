//! The rules and words with which every listener for clients admits a connection.
//!
//! A connection is *pending* until it completes the required TLS handshake and login. Pending connections are bounded in number,
//! bytes and time.

use logdrive::runtime::TlsMode;
use logdrive_shard::Moment;

use super::Policy;

/// Request bytes that a pending connection may send in all.
pub const PENDING_BYTES_MAX: usize = 16 << 10;
/// A request counts as at least this many bytes, which bounds the replies too.
pub const REQUEST_BYTES_MIN: usize = 128;
/// Pending connections closed at once. Thousands that time out together must not hold up the core.
pub const EXPIRIES_PER_TICK: usize = 128;

// Clients recognise these replies by their text.
pub const NO_AUTH: &str = "NOAUTH Authentication required.";
pub const WRONG_PASSWORD: &str = "WRONGPASS invalid username-password pair or user is disabled.";
pub const NO_ACCOUNTS: &str = "WRONGPASS this node has no accounts";
pub const THROTTLED: &str = "ERR too many login attempts for this account from your address, try again later";

// Why a client was refused, for the log.
pub const SENT_TOO_MUCH: &str = "it sent too much before logging in";
pub const TLS_IS_OFF: &str = "it uses TLS, which is off on this node";
pub const LACKS_TLS: &str = "it does not use TLS, which this node requires";
pub const DISPLACED: &str = "it had not logged in when the node ran out of connections";
pub const REVOKED: &str = "the new security settings no longer admit it";

/// Plain or TLS, as detected from a connection's first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Unknown,
    Plain,
    Handshaking,
    Tls,
}

impl Transport {
    pub fn lacks_tls(self, policy: &Policy) -> bool {
        match self {
            Transport::Tls => false,
            Transport::Handshaking => true,
            Transport::Unknown | Transport::Plain => policy.tls == TlsMode::Require,
        }
    }
}

/// Why the oldest of a core's `pending` connections must close, if it must. Refusing the newest instead would let idle sockets lock
/// everybody out.
pub fn expiry(policy: &Policy, pending: usize, since: Moment, now: Moment) -> Option<&'static str> {
    if pending > policy.pending_connections_max as usize {
        return Some("too many connections have not logged in (security.pending_connections_max)");
    }
    (now >= since.after(policy.login_timeout))
        .then_some("no handshake or login in time (security.login_timeout_ms)")
}
