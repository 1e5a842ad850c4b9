//! What a connection may do: whether it is admitted, and whether it has the rights for a command.
//!
//! A connection is *pending* until it completes the required TLS handshake and login. Pending connections are bounded in number,
//! bytes and time.

use std::sync::atomic::Ordering;

use logdrive_port::net::spare::Full;
use logdrive_port::resp::request::Arguments;
use logdrive_port::security::admission::{
    NO_AUTH, PENDING_BYTES_MAX, REQUEST_BYTES_MIN, SENT_TOO_MUCH, Transport,
};
use logdrive_port::security::{DEFAULT_USER, Policy, Right, Rights, User};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::connection::in_progress::Login;
use crate::connection::{Closing, Connection};
use crate::context::{Admission, CoreContext};
use crate::table::{Command, FULL_NAME_IF_DENIED, Id};

const NO_TLS: &str = "NOTLS this node requires TLS: connect with rediss:// or redis-cli --tls";

/// A connection's authentication state.
pub(crate) struct Access {
    pub(crate) transport: Transport,
    /// The account whose password it gave.
    pub(crate) user: Option<User>,
    /// `None` while it is pending.
    pub(crate) rights: Option<Rights>,
    pub(crate) login: Option<Box<Login>>,
    pending_bytes: usize,
    is_refused: bool,
}

impl Access {
    /// Unrestricted, until [`Connection::review_access`] applies a policy.
    pub(crate) fn unrestricted() -> Access {
        Access {
            transport: Transport::Unknown,
            user: None,
            rights: Some(Rights::ALL),
            login: None,
            pending_bytes: 0,
            is_refused: false,
        }
    }

    pub(crate) fn has(&self, right: Right) -> bool {
        self.rights.is_some_and(|rights| rights.has(right))
    }

    pub(crate) fn user(&self) -> &str {
        self.user.as_ref().map_or(DEFAULT_USER, |user| &user.name)
    }

    pub(crate) fn lacks_tls(&self, policy: &Policy) -> bool {
        self.transport.lacks_tls(policy)
    }
}

impl Connection {
    /// Derives the connection's rights again, after its transport, its user or the policy changed.
    pub(crate) fn review_access<B>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let Admission { policy, pending, .. } = &mut context.admission;
        let rights = policy.rights_of(self.access.user.as_ref()).filter(|_| !self.access.lacks_tls(policy));
        if std::mem::replace(&mut self.access.rights, rights) != rights
            && let Some(transaction) = &mut self.transaction
        {
            // Its commands were checked against the former rights.
            transaction.fail();
        }
        if rights.is_some() {
            pending.remove(&self.client);
        } else {
            pending.entry(self.client).or_insert((self.key, now));
        }
    }

    /// Forgets the login. A client that had none gets no new allowance of bytes.
    pub(super) fn log_out<B>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        if self.access.user.take().is_some() {
            self.access.pending_bytes = 0;
        }
        self.info.set_user(DEFAULT_USER);
        self.review_access(context, now);
    }

    /// Whether the command may run. If not, this has sent the error reply.
    pub(crate) fn authorize<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        command: &Command,
        arguments: Arguments<'_>,
    ) -> bool {
        let Some(rights) = self.access.rights else {
            let is_login = matches!(command.id, Id::Auth | Id::Hello)
                && !self.access.lacks_tls(&context.admission.policy);
            let may_run = is_login || matches!(command.id, Id::Quit | Id::Reset);
            if !may_run {
                self.refuse_pending(context);
            }
            return may_run;
        };
        let Some(missing) = command.needed_rights(arguments).iter().find(|right| !rights.has(**right)) else {
            return true;
        };
        context.shared.security.counters.commands_denied.fetch_add(1, Ordering::Relaxed);
        let (user, mut name, right) = (self.access.user(), command.name.to_owned(), missing.name());
        if command.has(FULL_NAME_IF_DENIED) {
            name.push('|');
            name.extend(
                arguments.get(1).escape_ascii().take(32).map(|byte| char::from(byte.to_ascii_lowercase())),
            );
        }
        self.error(context, format!("NOPERM User {user} has no permissions to run the '{name}' command: it needs the {right} right"));
        false
    }

    /// Tells a pending client that it needs TLS or a login.
    pub(crate) fn refuse_pending<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        self.error(context, if self.access.lacks_tls(&context.admission.policy) { NO_TLS } else { NO_AUTH });
    }

    /// Counts a request of a pending connection, or the start of one. Returns false, and closes, if that is too much.
    pub(crate) fn charge_pending<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        bytes: usize,
        is_complete: bool,
    ) -> bool {
        let total = self.access.pending_bytes + bytes.max(REQUEST_BYTES_MIN);
        if is_complete {
            self.access.pending_bytes = total;
        }
        if total > PENDING_BYTES_MAX {
            self.note_refusal(context, now, SENT_TOO_MUCH);
            self.refuse_pending(context);
            self.closing = Closing::AfterReplies;
        }
        total <= PENDING_BYTES_MAX
    }

    /// Tells a client that the node is full, and closes.
    pub(crate) fn turn_away<B: Backend>(&mut self, context: &mut CoreContext<B>, full: Full) {
        context.counters().connections_rejected.add(1);
        if self.access.transport != Transport::Handshaking {
            self.error(context, full.to_string());
        }
        self.closing = Closing::AfterReplies;
    }

    /// Counts and logs that this connection is refused, once.
    pub(crate) fn note_refusal<B>(&mut self, context: &CoreContext<B>, now: Moment, reason: &str) {
        if !std::mem::replace(&mut self.access.is_refused, true) {
            context.shared.security.on_refused(now, &self.info.address(), reason);
        }
    }
}

#[cfg(test)]
mod tests;
