//! Finding the proof that a replica's state may go. `docs/internals/discarding.md` lists all that is discarded, and on which proof.
//!
//! A stale state may have keys that its group has passed on since. So the node asks all others who holds them now (`custody.rs`).
//! A removed replica stays until each key has an owner. A state that is in the way of a newer one is set aside in a file instead.

use std::collections::BTreeMap;

use logdrive_shard::{Group, GroupId, Intent, LogIndex, Membership, Moment};

use super::handler::LifecycleHandler;
use crate::activities::compare::quarantine::begin_refill;
use crate::activities::snapshots::queries::{applied_membership_index, has_last_seed, is_getting_snapshot};
use crate::api::{StateMachine, is_system_group};
use crate::base::slot::SlotFlags;
use crate::consensus::copies::{is_copy, long_heir_waits, note_heir_wait};
use crate::consensus::schedule::{after_elections, poll_dynamic_soon, poll_interval};
use crate::levels;
use crate::mutant;
use crate::owners::lifecycle::proofs::{OwnerSearch, Proof};
use crate::parts::Parts;
use crate::wire::groups::GroupMessage;
use crate::wire::maintenance::common::Held;
use crate::wire::owners::{Custody, LEVEL_WITH_PROOFS, Unproven, VERSION_WITH_PROOFS};

/// After this many election timeouts without an owner, a state is reported, or set aside if it is in the way.
const PATIENCE_ELECTIONS: u32 = 4;
/// A search ends when its result has not been wanted for this many. A removed replica asks more often.
const UNWANTED_ELECTIONS: u32 = 16;
/// The most removed replicas of a core that begin to search at once.
const SEARCHES_MAX: usize = 128;
/// The most replicas that a core reports.
const LISTED_MAX: usize = 8;

