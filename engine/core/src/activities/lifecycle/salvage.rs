//! Telling a recovery what a replica's state is worth, and setting it aside before it is replaced.

use logdrive_shard::{GroupId, Intent, LogIndex};

use super::handler::LifecycleHandler;
use super::refound::{problem, survey};
use crate::activities::compare::quarantine::begin_refill;
use crate::activities::merges::watches::watch;
use crate::api::{DiskFault, StateMachine};
use crate::base::slot::SlotFlags;
use crate::consensus::copies::heard_commit;
use crate::consensus::schedule::after_elections;
use crate::consensus::step::end_step;
use crate::levels;
use crate::mutant;
use crate::owners::lifecycle::retirements::Need;
use crate::wire::maintenance::common::{Held, Span};
use crate::wire::maintenance::recovery::{Aside, Detailed, Details, Dismiss, Survey};
use crate::wire::owners::{Custody, Rank};

/// The longest chain of merges that is followed.
const MERGES_MAX: usize = 64;
/// A recovery repeats an open question within this many election timeouts.
const REPEAT_ELECTIONS: u32 = 4;

impl LifecycleHandler<'_> {
    pub(crate) fn survey_details(&mut self, question: Survey) -> Detailed {
        let surveyed = survey(self.parts, self.rafts, self.sessions, question);
        let details = surveyed.replicas.iter().map(|report| {
            self.parts
                .groups
                .slot_of(GroupId(report.group))
                .map(|slot| self.details(slot))
                .unwrap_or_default()
        });
        let (details, free_bytes) = (details.collect(), self.snapshots.store.available_bytes());
        Detailed { surveyed, details, free_bytes, has_unknown_losses: self.parts.dynamic.has_unknown_losses }
    }

    fn details(&mut self, slot: u32) -> Details {
        let (applied, may_split) = (self.parts.groups[slot].applied, self.machine.supports_splits());
        let is_data = !crate::api::is_system_group(self.parts.groups.id(slot));
        let has_keys =
            may_split && is_data && applied > LogIndex(0) && !self.parts.problems.is_restoring(slot);
        let held = if has_keys { self.store_handler().held_and_renew(slot) } else { Held::Unknown };
        let (is_kept, is_awaited) = (self.keep_for_recovery(slot), self.keep_if_awaited(slot));
        let is_kept = is_kept || self.kept_merged_into(slot).is_some();
        let (parts, raft) = (&self.parts, &self.rafts[slot as usize]);
        let members = self.sessions.difference(slot).map_or(&[][..], |difference| &difference.members);
        let is_lasting = match parts.stops.failure(slot) {
            Some(failure) => failure.disk_fault() != Some(DiskFault::Full),
            None => parts.problems.is_store_damaged(slot) || parts.repairs.is_damaged(slot),
        };
        Details {
            applied: self.guard.unloaded.get(&slot).map_or(applied, |it| it.reached).0,
            quarantined: members.iter().filter(|member| member.1).map(|(node, _)| node.0).collect(),
            held,
            may_split: may_split && is_data,
            file_bytes: self.snapshots.groups[slot as usize].next_file_bytes(self.machine.state_bytes(slot)),
            // The floor of a copy only holds it back.
            is_damaged: raft.lost().log.is_some_and(|floor| {
                !raft.is_fenced() && (floor.index.0 < u64::MAX || !parts.dynamic.registry.awaits_recovery())
            }),
            only_waits: !is_lasting,
            is_unwritten: parts.groups[slot].flags.has(SlotFlags::UNWRITTEN),
            is_kept,
            is_awaited,
            heard_commit: heard_commit(parts, slot).0,
        }
    }

    /// The absorbing group and entry, if the replica has ended in a merge and is kept for a recovery.
    fn kept_merged_into(&self, slot: u32) -> Option<(GroupId, LogIndex)> {
        if !matches!(self.parts.retirements.need(slot), Some(Need::Until(_)))
            || mutant::RECOVERY_KEEPS_MERGED.on()
        {
            return None;
        }
        self.ends(slot).into_iter().find_map(|end| match end? {
            Intent::Merged { left, absorbed_at, .. } => Some((left, absorbed_at)),
            _ => None,
        })
    }

    /// Stops keeping a merged replica once the absorbing one on this node durably has its data. A recovery need not say so: it may
    /// have been only a plan, or have ended before this node restarted.
    pub(super) fn release_if_taken_over(&mut self, slot: u32) {
        let Some((left, absorbed_at)) = self.kept_merged_into(slot).filter(|_| !self.is_awaited(slot)) else {
            return;
        };
        let group = self.parts.groups.id(slot);
        let is_taken_over = match self.store_handler().applied_keys(slot) {
            Held::Absorbed => true,
            Held::Pending => false,
            Held::Keys(own) => self
                .heir_state(left)
                .is_some_and(|(keys, rank)| rank.index >= absorbed_at && keys.contains(&own.start)),
            _ => watch(self.parts, slot, left).is_some_and(|seen| seen.absorbed.contains(&group)),
        };
        if is_taken_over {
            self.parts.retirements.set_need(slot, Need::Ended);
        }
    }

    /// This node's state of a group, or of the one that has absorbed it since.
    fn heir_state(&mut self, mut group: GroupId) -> Option<(Span, Rank)> {
        for _ in 0..MERGES_MAX {
            match self.glimpse(group)?.custody? {
                Custody::Holds(keys, rank) => return Some((keys, rank)),
                Custody::MergedInto(left) => group = left,
                Custody::Removed | Custody::Keyless => break,
            }
        }
        None
    }

    pub(crate) fn dismiss(&mut self, Dismiss { groups }: Dismiss) {
        for group in groups {
            if let Some(slot) = self.parts.groups.slot_of(GroupId(group)) {
                self.stop_keeping(slot);
            }
        }
    }

    /// The file is the evidence of a refill that goes no further.
    pub(crate) fn set_aside(&mut self, (group, limit): (u64, u64)) -> Aside {
        let Some(slot) = self.parts.groups.slot_of(GroupId(group)) else { return Aside::Empty };
        self.rafts.step(self.parts, slot, |group, env| group.commit_fenced(env, LogIndex(limit)));
        end_step(self.parts, self.rafts, slot);
        let (snapshots, applied) = (&mut *self.snapshots, self.parts.groups[slot].applied);
        let evidence = snapshots.refills.get(&slot).filter(|_| snapshots.awaits_refill(slot));
        let evidence = evidence.map(|refill| &refill.evidence).or(snapshots.refilled.get(&slot)).cloned();
        if let Some(path) = evidence {
            return Aside::Done(path);
        }
        let (why, goal) = (problem(self.parts, self.rafts, slot), self.rafts[slot as usize].applicable());
        let own = snapshots.writings.iter().find(|writing| writing.slot == slot);
        let written = own.map_or(0, |writing| writing.taken_bytes);
        // A member of a living group may never come to rest.
        let goes_on = limit == 0 && self.rafts[slot as usize].leader().is_some();
        if (applied < goal && !goes_on) || self.guard.unloaded.contains_key(&slot) {
            return if why.is_none() { Aside::Writing(applied.0 + written) } else { Aside::Waiting(why) };
        }
        let (now, asked) = (self.parts.now, &mut self.parts.retirements.asked);
        let wanted =
            asked.remove(&slot).filter(|asked| goes_on && now < asked.1).map_or(applied, |asked| asked.0);
        // An interrupted recovery, or the node itself, may have left an earlier one.
        if let Some((_, path)) =
            snapshots.set_aside.remove(&slot).filter(|(index, _)| (wanted..=applied).contains(index))
        {
            return Aside::Done(path);
        }
        if applied == LogIndex(0) {
            return Aside::Empty;
        }
        asked.insert(slot, (wanted, after_elections(&self.parts.config, now, REPEAT_ELECTIONS)));
        begin_refill(self.parts, snapshots, slot)
            .into_iter()
            .for_each(|refill| refill.is_for_recovery = true);
        match why.or_else(|| self.parts.problems.snapshot_failure(slot).map(Into::into)) {
            None if !snapshots.writings.is_empty() => Aside::Writing(wanted.0 + written),
            why => Aside::Waiting(why),
        }
    }

    /// The error says why the core still takes no new groups, and what to do.
    pub(crate) fn forgive(&mut self) -> Result<(), String> {
        if !self.parts.dynamic.has_unknown_losses {
            return Ok(());
        }
        if self.parts.level < levels::HISTORIES {
            return Err(format!("raise the feature level to {}", levels::HISTORIES));
        }
        if !self.parts.log.wal_mut().forgive_unknown_streams() {
            return Err("make room in its log".to_owned());
        }
        self.parts.dynamic.has_unknown_losses = false;
        tracing::info!("a recovery has accounted for what the log lost, so this core takes new groups again");
        Ok(())
    }
}
