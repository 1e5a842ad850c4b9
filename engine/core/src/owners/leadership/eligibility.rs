//! Whether this core should lead. A core that cannot accept writes hands its groups to members that can, if there are any.
//!
//! **A full log** often has room again a moment later, when old segments are freed, and every transfer pauses its group. So a core sheds its
//! leaders only after its log has been full for a grace period, and accepts them again after it has had ample room for [`COOLDOWN_MIN`]. Its pulses
//! announce both, so nothing has to be written. If all members are full, leaders stay where they are and keep serving reads.
//!
//! **A disk that stalls** for [`disk_stall`](crate::api::CoreSettings::disk_stall) puts its core out of contact with all peers, so it loses all
//! its leaders. Some disks stall every few seconds, so here too leaders return only after a quiet period.
//!
//! **A node that returns** gets its leaders back once it has caught up. Until then its disk and core are busy, and any group that it led would
//! wait. The node itself knows best: it is behind while any of its groups receives or installs a snapshot, or gets an append that ends before the commit index,
//! or committed entries faster than its log drains. Its pulses say so. A leader that has to give its group away ignores this.

use std::time::Duration;

use logdrive_shard::Moment;

use crate::ids::CoreId;

/// How long the log may be full before the core sheds its leaders, unless two election timeouts are shorter.
const FULL_GRACE_MAX: Duration = Duration::from_millis(500);
/// How long the core must be healthy before leaders return. It doubles each time that the problem recurs soon afterwards.
const COOLDOWN_MIN: Duration = Duration::from_secs(10);
/// The longest cooldown.
const COOLDOWN_MAX: Duration = Duration::from_secs(1280);
/// How long a node must be in contact, with no sign of being behind, before it is given leaders.
pub(crate) const CAUGHT_UP_AFTER: Duration = Duration::from_millis(500);

/// The reasons why this core should not lead.
#[derive(Debug)]
pub(crate) struct Eligibility {
    /// The node is about to stop.
    handing_over: bool,
    /// An operator wants no leaders here until further notice.
    draining: bool,
    /// Whether the log was full in the last turn.
    was_full: bool,
    full_grace: Duration,
    /// The log has been full for longer than the grace period.
    out_of_room: bool,
    /// Since when the log has been full or, if `out_of_room`, has had ample room. `NEVER` otherwise.
    room_changed_at: Moment,
    after_full_log: Cooldown,
    after_stall: Cooldown,
    /// This core counts as catching up until then.
    behind_until: Moment,
    /// When the disk will have worked long enough since its last stall; `NEVER` during a stall.
    steady_from: Moment,
}

impl Eligibility {
    pub(crate) fn new(election_timeout: Duration) -> Eligibility {
        Eligibility {
            handing_over: false,
            draining: false,
            was_full: false,
            full_grace: FULL_GRACE_MAX.min(election_timeout.saturating_mul(2)),
            out_of_room: false,
            room_changed_at: Moment::NEVER,
            after_full_log: Cooldown::new(COOLDOWN_MAX),
            after_stall: Cooldown::new(COOLDOWN_MAX),
            behind_until: Moment(0),
            steady_from: Moment(0),
        }
    }

    /// Whether all leaders should move to any node that accepts them.
    pub(crate) fn sheds_leaders(&self) -> bool {
        self.handing_over || self.draining || self.out_of_room
    }

    pub(crate) fn begin_hand_over(&mut self) {
        self.handing_over = true;
    }

    #[inline]
    pub(crate) fn is_handing_over(&self) -> bool {
        self.handing_over
    }

