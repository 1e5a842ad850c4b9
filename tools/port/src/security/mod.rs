//! A node's requirements for connections: TLS and a login. All cores share one [`Security`], which can change at run time.
//!
//! - `accounts`, `password`: the accounts file and its hashes.
//! - `admission`: what all listeners for clients have in common.
//! - `login`: the check of one attempt, and the delays after failures.
//!
//! Accounts are deliberately not replicated: an operator must be able to log in to a cluster that has no quorum.

mod accounts;
pub mod admission;
mod login;
mod password;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;
use std::{fmt, io};

use logdrive::runtime::{ByteStream, LogThrottle, TlsMode};
use logdrive_shard::Moment;
use logdrive_tls::{NodeTls, Pool, Session};
use serde::{Deserialize, Serialize};

pub use accounts::{Account, Accounts, AccountsError, DEFAULT_USER, Right, Rights};
use login::Logins;
pub use login::{Attempt, Outcome, Verdict};
pub use password::{PasswordHash, generate_password};

/// Operators name it in `RUST_LOG` and in their searches.
const LOG_TARGET: &str = "logdrive_server::security";

/// Threads for the handshakes of clients: one for every two cores, up to this many.
const HANDSHAKE_THREADS_MAX: usize = 4;
/// Handshake steps, and password checks, that may wait for a helper thread.
const JOBS_MAX: usize = 16_384;

/// The identity that a client logged in with. Replacing all of an account's passwords at once invalidates it.
#[derive(Debug)]
pub struct User {
    #[doc(hidden)]
    pub name: String,
    generation: Option<u64>,
}

/// The rules for clients. The default lets everybody do everything.
#[derive(Clone, Debug)]
pub struct Policy {
    /// Whether clients may or must use TLS.
    pub tls: TlsMode,
    /// The maximum number of connections per core that have not finished their handshake and login. Beyond it, the oldest is
    /// closed.
    pub pending_connections_max: u32,
    /// How long a connection may take for both.
    pub login_timeout: Duration,
    /// Whether the node listens beyond loopback. Informational.
    pub is_on_network: bool,
    /// Why the files on disk could not be loaded. Informational.
    pub reload_error: Option<String>,
    logins: Option<Arc<Logins>>,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            tls: TlsMode::Off,
            pending_connections_max: 8_192,
            login_timeout: Duration::from_secs(60),
            is_on_network: false,
            reload_error: None,
            logins: None,
        }
    }
}

impl Policy {
    /// Replaces the accounts.
    pub fn set_accounts(&mut self, accounts: Accounts) {
        self.logins = Some(Arc::new(Logins::new(accounts, self.logins.as_deref())));
    }

    /// The accounts, if there are any.
    pub fn accounts(&self) -> Option<&Accounts> {
        self.logins.as_ref().map(|logins| &logins.accounts)
    }

    /// Whether clients can do nothing before they log in.
    pub fn requires_login(&self) -> bool {
        self.rights_of(None).is_none()
    }

    /// Whether other machines can get in without TLS or without a password.
    pub fn is_exposed(&self) -> bool {
        self.is_on_network && !(self.tls == TlsMode::Require && self.requires_login())
    }

    #[doc(hidden)]
    pub fn user(&self, name: String) -> User {
        User { generation: self.logins.as_ref().and_then(|logins| logins.generation(&name)), name }
    }

    /// The rights of a client that logged in as `user`, or did not log in. `None` if it is not admitted at all.
    #[doc(hidden)]
    pub fn rights_of(&self, user: Option<&User>) -> Option<Rights> {
        let Some(logins) = &self.logins else { return Some(Rights::ALL) };
        let account = logins.accounts.by_name.get(user.map_or(DEFAULT_USER, |user| &user.name))?;
        user.map_or(account.no_password, |user| user.generation == logins.generation(&user.name))
            .then_some(account.rights)
    }
}