impl LifecycleHandler<'_> {
    /// Why a state may go, now that its group has committed this configuration. `None` means: keep it, and call again.
    pub(super) fn prove(&mut self, slot: u32, (index, members): (LogIndex, &Membership)) -> Option<Proof> {
        let (group, now, heir) = (self.parts.groups.id(slot), self.parts.now, members.merged_into());
        let is_remnant = is_remnant(self.parts, slot);
        let can_ask = (self.expects_answers() || is_remnant) && self.machine.supports_splits();
        // A split and its end are two entries, so the last two up to a removal are no split.
        let ends_unsplit = !self.may_miss_split(slot, LogIndex(index.0.saturating_sub(2)))
            || mutant::REMOVAL_PROVES_ALL.on();
        let is_released = self.parts.retirements.released.contains(&slot);
        match members.intent() {
            // It only looks empty until its snapshot is loaded.
            _ if can_ask && !is_released && self.guard.unloaded.contains_key(&slot) => return None,
            _ if self.parts.groups[slot].applied == LogIndex(0) => return Some(Proof::Empty),
            _ if is_released => return Some(Proof::Ordered),
            _ if !can_ask || is_system_group(group) => return Some(Proof::Group),
            Some(Intent::Remove) if !is_remnant && ends_unsplit => return self.prove_removal(slot),
            _ => {}
        }
        let state = (group, self.rank(slot));
        let mut search = match self.parts.retirements.searches.remove(&slot) {
            Some(it) if it.state == state && (it.proof.is_none() || it.configured_at >= index) => it,
            earlier => OwnerSearch::new(state, index, heir.unwrap_or(group), now).after(earlier),
        };
        search.wanted_at = now;
        if search.unproven.is_none() {
            search.configured_at = search.configured_at.max(index);
        }
        self.advance_search(slot, &mut search);
        let proof = search.proof;
        self.parts.retirements.searches.insert(slot, search);
        poll_dynamic_soon(&mut self.parts.dynamic, now.after(poll_interval(&self.parts.config)));
        proof
    }

    /// Whether a copy keeps a proven state, because this node's copy of an owner still lacks the keys. The home may yet be lost.
    pub(crate) fn awaits_heirs(&mut self, slot: u32) -> bool {
        let raft = &self.rafts[slot as usize];
        if !is_copy(self.parts, raft.membership())
            || raft.is_fenced()
            || mutant::COPY_DROPS_CHILD.on()
            || mutant::COPY_DROPS_MERGED.on()
            || self.parts.retirements.released.contains(&slot)
        {
            return false;
        }
        let search = self.parts.retirements.searches.get_mut(&slot);
        let Some(search) = search.filter(|it| it.proof == Some(Proof::Owners)) else { return false };
        let (mut heirs, mut is_outdated) = (std::mem::take(&mut search.heirs), false);
        heirs.retain_mut(|heir| match self.glimpse(heir.group).map(|seen| seen.applied) {
            None => true,
            Some(None) => {
                is_outdated |= heir.was_behind;
                false
            }
            Some(Some(applied)) => {
                heir.was_behind = applied < heir.index.max(LogIndex(1));
                heir.was_behind
            }
        });
        let waits = is_outdated || !heirs.is_empty();
        if let Some(heir) = heirs.first() {
            note_heir_wait(self.parts, slot, heir.group);
        }
        if is_outdated {
            // That group may have passed the keys on.
            self.parts.retirements.searches.remove(&slot);
        } else if let Some(search) = self.parts.retirements.searches.get_mut(&slot) {
            search.heirs = heirs;
        }
        waits
    }

    /// Whether an entry up to `index` that the state lacks may be a split.
    fn may_miss_split(&self, slot: u32, index: LogIndex) -> bool {
        let (raft, applied) = (&self.rafts[slot as usize], self.parts.groups[slot].applied);
        applied < index && (raft.commit() < index || raft.may_split_after(applied))
    }

    /// For a state that has no keys but those that its group was removed with. Stale replicas will ask which
    /// they were, so this waits a while for the machine to name them.
    fn prove_removal(&mut self, slot: u32) -> Option<Proof> {
        let has_waited =
            self.parts.retirements.kept.get(&slot).is_some_and(|since| is_overdue(self.parts, *since));
        match self.store_handler().applied_keys(slot) {
            Held::Pending if !has_waited => return None,
            Held::Keys(keys) => self.parts.retirements.note_last_keys(self.parts.groups.id(slot), keys),
            _ => {}
        }
        Some(Proof::Removed)
    }

    /// Whether the replica is either end of a split in memory whose upper keys this node has yet to store.
    pub(super) fn awaits_seed(&self, slot: u32) -> bool {
        let (parts, groups) = (&*self.parts, &self.parts.groups);
        if self.backend.disk.is_some()
            || parts.retirements.released.contains(&slot)
            || !self.expects_answers()
            || mutant::CHILD_LEAVES_UNSEEDED.on()
        {
            return false;
        }
        if parts.dynamic.seeds.keys().any(|(parent, _)| *parent == groups.id(slot)) {
            return true;
        }
        let Some(from) = groups.table().origin(slot).and_then(|origin| origin.parent) else { return false };
        let will_split = |parent: u32| {
            applied_membership_index(self.snapshots, parent) <= from.index
                && groups[parent].applied > LogIndex(0)
                && !groups[parent].flags.has(SlotFlags::STOPPED)
                && !self.is_removal_final(parent)
        };
        groups[slot].applied == LogIndex(0)
            && (groups.slot_of(from.group).is_some_and(will_split)
                || parts.dynamic.seeds.values().any(|seed| seed.child == groups.id(slot)))
    }

    /// Ordered rows do not wait for the feature level, but only for the peers in contact to run a build that answers.
    fn expects_answers(&self) -> bool {
        let is_mute =
            || self.parts.peers.iter().any(|link| link.in_contact() && link.version() < VERSION_WITH_PROOFS);
        self.parts.level >= LEVEL_WITH_PROOFS
            || (self.parts.level >= levels::HISTORIES && self.backend.hands_data_over() && !is_mute())
    }

    /// Whether a removed replica has to wait its turn. Overdue searches do not count, because they may never end.
    pub(super) fn has_too_many_searches(&self, slot: u32) -> bool {
        let searches = &self.parts.retirements.searches;
        let mut recent =
            searches.values().filter(|it| it.proof.is_none() && !is_overdue(self.parts, it.since));
        !searches.contains_key(&slot) && recent.nth(SEARCHES_MAX - 1).is_some()
    }

    /// The same for a state that is in the way of a snapshot or a new replica, which cannot wait for ever.
    pub(super) fn prove_or_set_aside(&mut self, slot: u32, later: (LogIndex, &Membership)) -> Option<Proof> {
        if self.rafts[slot as usize].is_fenced() {
            return Some(Proof::Ordered);
        }
        self.prove_or_save(slot, later)
    }

    /// The same where no recovery has looked at what goes.
    pub(super) fn prove_or_save(&mut self, slot: u32, later: (LogIndex, &Membership)) -> Option<Proof> {
        if let Some(proof) = self.prove(slot, later) {
            return Some(proof);
        }
        if self.is_set_aside(slot) {
            return Some(Proof::SetAside);
        }
        let search = self.parts.retirements.searches.get(&slot)?;
        // What the store cannot open, it cannot export, and each attempt would pause the core's snapshots.
        if is_overdue(self.parts, search.waits_since()) && !(search.is_unread && self.backend.disk.is_some())
        {
            self.begin_to_set_aside(slot);
        }
        None
    }

    /// Whether a snapshot with this configuration may replace the state. Ask before receiving it, because a start installs any newer file.
    pub(crate) fn may_replace(&mut self, slot: u32, offered: (LogIndex, &Membership)) -> bool {
        if has_last_seed(self.parts, self.rafts, slot) {
            return false;
        }
        // Keys leave only with a configuration, and a quarantined state is set aside anyway.
        offered.0 <= applied_membership_index(self.snapshots, slot)
            || self.parts.is_quarantined(slot)
            || mutant::SNAPSHOT_DROPS_UNPROVEN.on()
            || self.prove_or_set_aside(slot, offered).is_some()
    }

    /// Whether a parent may apply a split, and so delete the upper rows, although it has not forked `child`.
    pub(crate) fn may_cut(&mut self, slot: u32, child: GroupId, split: (LogIndex, &Membership)) -> bool {
        if self.awaits_distant_child(slot, child, split) {
            return false;
        }
        if self.rafts[slot as usize].is_being_refounded() || mutant::SPLIT_REPLAY_DROPS_CHILD.on() {
            return true;
        }
        let registry = &self.parts.dynamic.registry;
        if registry.get(child).map_or(registry.has_ended(child), |known| !known.is_hosted) {
            return self.prove_or_set_aside(slot, split).is_some();
        }
        // The child may be on another core by now, or be a later replica.
        split.0 > self.backend.group(slot).replays_until
            || self
                .glimpse(child)
                .is_some_and(|seen| !seen.lacks_state || self.prove_or_set_aside(slot, split).is_some())
    }

    /// A child that was bound before its parent may be on another core, where it needs a snapshot from its leader. Until the split
    /// has ended, that leader may have the only other copy of the rows. A copy waits in any case, because its home may be lost.
    fn awaits_distant_child(&mut self, slot: u32, child: GroupId, split: (LogIndex, &Membership)) -> bool {
        let (parts, raft) = (&*self.parts, &self.rafts[slot as usize]);
        let registry = &parts.dynamic.registry;
        let is_distant =
            registry.has_moves() && registry.may_host(child) && parts.groups.slot_of(child).is_none();
        let is_recovering = raft.is_fenced() || raft.is_being_refounded();
        let is_at_risk = is_recovering || raft.committed_membership().0 <= split.0 || is_copy(parts, split.1);
        if !is_distant || !is_at_risk || mutant::SPLIT_DROPS_DISTANT_CHILD.on() {
            return false;
        }
        match self.glimpse(child).map(|seen| seen.applied) {
            None => {}
            Some(applied) if applied != Some(LogIndex(0)) => return false,
            // No snapshot will come.
            _ if is_recovering && self.is_set_aside(slot) => return false,
            _ if is_recovering => self.begin_to_set_aside(slot),
            _ => note_heir_wait(self.parts, slot, child),
        }
        true
    }

    fn is_set_aside(&self, slot: u32) -> bool {
        self.snapshots.set_aside.get(&slot).is_some_and(|file| file.0 == self.parts.groups[slot].applied)
    }

    fn begin_to_set_aside(&mut self, slot: u32) {
        if let Some(refill) = begin_refill(self.parts, self.snapshots, slot) {
            refill.is_for_recovery = true;
        }
    }

    /// Checks a proof where the state is deleted.
    pub(super) fn assert_proven(&self, slot: u32, proof: Proof) {
        let (group, applied) = (self.parts.groups.id(slot), self.parts.groups[slot].applied);
        let search =
            self.parts.retirements.searches.get(&slot).filter(|it| it.state == (group, self.rank(slot)));
        let is_found = search.is_some_and(|it| it.proof == Some(proof));
        let holds = match proof {
            Proof::Empty => applied == LogIndex(0) || is_found,
            Proof::Owners => is_found,
            Proof::SetAside => self.is_set_aside(slot),
            Proof::Removed | Proof::Group => self.is_removal_final(slot),
            Proof::Ordered => true,
        };
        assert!(
            holds,
            "group {group}: {proof:?} is no proof for discarding its state at {applied}: {search:?}"
        );
    }

    pub(crate) fn poll_searches(&mut self) {
        for (slot, mut search) in std::mem::take(&mut self.parts.retirements.searches) {
            let is_wanted = self.parts.now
                < after_elections(&self.parts.config, search.wanted_at, UNWANTED_ELECTIONS)
                || is_getting_snapshot(self.parts, self.snapshots, slot);
            let state = is_wanted.then(|| (self.parts.groups.id(slot), self.rank(slot)));
            if state == Some(search.state) {
                self.advance_search(slot, &mut search);
                if !search.heirs.is_empty() && is_copy(self.parts, self.rafts[slot as usize].membership()) {
                    // Offers may come too rarely to keep another core's glimpse fresh.
                    search.heirs.iter().for_each(|heir| _ = self.glimpse(heir.group));
                }
                if search.proof.is_some() && self.parts.retirements.kept.remove(&slot).is_some() {
                    self.parts.retirements.expedite(&mut self.parts.groups, slot);
                }
                self.parts.retirements.searches.insert(slot, search);
                continue;
            }
            if self.parts.retirements.kept.contains_key(&slot) {
                self.parts.retirements.expedite(&mut self.parts.groups, slot);
            }
            if state.is_some_and(|state| search.is_open_for(state)) {
                // The next search takes over its time.
                self.parts.retirements.searches.insert(slot, search);
            }
        }
    }

    fn advance_search(&mut self, slot: u32, search: &mut OwnerSearch) {
        let (now, (group, rank)) = (self.parts.now, search.state);
        if search.proof.is_none() && search.unproven.is_none() {
            match self.store_handler().read_keys(slot) {
                Some(Held::Pending) => return search.since = now,
                Some(Held::Keys(keys)) => search.unproven = Some(Unproven::new(group, keys, rank)),
                Some(Held::Absorbed) => search.proof = Some(Proof::Empty),
                None if (search.expected != group || self.may_miss_split(slot, search.configured_at))
                    && !mutant::UNREAD_IS_KEYLESS.on() =>
                {
                    search.assume_any_keys();
                    // A machine that panics may do so on all nodes, but its state can still be saved.
                    search.is_dead_end = self.backend.disk.is_none();
                }
                _ => search.proof = Some(Proof::Group),
            }
        }
        if search.proof.is_some() || now < search.ask_at {
            return;
        }
        let pause = poll_interval(&self.parts.config).max(now.since(search.since) / 4);
        search.ask_at = now.after(pause).min(after_elections(&self.parts.config, now, 1));
        let links =
            self.parts.peers.iter().enumerate().filter(|(_, link)| link.in_contact() && link.has_room());
        let links = BTreeMap::from_iter(links.map(|(at, link)| (link.node(), at)));
        for candidate in search.candidates.clone() {
            let own = self.glimpse(candidate).and_then(|seen| seen.custody);
            if !own.is_some_and(|own| search.hear(now, candidate, &own)) {
                for &at in links.values() {
                    self.parts.peers[at].send_group_message(candidate, &GroupMessage::AskCustody);
                }
            }
        }
    }
}