    /// Returns whether this is a change.
    pub(crate) fn set_draining(&mut self, draining: bool) -> bool {
        std::mem::replace(&mut self.draining, draining) != draining
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Entries or a snapshot that this core has missed are arriving.
    #[inline]
    pub(crate) fn note_behind(&mut self, now: Moment) {
        self.behind_until = now.after(CAUGHT_UP_AFTER);
    }

    /// This core holds its leaders back, so their silence does not show that it has caught up.
    pub(crate) fn stay_behind(&mut self, now: Moment) {
        if now < self.behind_until {
            self.note_behind(now);
        }
    }

    /// Whether this core should get no further leaders for now.
    pub(crate) fn is_behind(&self, now: Moment) -> bool {
        now < self.behind_until || self.is_unsteady(now)
    }

    /// Whether the disk is stalled, or was recently.
    #[inline]
    pub(crate) fn is_unsteady(&self, now: Moment) -> bool {
        now < self.steady_from
    }

    /// Returns whether this is a change.
    #[inline]
    pub(crate) fn set_log_full(&mut self, is_full: bool) -> bool {
        std::mem::replace(&mut self.was_full, is_full) != is_full
    }

    pub(crate) fn is_out_of_room(&self) -> bool {
        self.out_of_room
    }

    /// When [`Eligibility::watch_room`] next has something to decide.
    #[inline]
    pub(crate) fn next_room_decision(&self) -> Moment {
        let after = if self.out_of_room { self.after_full_log.length } else { self.full_grace };
        match self.room_changed_at {
            Moment::NEVER => Moment::NEVER,
            since => since.after(after),
        }
    }

    /// Call once per turn, after [`Eligibility::set_log_full`]. Returns whether [`Eligibility::is_out_of_room`] has changed.
    pub(crate) fn watch_room(&mut self, now: Moment, has_ample_room: impl FnOnce() -> bool) -> bool {
        let is_changing = if self.out_of_room { has_ample_room() } else { self.was_full };
        if !is_changing {
            self.room_changed_at = Moment::NEVER;
            return false;
        }
        if self.room_changed_at == Moment::NEVER {
            self.room_changed_at = now;
        }
        if now < self.next_room_decision() {
            return false;
        }
        self.room_changed_at = Moment::NEVER;
        self.out_of_room = !self.out_of_room;
        if self.out_of_room {
            self.after_full_log.on_failure(now);
        } else {
            self.after_full_log.ends = now;
        }
        true
    }

    /// Call with each round of pulses. Notes when a stall of the disk begins or ends.
    pub(crate) fn watch_disk(&mut self, now: Moment, core: CoreId, is_stalled: bool, limit: Duration) {
        if is_stalled == (self.steady_from == Moment::NEVER) {
            return;
        }
        if is_stalled {
            self.after_stall.on_failure(now);
            self.steady_from = Moment::NEVER;
            tracing::warn!(
                core = core.0,
                ?limit,
                "a write to the log's disk has stalled for longer than the limit; other nodes take over leadership where they can"
            );
        } else {
            self.steady_from = now.after(self.after_stall.length);
            self.after_stall.ends = self.steady_from;
            tracing::info!(core = core.0, after = ?self.after_stall.length, "the log's disk is writing again; leaders may return after a cooldown");
        }
    }
}

/// How long leaders stay away after one kind of failure.
#[derive(Debug)]
pub(super) struct Cooldown {
    length: Duration,
    length_max: Duration,
    /// When the latest cooldown ended, or will end.
    ends: Moment,
}

impl Cooldown {
    pub(super) fn new(length_max: Duration) -> Cooldown {
        Cooldown { length: COOLDOWN_MIN, length_max, ends: Moment::NEVER }
    }

    /// Starts the cooldown again, because the failure lasts.
    pub(super) fn restart(&mut self, now: Moment) {
        self.ends = now.after(self.length);
    }

    pub(super) fn is_over(&self, now: Moment) -> bool {
        now >= self.ends
    }

    pub(super) fn on_failure(&mut self, now: Moment) {
        if self.ends == Moment::NEVER || now >= self.ends.after(self.length * 2) {
            self.length = COOLDOWN_MIN;
        } else if now >= self.ends {
            self.length = (self.length * 2).min(self.length_max);
        }
    }
}
