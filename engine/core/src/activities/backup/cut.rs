//! Holding all proposals for a cut, and confirming it afterwards.
//!
//! The coordinator releases a core only after all have begun their holds. So a hold that lasts until its release includes the
//! instant of the cut, and a round of heartbeats that starts then proves that no other leader had been elected by that instant.

use std::collections::BTreeSet;
use std::time::Duration;

use super::survey::{is_blank, replica_slots, replicas};
use crate::consensus::step::end_step;
use crate::ids::PortId;
use crate::mutant;
use crate::owners::backup::{ActiveHold, Backups, Confirmation, Mark};
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::maintenance::backup::{HOLD_MAX, Hold, Release, Released, Replica};
use crate::wire::maintenance::encode;

/// The longest wait for the leaders' confirmations. The election timeout is usually shorter.
const CONFIRMATION_MAX: Duration = Duration::from_secs(5);

pub(super) fn on_hold(
    parts: &mut Parts,
    rafts: &Rafts,
    backups: &mut Backups,
    hold: &Hold,
) -> Option<Vec<Replica>> {
    if backups.hold.is_some() || backups.confirmation.is_some() {
        return None;
    }
    let since = parts.now;
    let until = since.after(Duration::from_millis(hold.limit_ms.into()).min(HOLD_MAX));
    backups.hold =
        Some(ActiveHold { id: (hold.backup, hold.attempt), since, until, marks: marks(parts, rafts) });
    if !mutant::CUT_WITHOUT_HOLD.on() {
        parts.requests.waiting.hold();
    }
    Some(replicas(parts, rafts))
}

/// Ends a hold. `None` if the answer follows once the leaders have confirmed.
pub(super) fn on_release(
    parts: &mut Parts,
    rafts: &mut Rafts,
    backups: &mut Backups,
    from: (PortId, u64),
    release: &Release,
) -> Option<Released> {
    let Some(hold) = backups.hold.take_if(|hold| hold.id == (release.backup, release.attempt)) else {
        return Some(Released::Expired { micros: None });
    };
    let micros = parts.now.since(hold.since).as_micros() as u64;
    let was_held = parts.requests.waiting.release();
    if !was_held && !mutant::CUT_WITHOUT_HOLD.on() && !mutant::EXPIRED_HOLD_COUNTS.on() {
        return Some(Released::Expired { micros: Some(micros) });
    }
    if !release.confirms || mutant::CUT_UNCONFIRMED.on() {
        return Some(Released::Held { micros });
    }
    let groups = changed_groups(&hold.marks, &marks(parts, rafts));
    if !groups.is_empty() {
        return Some(Released::Unsettled { groups, micros });
    }
    let superseded: BTreeSet<u64> = release.superseded.iter().copied().collect();
    let leaders = hold.marks.into_iter().filter(|mark| mark.leads.is_some());
    let pending = leaders.filter(|mark| !superseded.contains(&mark.group.0)).map(|mark| {
        let round = rafts.step(parts, mark.slot, |group, env| group.read_index(env));
        end_step(parts, rafts, mark.slot);
        parts.groups.queue_flush(mark.slot);
        (mark, round.expect("its mark has not changed, so it leads"))
    });
    let pending = pending.collect();
    let patience = (parts.config.election_base + parts.config.election_spread).min(CONFIRMATION_MAX);
    let until = parts.now.after(patience);
    parts.requests.begin(from.0, 0);
    backups.confirmation = Some(Confirmation { from, held_micros: micros, until, pending });
    None
}

/// Ends a hold whose time is up. Call it before the turn appends the proposals that wait.
#[inline]
pub(crate) fn expire_hold(parts: &mut Parts, backups: &mut Backups) {
    let Some(hold) = backups.hold.as_mut().filter(|hold| hold.until <= parts.now) else { return };
    parts.requests.waiting.release();
    if mutant::EXPIRED_HOLD_COUNTS.on() {
        hold.until = logdrive_shard::Moment::NEVER;
        return;
    }
    backups.hold = None;
    tracing::warn!(core = parts.core_id.0, "a backup did not end its pause in time; writes continue");
}

/// Answers a release once all its leaders have confirmed, or one cannot.
#[inline]
pub(crate) fn poll_confirmation(parts: &mut Parts, rafts: &Rafts, backups: &mut Backups) {
    let Some(confirmation) = &mut backups.confirmation else { return };
    if let Some(answer) = decide(parts, rafts, confirmation) {
        parts.requests.finish(confirmation.from, 0, Ok(Default::default()), &encode(&answer));
        backups.confirmation = None;
    }
}

#[cold]
fn decide(parts: &Parts, rafts: &Rafts, confirmation: &mut Confirmation) -> Option<Released> {
    let mut groups = Vec::new();
    confirmation.pending.retain(|(mark, round)| {
        let raft = &rafts[mark.slot as usize];
        let still_leads = parts.groups.id(mark.slot) == mark.group
            && raft.is_leader()
            && mark.leads.is_some_and(|(term, _)| term == raft.term());
        let is_confirmed = still_leads && raft.commit() >= mark.last && raft.has_confirmed_round(*round);
        if !still_leads || (!is_confirmed && parts.now >= confirmation.until) {
            groups.push(mark.group.0);
        }
        !is_confirmed
    });
    match groups.is_empty() {
        true => {
            confirmation.pending.is_empty().then_some(Released::Held { micros: confirmation.held_micros })
        }
        false => Some(Released::Unsettled { groups, micros: confirmation.held_micros }),
    }
}

fn marks(parts: &Parts, rafts: &Rafts) -> Vec<Mark> {
    let mark = |slot: u32| {
        let raft = &rafts[slot as usize];
        Mark {
            slot,
            group: parts.groups.id(slot),
            is_blank: is_blank(parts, rafts, slot),
            leads: raft.is_leader().then(|| (raft.term(), raft.membership_index())),
            last: raft.last_index(),
        }
    };
    replica_slots(rafts, parts).map(mark).collect()
}

/// The groups whose marks differ. A leader may have appended entries of its own, such as the time; no client waits for those.
fn changed_groups(before: &[Mark], after: &[Mark]) -> Vec<u64> {
    let key = |mark: &Mark| (mark.group, mark.slot, mark.is_blank, mark.leads);
    if before.iter().map(key).eq(after.iter().map(key)) {
        return Vec::new();
    }
    let (before, after): (BTreeSet<_>, BTreeSet<_>) =
        (before.iter().map(key).collect(), after.iter().map(key).collect());
    let mut groups: Vec<u64> = before.symmetric_difference(&after).map(|key| key.0.0).collect();
    groups.dedup();
    groups
}
