//! Applies the security policy, and the limit on their number, to the connections of one core.

use std::sync::atomic::Ordering;

use logdrive::runtime::TlsMode;
use logdrive_port::net::spare::{Full, SPARES_MAX, Spare};
use logdrive_port::security::admission::{self, Transport};
use logdrive_port::security::{Attempt, Verdict};
use logdrive_shard::Moment;

use super::Frontend;
use crate::backend::Backend;
use crate::connection::Closing;
use crate::pipeline::Seq;

impl<B: Backend> Frontend<B> {
    /// A connection has sent its first byte, or completed its handshake. Returns false if it wants TLS and that is off.
    pub(crate) fn on_transport(&mut self, now: Moment, key: u32, transport: Transport) -> bool {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return false };
        let (connection, context) = (&mut entry.connection, &mut self.context);
        let mode = context.admission.policy.tls;
        if transport == Transport::Handshaking && mode == TlsMode::Off {
            connection.note_refusal(context, now, admission::TLS_IS_OFF);
            connection.error(context, "ERR TLS is off on this node");
            connection.closing = Closing::AfterReplies;
            self.touch(key);
            return false;
        }
        if transport == Transport::Plain {
            context.shared.security.counters.plain_clients.fetch_add(1, Ordering::Relaxed);
            if mode == TlsMode::Require {
                // It stays pending: libraries ignore errors in their first commands, and would only report a lost connection.
                connection.note_refusal(context, now, admission::LACKS_TLS);
            }
        }
        connection.access.transport = transport;
        connection.review_access(context, now);
        self.expire_pending(now);
        true
    }

    /// Passwords to be checked. The verdicts go to [`Frontend::on_login`].
    pub(crate) fn take_logins_wanted(&mut self) -> Vec<(u32, Seq, Attempt)> {
        std::mem::take(&mut self.context.admission.logins_wanted)
    }

    pub(crate) fn on_login(&mut self, now: Moment, key: u32, seq: Seq, verdict: Verdict) {
        self.follow_policy(now);
        let entry = self.connections[key as usize].as_deref_mut();
        let entry = entry.expect("a connection stays until it has its verdict");
        entry.connection.on_login(&mut self.context, now, seq, verdict);
        self.after_answer(key);
    }

    /// Closes a pending connection.
    pub(crate) fn reject(&mut self, now: Moment, key: u32, reason: &str) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        entry.connection.note_refusal(&self.context, now, reason);
        entry.connection.closing = Closing::Now;
        self.flush_later(key);
    }

    /// Closes the oldest pending connection, if there is one, so that a new one can take its place.
    pub(crate) fn make_room(&mut self, now: Moment) -> bool {
        let pending = &mut self.context.admission.pending;
        let oldest = pending.iter().find(|(_, (key, _))| !self.spares.contains(key));
        let Some((&client, &(key, _))) = oldest else { return false };
        pending.remove(&client);
        self.reject(now, key, admission::DISPLACED);
        true
    }

    /// Registers a [spare](logdrive_port::net::spare) connection, if there is a place. Without a descriptor to
    /// spare, it can only displace another.
    pub(crate) fn open_spare(&mut self, now: Moment, full: Full, has_file: bool) -> Option<u32> {
        let entries = self.spares.iter().filter_map(|key| self.connections[*key as usize].as_deref());
        let staying = entries.filter(|entry| !entry.connection.is_finished());
        if !has_file || staying.clone().count() >= SPARES_MAX {
            let on_trial = staying.filter(|entry| entry.spare.is_some_and(|spare| spare.is_on_trial));
            // One that has sent nothing goes before one that is logging in.
            let first = on_trial.min_by_key(|entry| entry.connection.access.transport != Transport::Unknown);
            let Some(key) = first.map(|entry| entry.connection.key) else {
                self.context.counters().connections_rejected.add(1);
                return None;
            };
            self.end_spare(key);
        }
        let key = self.register(now, Some(Spare::new(now, full)));
        self.spares.push(key);
        Some(key)
    }

    pub(super) fn expire_spares(&mut self, now: Moment) {
        for key in self.spares.clone() {
            let Some(entry) = self.connections[key as usize].as_deref_mut() else { continue };
            match &mut entry.spare {
                Some(spare) if !spare.is_on_trial && entry.connection.outstanding > 0 => spare.renew(now),
                Some(spare) if now >= spare.deadline => self.end_spare(key),
                _ => {}
            }
        }
    }

    /// It never waits for a client that does not read.
    fn end_spare(&mut self, key: u32) {
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        let connection = &mut entry.connection;
        match entry.spare {
            Some(spare) if connection.closing == Closing::Open && connection.is_idle() => {
                connection.turn_away(&mut self.context, spare.full);
            }
            _ => connection.closing = Closing::Now,
        }
        self.touch(key);
    }

    pub(crate) fn is_pending(&self, key: u32) -> bool {
        self.connections[key as usize].as_deref().is_some_and(|it| it.connection.access.rights.is_none())
    }

    pub(super) fn admission_needs_ticks(&self) -> bool {
        !self.context.admission.pending.is_empty()
            || !self.spares.is_empty()
            || self.context.admission.epoch != self.context.shared.security.epoch()
    }

    /// Closes the oldest pending connections while they are too many or too old.
    pub(super) fn expire_pending(&mut self, now: Moment) {
        for _ in 0..admission::EXPIRIES_PER_TICK {
            let (policy, pending) = (&self.context.admission.policy, &mut self.context.admission.pending);
            let Some((_, &(key, since))) = pending.first_key_value() else { return };
            let Some(reason) = admission::expiry(policy, pending.len(), since, now) else { return };
            pending.pop_first();
            self.reject(now, key, reason);
        }
    }

    /// Adopts a new policy. Clients that it no longer admits get their outstanding replies and are closed.
    pub(super) fn follow_policy(&mut self, now: Moment) {
        let epoch = self.context.shared.security.epoch();
        if std::mem::replace(&mut self.context.admission.epoch, epoch) == epoch {
            return;
        }
        self.context.admission.policy = self.context.shared.security.policy();
        for key in 0..self.connections.len() as u32 {
            let Some(entry) = self.connections[key as usize].as_deref_mut() else { continue };
            let connection = &mut entry.connection;
            if connection.closing != Closing::Open {
                continue;
            }
            let was_served =
                connection.access.rights.is_some() && connection.access.transport != Transport::Unknown;
            connection.review_access(&mut self.context, now);
            if was_served && connection.access.rights.is_none() {
                connection.note_refusal(&self.context, now, admission::REVOKED);
                connection.closing = Closing::AfterReplies;
                self.flush_later(key);
            }
        }
    }

    /// A connection is gone.
    pub(super) fn forget_access(&mut self, key: u32) {
        self.spares.retain(|spare| *spare != key);
        let Some(entry) = self.connections[key as usize].as_deref_mut() else { return };
        self.context.admission.pending.remove(&entry.connection.client);
        if std::mem::replace(&mut entry.connection.access.transport, Transport::Unknown) == Transport::Plain {
            self.context.shared.security.counters.plain_clients.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