/// The security state of a node, as `LOGDRIVE STATUS` and `INFO security` show it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Report {
    /// `off`, `accept`, `dial` or `require`.
    pub tls: String,
    /// In seconds since 1970.
    pub certificate_expires_at: Option<u64>,
    /// The number of accounts.
    pub accounts: u64,
    /// See [`Accounts::digest`].
    pub accounts_digest: Option<String>,
    /// See [`Policy::requires_login`].
    pub login_required: bool,
    /// See [`Policy::is_exposed`].
    pub exposed: bool,
    /// See [`Policy::reload_error`].
    pub reload_error: Option<String>,
    /// Logins that were wrong or throttled.
    pub logins_failed: u64,
    /// Commands answered with `NOPERM`.
    pub commands_denied: u64,
    /// Clients refused for lack of TLS, a handshake or a login.
    pub connections_refused: u64,
    /// Completed handshakes of clients.
    pub tls_handshakes: u64,
    /// Failed handshakes of clients.
    pub tls_handshakes_failed: u64,
    /// Clients that are connected without TLS now.
    pub plain_clients: u64,
    /// Links to other nodes that are up without TLS now.
    pub plain_peer_links: u64,
}

impl Report {
    /// The lines of `INFO security`.
    #[doc(hidden)]
    pub fn fields(self) -> Vec<(&'static str, String)> {
        vec![
            ("tls", self.tls),
            ("certificate_expires_at", self.certificate_expires_at.unwrap_or(0).to_string()),
            ("accounts", self.accounts.to_string()),
            ("accounts_digest", self.accounts_digest.unwrap_or_default()),
            ("login_required", u8::from(self.login_required).to_string()),
            ("exposed", u8::from(self.exposed).to_string()),
            ("reload_error", self.reload_error.unwrap_or_default().replace(char::is_control, " ")),
            ("logins_failed", self.logins_failed.to_string()),
            ("commands_denied", self.commands_denied.to_string()),
            ("connections_refused", self.connections_refused.to_string()),
            ("tls_handshakes", self.tls_handshakes.to_string()),
            ("tls_handshakes_failed", self.tls_handshakes_failed.to_string()),
            ("plain_clients", self.plain_clients.to_string()),
            ("plain_peer_links", self.plain_peer_links.to_string()),
        ]
    }
}

/// A node's policy, helper threads and counters. The default has no threads, so it supports neither TLS nor logins.
#[derive(Debug, Default)]
pub struct Security {
    policy: RwLock<Arc<Policy>>,
    /// Rises with each new policy.
    epoch: AtomicU64,
    helpers: Option<Helpers>,
    #[doc(hidden)]
    pub counters: Counters,
    login_log: LogThrottle,
    refusal_log: LogThrottle,
    accept_log: LogThrottle,
}

#[derive(Debug)]
struct Helpers {
    tls: Arc<NodeTls>,
    handshakes: Pool,
    /// One thread: attempts are decided in order, and guessing cannot take more than one CPU.
    passwords: Pool,
}

#[derive(Debug, Default)]
pub struct Counters {
    logins_failed: AtomicU64,
    connections_refused: AtomicU64,
    tls_handshakes: AtomicU64,
    tls_handshakes_failed: AtomicU64,
    #[doc(hidden)]
    pub commands_denied: AtomicU64,
    #[doc(hidden)]
    pub plain_clients: AtomicU64,
    #[doc(hidden)]
    pub plain_peer_links: AtomicU64,
}

impl Security {
    /// Starts the helper threads of a node with `cores` cores. Clients are shown the certificate of `tls`.
    pub fn new(tls: Arc<NodeTls>, cores: u16) -> io::Result<Security> {
        let threads = usize::from(cores / 2).clamp(1, HANDSHAKE_THREADS_MAX);
        let handshakes = Pool::new("tls-clients", threads, JOBS_MAX)?;
        let passwords = Pool::new("passwords", 1, JOBS_MAX)?;
        Ok(Security { helpers: Some(Helpers { tls, handshakes, passwords }), ..Security::default() })
    }

