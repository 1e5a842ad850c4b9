//! Applies the security policy to the connections of one core.

use std::sync::atomic::Ordering;

use logdrive::runtime::TlsMode;
use logdrive_shard::Moment;

use super::Desk;
use crate::redis::access::Transport;
use crate::redis::backend::Backend;
use crate::redis::ring::Seq;
use crate::redis::session::Closing;
use crate::security::{Attempt, Verdict};

/// Pending connections closed at once. Thousands that time out together must not hold up the core.
const EXPIRIES_PER_TICK: usize = 128;

impl<B: Backend> Desk<B> {
    /// A connection has sent its first byte, or completed its handshake. Returns false if it wants TLS and that is off.
    pub(crate) fn on_transport(&mut self, now: Moment, key: u32, transport: Transport) -> bool {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return false };
        let (session, hub) = (&mut connection.session, &mut self.hub);
        let mode = hub.admission.policy.tls;
        if transport == Transport::Handshaking && mode == TlsMode::Off {
            session.note_refusal(hub, now, "it uses TLS, which is off on this node");
            session.error(hub, "ERR TLS is off on this node");
            session.closing = Closing::AfterReplies;
            self.touch(key);
            return false;
        }
        if transport == Transport::Plain {
            hub.shared.security.counters.plain_clients.fetch_add(1, Ordering::Relaxed);
            if mode == TlsMode::Require {
                // It stays pending: libraries ignore errors in their first commands, and would only report a lost connection.
                session.note_refusal(hub, now, "it does not use TLS, which this node requires");
            }
        }
        session.access.transport = transport;
        session.review_access(hub, now);
        self.expire_pending(now);
        true
    }

    /// Passwords to be checked. The verdicts go to [`Desk::on_login`].
    pub(crate) fn take_logins_wanted(&mut self) -> Vec<(u32, Seq, Attempt)> {
        std::mem::take(&mut self.hub.admission.logins_wanted)
    }

    pub(crate) fn on_login(&mut self, now: Moment, key: u32, seq: Seq, verdict: Verdict) {
        self.follow_policy(now);
        let connection = self.connections[key as usize].as_deref_mut();
        let connection = connection.expect("a connection stays until it has its verdict");
        connection.session.on_login(&mut self.hub, now, seq, verdict);
        self.after_answer(key);
    }

    /// Closes a pending connection.
    pub(crate) fn turn_away(&mut self, now: Moment, key: u32, reason: &str) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        connection.session.note_refusal(&self.hub, now, reason);
        connection.session.closing = Closing::Now;
        self.flush_later(key);
    }

    /// Closes the oldest pending connection, if there is one, so that a new one can take its place.
    pub(crate) fn make_room(&mut self, now: Moment) -> bool {
        let Some((_, (key, _))) = self.hub.admission.pending.pop_first() else { return false };
        self.turn_away(now, key, "it had not logged in when the node ran out of connections");
        true
    }

    pub(crate) fn is_pending(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_some_and(|it| it.session.access.rights.is_none())
    }

    pub(super) fn admission_needs_ticks(&self) -> bool {
        !self.hub.admission.pending.is_empty() || self.hub.admission.epoch != self.hub.shared.security.epoch()
    }

    /// Closes the oldest pending connections while they are too many or too old. Refusing the newest instead would let
    /// idle sockets lock everybody out.
    pub(super) fn expire_pending(&mut self, now: Moment) {
        for _ in 0..EXPIRIES_PER_TICK {
            let (policy, pending) = (&self.hub.admission.policy, &mut self.hub.admission.pending);
            let Some((_, &(key, since))) = pending.first_key_value() else { return };
            let reason = if pending.len() > policy.pending_connections_max as usize {
                "too many connections have not logged in (security.pending_connections_max)"
            } else if now >= since.after(policy.login_timeout) {
                "no handshake or login in time (security.login_timeout_ms)"
            } else {
                return;
            };
            pending.pop_first();
            self.turn_away(now, key, reason);
        }
    }

    /// Adopts a new policy. Clients that it no longer admits get their outstanding replies and are closed.
    pub(super) fn follow_policy(&mut self, now: Moment) {
        let epoch = self.hub.shared.security.epoch();
        if std::mem::replace(&mut self.hub.admission.epoch, epoch) == epoch {
            return;
        }
        self.hub.admission.policy = self.hub.shared.security.policy();
        for key in 0..self.connections.len() as u32 {
            let Some(connection) = self.connections[key as usize].as_deref_mut() else { continue };
            let session = &mut connection.session;
            if session.closing != Closing::Open {
                continue;
            }
            let was_served =
                session.access.rights.is_some() && session.access.transport != Transport::Unknown;
            session.review_access(&mut self.hub, now);
            if was_served && session.access.rights.is_none() {
                session.note_refusal(&self.hub, now, "the new security settings no longer admit it");
                session.closing = Closing::AfterReplies;
                self.flush_later(key);
            }
        }
    }

    /// A connection is gone.
    pub(super) fn forget_access(&mut self, key: u32) {
        let Some(connection) = self.connections[key as usize].as_deref_mut() else { return };
        self.hub.admission.pending.remove(&connection.session.client);
        if std::mem::replace(&mut connection.session.access.transport, Transport::Unknown) == Transport::Plain
        {
            self.hub.shared.security.counters.plain_clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
