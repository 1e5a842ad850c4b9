//! Links that no group needs.
//!
//! Each end announces when it is *idle*. Once both are, the link is *quiet*: it pulses rarely, and stays in contact. Any message wakes it.
//! An end extends its timeout before it announces that it is idle, and shortens it only after the peer has had time to wake up.
//!
//! Leases are not affected: they run from the time at which an echoed pulse was sent, however rare pulses are.

use std::time::Duration;

use logdrive_shard::Moment;

use super::{Link, LinkDemand};
use crate::wire::{ReplicaNews, VERSION_WITH_QUIET};

/// The time between the pulses of a quiet link. Peers rely on it, so it is not a setting.
pub(crate) const QUIET_INTERVAL: Duration = Duration::from_secs(2);
/// Added to the timeout of an idle end. The latest echoed pulse can be two intervals old.
const QUIET_GRACE: Duration = Duration::from_secs(5);
/// The time between checks of whether a link is still needed.
const LINGER: Duration = Duration::from_secs(3);

impl Link {
    pub(crate) fn allow_quiet(&mut self, now: Moment, may_close: bool) {
        if self.version >= VERSION_WITH_QUIET {
            (self.quiet.check_at, self.quiet.may_close) = (Some(now.after(LINGER)), may_close);
        }
    }

    /// Whether it is time to check that the link is still needed. If so, schedules the next check.
    pub(crate) fn poll_idle_check(&mut self, now: Moment) -> bool {
        let is_due = !self.quiet.is_idle && self.quiet.check_at.is_some_and(|at| at <= now);
        if is_due {
            self.quiet.check_at = Some(now.after(LINGER));
        }
        is_due && (!self.quiet.may_close || self.has_delivered(now))
    }

    /// Whether the peer has read all messages about groups, so that closing the link cannot lose one.
    fn has_delivered(&mut self, now: Moment) -> bool {
        if std::mem::take(&mut self.quiet.has_sent) || !self.group_backlog.is_empty() {
            self.quiet.sent_by = now;
        }
        self.echoed_sent_at > self.quiet.sent_by
    }

    pub(crate) fn may_close(&self) -> bool {
        self.quiet.may_close
    }

    /// Whether the connection is too new to tell if the peer is in contact.
    pub(crate) fn is_opening(&self) -> bool {
        self.echoed_sent_at == Moment(0)
    }

    pub(crate) fn become_idle(&mut self) {
        self.quiet.is_idle = true;
    }

    /// Returns whether this end was idle.
    pub(in crate::owners::peers) fn wake(&mut self, now: Moment) -> bool {
        let was_idle = std::mem::take(&mut self.quiet.is_idle);
        if was_idle {
            self.quiet.check_at = Some(now.after(LINGER));
            self.quiet.waking_until = now.after(self.limits.timeout);
        }
        was_idle
    }

    pub(crate) fn set_peer_idle(&mut self, is_idle: bool) {
        self.quiet.is_peer_idle = is_idle;
    }

    /// Whether this end is idle, or the peer thinks so.
    #[inline]
    pub(crate) fn may_be_idle(&self) -> bool {
        self.quiet.is_idle | self.quiet.is_announced_idle
    }

    pub(crate) fn has_messages(&self) -> bool {
        self.builder.has_messages() || !self.bulk.is_empty()
    }

    /// Tells the peer whether this end is idle, if that has changed. Call it just before a frame is finished.
    pub(crate) fn announce_idle(&mut self) {
        if self.quiet.is_announced_idle != self.quiet.is_idle {
            self.quiet.is_announced_idle = self.quiet.is_idle;
            self.builder.replica_news(&ReplicaNews::Idle(self.quiet.is_idle));
        }
    }

    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet.is_idle && self.quiet.is_announced_idle && self.quiet.is_peer_idle
    }

    /// How much longer than usual the peer may be silent.
    pub(crate) fn grace(&self, now: Moment) -> Duration {
        if self.quiet.is_idle || now < self.quiet.waking_until { QUIET_GRACE } else { Duration::ZERO }
    }

    pub(crate) fn demand(&self) -> LinkDemand {
        if self.group_backlog.is_overrun() {
            LinkDemand::Overrun
        } else if !self.is_quiet() {
            LinkDemand::Active
        } else if self.quiet.may_close && self.slots.is_empty() && !self.quiet.has_sent {
            LinkDemand::Spare
        } else {
            LinkDemand::Quiet
        }
    }

    /// Whether the link was closed as spare, and has not echoed a pulse since.
    pub(crate) fn is_parked(&self) -> bool {
        self.is_parked
    }

    /// Whether one end leads the group in `slot`, and the other redirects its clients there.
    pub(crate) fn redirects(&self, slot: u32) -> bool {
        self.leads.has(slot) || self.announced_leader.has(slot)
    }
}