    /// The policy in force.
    pub fn policy(&self) -> Arc<Policy> {
        self.policy.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the policy, for connected clients too.
    pub fn set_policy(&self, policy: Policy) {
        *self.policy.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(policy);
        self.epoch.fetch_add(1, Ordering::Release);
    }

    /// The current state.
    pub fn report(&self) -> Report {
        let (policy, counters) = (self.policy(), &self.counters);
        let credentials = self.helpers.as_ref().and_then(|helpers| helpers.tls.credentials());
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Report {
            tls: policy.tls.to_string(),
            certificate_expires_at: credentials.map(|credentials| credentials.expires_at().0),
            accounts: policy.accounts().map_or(0, |accounts| accounts.by_name.len() as u64),
            accounts_digest: policy.logins.as_ref().map(|logins| logins.digest.clone()),
            login_required: policy.requires_login(),
            exposed: policy.is_exposed(),
            reload_error: policy.reload_error.clone(),
            logins_failed: read(&counters.logins_failed),
            commands_denied: read(&counters.commands_denied),
            connections_refused: read(&counters.connections_refused),
            tls_handshakes: read(&counters.tls_handshakes),
            tls_handshakes_failed: read(&counters.tls_handshakes_failed),
            plain_clients: read(&counters.plain_clients),
            plain_peer_links: read(&counters.plain_peer_links),
        }
    }

    #[doc(hidden)]
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.epoch.load(Ordering::Acquire)
    }

    /// Answers a client's TLS handshake, which began with `received`.
    #[doc(hidden)]
    pub async fn accept(&self, stream: &mut dyn ByteStream, received: Vec<u8>) -> io::Result<Session> {
        let helpers = self.helpers.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let session = helpers.tls.accept_client(&helpers.handshakes, stream, received).await;
        let Counters { tls_handshakes, tls_handshakes_failed, .. } = &self.counters;
        let counter = if session.is_ok() { tls_handshakes } else { tls_handshakes_failed };
        counter.fetch_add(1, Ordering::Relaxed);
        session
    }

    /// Checks a password, and counts and logs a failure.
    #[doc(hidden)]
    pub async fn log_in(&self, now: Moment, attempt: Attempt) -> Outcome {
        let policy = self.policy();
        let (Some(logins), Some(helpers)) = (&policy.logins, &self.helpers) else {
            return (Verdict::Wrong, now);
        };
        // An unknown name is not logged: it may be a password in the wrong place.
        let user = logins.accounts.by_name.get_key_value(&attempt.user).map_or("(unknown)", |(name, _)| name);
        let from = attempt.from.map(tracing::field::display);
        let (verdict, at) = logins.check(&helpers.passwords, now, attempt).await;
        if verdict != Verdict::Accepted {
            self.counters.logins_failed.fetch_add(1, Ordering::Relaxed);
            if let Some(suppressed) = self.login_log.admit(now) {
                tracing::warn!(target: LOG_TARGET, from, user, suppressed, "a login failed");
            }
        }
        (verdict, at)
    }

    /// Logs that a listener has failed, unless that happens too often.
    #[doc(hidden)]
    pub fn on_accept_failed(&self, now: Moment, error: &io::Error) {
        if self.accept_log.admit(now).is_some() {
            tracing::warn!(target: LOG_TARGET, %error, "a client connection could not be accepted");
        }
    }

    /// Counts and logs a refused client.
    #[doc(hidden)]
    pub fn on_refused(&self, now: Moment, from: &str, reason: impl fmt::Display) {
        self.counters.connections_refused.fetch_add(1, Ordering::Relaxed);
        if let Some(suppressed) = self.refusal_log.admit(now) {
            tracing::warn!(target: LOG_TARGET, %from, %reason, suppressed, "a client was refused");
        }
    }
}
