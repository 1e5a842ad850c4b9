//! Starting a group from what recovery has found.

use logdrive_shard::{Group, LogEnd, LogIndex, Setup, SnapshotMeta, Start, StartError, Term};

use super::copies::maybe_hold_back;
use super::damage::write_losses;
use super::handler::LifecycleHandler;
use crate::activities::snapshots::queue::resume_postponed_snapshot;
use crate::api::StateMachine;
use crate::base::errors::OpenError;
use crate::base::replica::LocalReplica;
use crate::consensus::fitness::update_preferred_leader;
use crate::consensus::hosting::{maybe_retire, note_numbers};
use crate::consensus::numbers::enable_replica_numbers;
use crate::consensus::schedule::{has_outgrown_seed, keep_log_untouched, note_intent, note_vacancy};
use crate::consensus::sharing::share_with_members;
use crate::consensus::step::update_routes;
use crate::owners::machine::sessions::SavedSessions;
use crate::owners::recovery::group::RecoveredGroup;

impl LifecycleHandler<'_> {
    /// `earlier`: the settings under which earlier runs made their promises.
    pub(crate) fn start_group(
        &mut self,
        slot: u32,
        mut replayed: RecoveredGroup,
        earlier: &logdrive_shard::Config,
    ) -> Result<(), OpenError> {
        let at = slot as usize;
        let (last, saved, group) = (replayed.log_last(), replayed.saved_term(), self.parts.groups.id(slot).0);
        let (start, is_damaged) = match replayed.start() {
            Ok(start) => (start, false),
            Err(error)
                if !self.backend.restarts_from_snapshots() && !matches!(error, StartError::Gap { .. }) =>
            {
                let why = format!(
                    "group {group} has another history in the store ({error}): restore the right store, or empty it"
                );
                return Err(OpenError::Store { why });
            }
            Err(error) => (self.start_damaged(slot, &mut replayed, &error), true),
        };
        let is_dynamic = self.parts.groups.table().is_dynamic(slot);

        let mut hard_state = start.hard_state;
        tracing::debug!(group, ?start, log_last = ?last, "opens");
        let applied =
            if start.log_is_void { start.applied } else { LogIndex(replayed.applied).max(start.applied) };
        hard_state.commit = hard_state.commit.max(applied);
        let replica = replayed.replica(self.parts.me, &start.memberships);
        let is_blank = start.memberships.is_empty() && start.log.last == LogIndex(0);
        let was_reset = self.parts.log.generation(slot).life > 0 && !is_dynamic;
        if is_blank && was_reset && replica == LocalReplica::FIRST {
            hard_state.lost.log = hard_state.lost.log.or(Some(floor_after_legacy_removal(hard_state.term)));
        }
        self.parts.groups[slot].applied = applied;
        let setup = Setup {
            fresh: replayed.fresh,
            preferred_leader: self.parts.balancer.preferred(slot),
            priorities: &self.parts.settings.priorities,
            applied,
            hard_state,
            ..start.setup(self.parts.me)
        };
        let number = replica.number;
        self.parts.groups.set_replica(slot, replica);
        let group_state = Group::of_replica(self.parts.now, earlier, &mut self.rafts.random, &setup, number);
        self.parts.groups.arm(slot, group_state.next_deadline());
        self.rafts.put(self.parts, slot, group_state);
        if is_dynamic {
            self.rafts[at].distrust_damaged_configuration();
        }
        if is_damaged {
            keep_log_untouched(&mut self.parts.dynamic, slot, last);
        } else if start.log_is_void {
            self.parts
                .log
                .restart_after(&mut self.parts.groups, slot, start.applied, last, hard_state)
                .map_err(|error| OpenError::NoRoom { group, error })?;
        } else {
            self.parts
                .log
                .skip_lost_tail(slot, start.log.last)
                .map_err(|error| OpenError::NoRoom { group, error })?;
        }
        self.parts.repairs.has_started_with_losses |=
            is_damaged || (hard_state.lost.is_any() && self.rafts[at].is_member());
        if hard_state.lost.is_any() && !is_damaged {
            write_losses(self.parts, self.rafts, slot, hard_state);
        } else if hard_state.term > saved && !is_damaged {
            // A snapshot becomes durable before its term does. The log must have that term before the member sends anything in it.
            self.parts.log.write_state(&mut self.parts.groups, slot, hard_state);
        }
        self.install_handler().init_snapshots(slot, &start, replayed.founding(), replayed.log_bytes);
        update_preferred_leader(self.parts, self.rafts, slot);
        note_numbers(self.parts, self.rafts, slot);
        maybe_retire(self.parts, self.rafts, slot);
        note_intent(self.parts, self.rafts, slot);
        note_vacancy(self.parts, slot);
        if let Some(removal) =
            self.parts.groups.replica(slot).retired_by.clone().filter(|_| replayed.is_remnant)
        {
            self.parts.retirements.report_removal(slot, *removal);
            self.parts.retirements.expedite(&mut self.parts.groups, slot);
        }
        if is_damaged && is_dynamic && applied == LogIndex(0) {
            self.parts.stateless_logs.insert(slot, (replayed, earlier.clone()));
        } else if !start.log_is_void {
            // Cache the entries that are not known to be committed: they will be needed first.
            for (n, entry) in replayed.tail.into_iter().enumerate() {
                let index = applied.plus(1 + n as u64);
                self.parts.log.cache_entry(&mut self.parts.groups, slot, index, entry.kind, &entry.payload);
            }
        }
        Ok(())
    }

    /// Starts a child again with its untouched log, now that its parent has repeated the split. Returns false if it has no such log.
    pub(crate) fn rejoin_log(
        &mut self,
        slot: u32,
        base: &SnapshotMeta,
        sessions: impl FnOnce() -> SavedSessions,
    ) -> bool {
        let found = self.parts.stateless_logs.remove(&slot);
        let Some((mut found, earlier)) =
            found.filter(|_| has_outgrown_seed(&self.parts.dynamic, slot, base.index))
        else {
            return false;
        };
        let (state, epoch) = (self.rafts[slot as usize].hard_state(), self.rafts[slot as usize].epoch());
        found.on_fork(base.clone(), state, self.parts.groups.replica(slot).clone());
        self.parts.dynamic.untouched.remove(&slot);
        self.sessions.install(slot, base.index, sessions());
        self.start_group(slot, found, &earlier).expect("a log that goes beyond its state need not be moved");
        self.rafts[slot as usize].begin_epoch_after(epoch);
        enable_replica_numbers(self.parts, self.rafts, slot);
        maybe_hold_back(self.parts, self.rafts, slot);
        update_routes(self.parts, self.rafts, slot);
        share_with_members(self.parts, self.rafts, slot);
        match self.backend.loads_by_jobs() {
            true => self.store_handler().start_arrived(slot),
            false => self.install_handler().note_arrival(slot, base.index),
        }
        resume_postponed_snapshot(&self.parts.groups, self.snapshots, slot);
        self.parts.groups.queue_apply(slot);
        self.parts.groups.queue_leader_change(slot);
        tracing::info!(group = %self.parts.groups.id(slot), "the group has its data again, because its parent has repeated the split");
        true
    }

    /// Starts a group whose snapshot and log do not match. It serves nothing from them. They may be the only copy, so they
    /// stay untouched until another member leads.
    fn start_damaged(&mut self, slot: u32, replayed: &mut RecoveredGroup, error: &StartError) -> Start {
        let is_gap = matches!(error, StartError::Gap { .. });
        let start = replayed.start_without_log(is_gap);
        if start.applied == LogIndex(0) {
            self.machine.forget(slot);
            self.sessions.forget(slot);
        }
        tracing::error!(
            group = self.parts.groups.id(slot).0,
            %error,
            "the group is unavailable on this node until its leader has sent the missing data. If this is its only member, \
             restore the missing files in the snapshot directory and restart; neither that directory nor the log was changed. \
             A state machine on disk needs its latest store instead"
        );
        start
    }
}

/// The first release emptied removed members without recording where their logs had ended. Until a leader reports its commit
/// index, they must not vote for a candidate that may lack entries.
fn floor_after_legacy_removal(term: Term) -> LogEnd {
    LogEnd { term, index: LogIndex(u64::MAX) }
}