fn is_overdue(parts: &Parts, since: Moment) -> bool {
    after_elections(&parts.config, since, PATIENCE_ELECTIONS) <= parts.now
}

/// Takes a peer's answer.
pub(crate) fn on_custody(parts: &mut Parts, group: GroupId, custody: &Custody) {
    for search in parts.retirements.searches.values_mut() {
        if search.hear(parts.now, group, custody) {
            poll_dynamic_soon(&mut parts.dynamic, parts.now);
        }
    }
}

/// Whether a slot has what is left of a replica that has retired already. See `owners/recovery/remnants.rs`.
pub(crate) fn is_remnant(parts: &Parts, slot: u32) -> bool {
    !parts.groups.replica(slot).number.is_some() && parts.retirements.reported_removal(slot).is_some()
}

/// Describes the first few states that have long lacked a proof, or waited for an heir.
pub(crate) fn kept_states(parts: &Parts, rafts: &[Group]) -> Vec<String> {
    let known = &parts.retirements;
    let open = known.searches.iter().filter(|(_, search)| search.proof.is_none());
    let waits = open.map(|(slot, search)| (slot, search.waits_since()));
    let kept = BTreeMap::from_iter(waits.chain(known.kept.iter().map(|(slot, since)| (slot, *since))));
    let overdue = kept.into_iter().filter(|(_, since)| is_overdue(parts, *since));
    let describe = |(slot, _): (&u32, _)| {
        let group = parts.groups.id(*slot);
        let owner = known.searches.get(slot).map_or(group, |search| search.expected);
        let why = match rafts[*slot as usize].is_fenced() && !known.searches.contains_key(slot) {
            true => "a recovery has stopped it, and has not finished".to_owned(),
            false => format!("no node in reach has the data of group {owner}"),
        };
        format!("an old replica of group {group} stays, because {why}")
    };
    overdue.map(describe).chain(long_heir_waits(parts)).take(LISTED_MAX).collect()
}
