//! An independent model of durable state. It reads each log from the medium, batch by batch, up to the
//! reported durable end, and checks commits, applies, acknowledgements and answers against it.
//!
//! A core whose disk has been corrupted is exempt, because its medium no longer holds what was written.

use std::collections::BTreeMap;

use logdrive::core::Slot;
use logdrive::wire::{EntryKind, FrameView};
use logdrive_shard::{AppendOutcome, GroupId, LogIndex, Membership, NodeId, Role, Term};
use logdrive_wal::offline::{Record, RecordKind};
use logdrive_wal::{DurableLog, Untrue};

use super::backup_cuts;
use super::config_changes;
use super::crash;
use super::durable_core::{DurableCore, sees};
use super::durable_groups;
use super::durable_member::{DurableMember, kind_of, life_of};
use super::group_isolation;
use super::log_agreement::AgreedLog;
use super::promises;
use super::promises::is_quorum;
use crate::check::{ChangedSlot, CheckResult, Violation, ensure};
use crate::cluster::node::CoreAt;
use crate::cluster::state::NO_GROUP;
use crate::machine::commands::Applied;
use crate::workload::ops::ClientOpKind;
use crate::world::state::{Observer, TakenBackup, World};

/// Checks what nodes claim against what their disks hold.
#[derive(Default)]
pub struct Durability {
    cores: Vec<DurableCore>,
    groups: BTreeMap<GroupId, AgreedLog>,
    /// Granted votes by group, term and candidate.
    votes: BTreeMap<(GroupId, Term, NodeId), Vec<NodeId>>,
}

impl Durability {
    /// Reads a core's newly durable records. Returns true if the core can be checked.
    fn catch_up(&mut self, world: &World, at: CoreAt) -> Result<bool, Box<Violation>> {
        if self.cores.len() <= at.0 {
            self.cores.resize_with(at.0 + 1, DurableCore::default);
        }
        let Some(core) = world.core(at).filter(|_| sees(world, at)) else { return Ok(false) };
        let (said, node) = (core.log().durable_end(), world.node_id(at));
        let Durability { cores, groups, .. } = self;
        let DurableCore { log, members, .. } = &mut cores[at.0];
        let read = log.position();
        if read == said {
            return Ok(true);
        }
        ensure(said > read, "the durable end never decreases", || format!("up to {read}, now {said}"))
            .map_err(|broken| broken.on_node(node))?;
        let mut verdict = Ok(());
        let followed = log.follow(world.device(at), said, &mut |record| {
            let (id, life) = life_of(record.stream);
            for (id, life) in scattered_streams(record).map(life_of) {
                if let Some(member) = members.get_mut(&id).filter(|member| member.life() == life) {
                    world.mark("streams scattered past a complete rewrite", !member.is_scattered());
                    member.scatter();
                }
            }
            if verdict.is_err() || id.0 == 0 {
                return;
            }
            let (member, agreed) = (members.entry(id).or_default(), groups.entry(id).or_default());
            verdict = own_bytes(world, id, record)
                .and_then(|()| member.take(agreed, life, record))
                .map_err(|broken| broken.in_group(id).on_node(node));
        });
        verdict?;
        let moved_on = followed.map_err(|untrue| {
            let assertion = match untrue {
                Untrue::NotDurable { .. } => "data reported durable is on the medium",
                Untrue::Unchained { .. } => "each batch of a log follows the one before it",
                Untrue::CameBack { .. } => "the log end found by recovery is final",
            };
            Violation::new(assertion, untrue.to_string()).on_node(node)
        })?;
        if moved_on {
            self.check_segments(world, at)?;
        }
        Ok(true)
    }

    /// Checks, at each segment change, that all needed records are in segments that still exist.
    fn check_segments(&self, world: &World, at: CoreAt) -> CheckResult {
        let Some(oldest) = DurableLog::oldest(world.device(at)) else { return Ok(()) };
        let registry = &world.cluster.nodes[world.node_of(at)].registry;
        for (group, member) in &self.cores[at.0].members {
            // A bit stands in for that tombstone. `check_forgotten` checks that it suffices.
            let needs = member.needs_from().filter(|_| member.has_replica || !registry.has_ended(*group));
            ensure(needs.is_none_or(|needs| needs >= oldest), "only unneeded segments are recycled", || {
                format!("the record at {needs:?} is needed, but the oldest segment begins at {oldest}")
            })
            .map_err(|broken| broken.in_group(*group).on_node(world.node_id(at)))?;
        }
        Ok(())
    }

    /// The member of a group on a core.
    fn member(&mut self, at: CoreAt, group: GroupId) -> &mut DurableMember {
        self.cores[at.0].members.entry(group).or_default()
    }

    fn check(&mut self, world: &World, at: CoreAt, changed: &ChangedSlot) -> CheckResult {
        let (group, now, node) = (changed.now.id, changed.now, world.node_id(at));
        let Some(core) = world.core(at) else { return Ok(()) };
        let agreed = self.groups.entry(group).or_default();
        let member = self.cores[at.0].members.entry(group).or_default();
        let snapshot = core.snapshot_status(changed.slot);
        member.has_snapshot(snapshot.index);
        member.commits(agreed, now.commit, snapshot.log_first, |index| core.term_at(changed.slot, index))?;
        ensure(snapshot.index <= now.durable, "a snapshot is not ahead of the durable log", || {
            format!("snapshot at {}, durable index {}", snapshot.index, now.durable)
        })?;
        if now.durable > snapshot.index {
            promises::durable(member, now.durable, core.term_at(changed.slot, now.durable))?;
        }
        if now.role == Role::Candidate {
            let votes = core.group_status(changed.slot).raft.votes;
            self.campaigns(at, group, node, now.term, &votes)?;
        }
        durable_groups::check_reservation(&self.cores, world, at, changed)?;
        let seen = self.cores[at.0].memberships.get(&group);
        let (membership, index) = core.membership(changed.slot);
        if now.role == Role::Leader && now.term > Term(0) {
            let took_over = changed.before.role != Role::Leader || changed.before.term != now.term;
            if took_over {
                self.elected(at, group, node, now.term, membership)?;
            }
            if now.commit > changed.before.commit {
                // The commit may predate a configuration appended in the same turn.
                let quorum = self.is_held(
                    world,
                    group,
                    membership,
                    now.commit,
                    core.term_at(changed.slot, now.commit),
                ) || seen.is_some_and(|(before, _)| {
                    self.is_held(world, group, before, now.commit, core.term_at(changed.slot, now.commit))
                });
                // A leader that was paused may count an old answer after its successor has ended the group.
                let has_ended = membership.is_removal()
                    && index <= now.commit
                    && self.groups.get(&group).is_some_and(|it| now.commit <= it.on_quorum);
                ensure(quorum || has_ended, "committed entries are on a quorum of disks", || {
                    format!("{} is committed under {membership:?}", now.commit)
                })?;
                let agreed = self.groups.entry(group).or_default();
                agreed.on_quorum = agreed.on_quorum.max(now.commit);
            }
        }
        self.groups.entry(group).or_default().in_force(index, now.commit)?;
        let member = &self.cores[at.0].members[&group];
        let before = self.cores[at.0].memberships.get(&group);
        config_changes::check(member, core, changed, before.map(|(_, index)| *index), (membership, index))?;
        if before.is_none_or(|(_, before)| *before != index) {
            if let Some(term) = core.term_at(changed.slot, index).filter(|_| index > LogIndex(0)) {
                let agreed = self.groups.entry(group).or_default();
                agreed.configured(index, term, crc32c::crc32c(&membership.encode()))?;
            }
            self.cores[at.0].memberships.insert(group, (membership.clone(), index));
        }
        Ok(())
    }

    /// Whether a vote counts: the candidate's own must be durable, and any other must have been sent.
    fn counts(&self, at: CoreAt, group: GroupId, candidate: NodeId, term: Term, voter: NodeId) -> bool {
        if voter == candidate {
            let member = self.cores[at.0].members.get(&group);
            return member.is_some_and(|member| member.voted(term, candidate));
        }
        self.votes.get(&(group, term, candidate)).is_some_and(|given| given.contains(&voter))
    }

    /// Checks that a candidate counts only durable votes, including its own. This inspects the tally
    /// directly: vote requests wait for the candidate's vote to be durable, so counting it early has no
    /// visible effect.
    fn campaigns(
        &self,
        at: CoreAt,
        group: GroupId,
        node: NodeId,
        term: Term,
        votes: &[NodeId],
    ) -> CheckResult {
        let early = votes.iter().find(|&&voter| !self.counts(at, group, node, term, voter));
        ensure(early.is_none(), "a candidate counts only durable votes", || {
            format!("term {term}: counted {votes:?}, but the vote of {early:?} is not durable")
        })
    }

    /// Checks that a new leader has valid votes from a quorum.
    fn elected(
        &self,
        at: CoreAt,
        group: GroupId,
        node: NodeId,
        term: Term,
        membership: &Membership,
    ) -> CheckResult {
        let has = |voter: NodeId| self.counts(at, group, node, term, voter);
        ensure(is_quorum(membership, has), "a leader has durable votes from a quorum", || {
            let (own, given) = (has(node), self.votes.get(&(group, term, node)));
            format!("term {term}: votes of {given:?}, its own durable: {own}, members {membership:?}")
        })
    }

    /// Whether an entry is on the disks of a quorum. Exempt disks are assumed to hold it.
    fn is_held(
        &self,
        world: &World,
        group: GroupId,
        membership: &Membership,
        index: LogIndex,
        term: Option<Term>,
    ) -> bool {
        let Some(term) = term else { return true };
        is_quorum(membership, |voter| {
            let (at, _) = world.home(voter.0 as usize - 1, group);
            let member = self.cores.get(at.0).and_then(|core| core.members.get(&group));
            !sees(world, at) || member.is_some_and(|member| member.holds(index, term))
        })
    }

    fn check_applied_here(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let last = self.member(at, applied.group).last();
        if applied.index > last {
            let agreed = self.groups.entry(applied.group).or_default();
            let on_quorum = agreed.on_quorum;
            ensure(
                applied.index <= on_quorum,
                "applied entries are on the local disk or on a quorum",
                || format!("applied index {}, durable index {last}, on a quorum {on_quorum}", applied.index),
            )?;
            let term = world.core(at).and_then(|core| core.term_at(Slot(applied.slot), applied.index));
            if !agreed.commits_elsewhere(applied.index, term.unwrap_or_default())? {
                return Ok(());
            }
        }
        self.check_applied(applied)
    }

    fn check_applied(&mut self, applied: &Applied) -> CheckResult {
        let agreed = self.groups.entry(applied.group).or_default();
        let committed = agreed.committed(applied.index);
        let same = committed.is_some_and(|entry| match entry.kind {
            EntryKind::Payload => entry.crc == applied.crc,
            // The command is only part of the entry, so the checksums differ.
            EntryKind::Session => true,
            EntryKind::Empty | EntryKind::Config => false,
        });
        ensure(same, "applied entries match the committed log", || {
            format!("index {}, checksum {:#x}; committed there: {committed:?}", applied.index, applied.crc)
        })
    }

    /// Records votes from all nodes, including those exempt from checks.
    fn count_votes(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) {
        for (address, vote) in frame.vote_replies().filter(|(_, vote)| vote.granted && !vote.pre_vote) {
            let Some(group) = world.addressee(to, address) else { continue };
            let candidate = world.node_id(to);
            self.votes.entry((group, vote.term, candidate)).or_default().push(world.node_id(from));
        }
    }

    fn check_votes(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        let (node, peer) = (world.node_id(from), world.node_id(to));
        for (address, vote) in frame.vote_requests().filter(|(_, vote)| !vote.pre_vote) {
            let Some(group) = world.addressee(to, address) else { continue };
            promises::vote(self.member(from, group), vote.term, node)
                .map_err(|broken| broken.in_group(group).on_node(node))?;
        }
        for (address, vote) in frame.vote_replies().filter(|(_, vote)| vote.granted && !vote.pre_vote) {
            let Some(group) = world.addressee(to, address) else { continue };
            promises::vote(self.member(from, group), vote.term, peer)
                .map_err(|broken| broken.in_group(group).on_node(node))?;
        }
        Ok(())
    }

    fn check_replies(
        &mut self,
        world: &World,
        from: CoreAt,
        to: CoreAt,
        frame: &FrameView<'_>,
    ) -> CheckResult {
        for (address, reply) in frame.append_replies() {
            let (AppendOutcome::Matched(index), Some(group)) = (reply.outcome, world.addressee(to, address))
            else {
                continue;
            };
            let node = world.node_of(from);
            let (home, slot) = world.home(node, group);
            let Some(own) = world.summaries(from).get(slot.0 as usize).filter(|_| home == from) else {
                continue;
            };
            if own.term != reply.term {
                // The reply was queued, and a newer leader may have replaced the entry since.
                continue;
            }
            if self.member(from, group).was_acknowledged(index) {
                // The reply was queued by a replica that held these entries until its removal committed.
                let has_successor = index > LogIndex(0) && self.member(from, group).has_replica;
                world.mark("acknowledgements after the next replica's creation", has_successor);
                continue;
            }
            let own = world.core(from).and_then(|core| core.term_at(slot, index));
            let leaders = leaders_term(world, world.home(world.node_of(to), group), reply.term, index);
            promises::matched(self.member(from, group), reply.term, index, own, leaders)
                .map_err(|broken| broken.in_group(group).on_node(world.node_id(from)))?;
        }
        Ok(())
    }
}

/// The groups in whose logs a write that `group` has answered may be at `index`. A repeated command may have taken effect in an
/// ancestor, and one in a session also in a group that any of them has absorbed.
fn logs_with(world: &World, group: GroupId, index: LogIndex, is_in_session: bool) -> Vec<GroupId> {
    let (directory, mut relatives, mut next) = (&world.cluster.directory, vec![group], 0);
    while let Some(record) = relatives.get(next).map(|group| &directory[*group]) {
        let parent = record.parent.filter(|_| record.cut_at >= Some(index));
        for other in record.joins.iter().map(|join| join.right).filter(|_| is_in_session).chain(parent) {
            relatives.extend(Some(other).filter(|other| !relatives.contains(other)));
        }
        next += 1;
    }
    relatives.retain(|group| directory[*group].cut_at < Some(index));
    relatives
}

/// The streams that a trim record lists as scattered. A start before that record keeps them so, even past a complete rewrite.
fn scattered_streams(record: &Record<'_>) -> impl Iterator<Item = u64> {
    let list = if record.kind == RecordKind::Trim { record.payload } else { &[] };
    let (pairs, _) = list.as_chunks::<8>().0.as_chunks::<2>();
    pairs.iter().filter(|[_, begin]| *begin == [0xFF; 8]).map(|[stream, _]| u64::from_le_bytes(*stream))
}

/// Checks that the entry in a record belongs to the record's group.
fn own_bytes(world: &World, group: GroupId, record: &Record<'_>) -> CheckResult {
    match record.kind {
        RecordKind::Entry | RecordKind::Copy | RecordKind::Moved | RecordKind::Repair => {
            let kind = kind_of(record);
            group_isolation::check(kind, record.payload, group, |attempt| {
                group_isolation::group_of(world, attempt)
            })
        }
        _ => Ok(()),
    }
}

/// An entry's term at the leader of `term`, if that leader is on this core; `Some(None)` if its log is too
/// short.
fn leaders_term(
    world: &World,
    (at, slot): (CoreAt, Slot),
    term: Term,
    index: LogIndex,
) -> Option<Option<Term>> {
    let core = world.core(at)?;
    let leader = world.summaries(at).get(slot.0 as usize)?;
    if !core.is_leader(slot)
        || leader.role != Role::Leader
        || leader.term != term
        || world.has_lost_data(world.node_of(at))
    {
        return None;
    }
    if index > leader.last {
        return Some(None);
    }
    core.term_at(slot, index).map(Some)
}

impl Observer for Durability {
    fn name(&self) -> &'static str {
        "ledger"
    }

    /// Recovery must return exactly the durable entries.
    fn opened(&mut self, world: &World, at: CoreAt) -> CheckResult {
        if !self.catch_up(world, at)? {
            return Ok(());
        }
        let (Some(core), node) = (world.core(at), world.node_id(at)) else { return Ok(()) };
        self.cores[at.0].memberships.clear();
        for member in self.cores[at.0].members.values_mut() {
            world.mark(
                "starts between a tombstone and the compaction",
                std::mem::take(&mut member.has_dead_entries),
            );
        }
        self.cores[at.0].log.opened(world.device(at), core.log().durable_end());
        // Ignore entries applied by a replica that was removed later in the log.
        let summaries = world.summaries(at);
        let stands = |applied: &Applied| {
            let now = summaries[applied.slot as usize];
            applied.group == now.id && applied.index <= now.applied
        };
        self.cores[at.0].applied.retain(stands);
        durable_groups::check_slots(&self.cores, world, at)?;
        for (slot, now) in (0..).map(Slot).zip(world.summaries(at)).filter(|(_, now)| now.id != NO_GROUP) {
            let member = self.cores[at.0].members.entry(now.id).or_default();
            world.mark(
                "rewrites of a scattered stream cut short",
                std::mem::take(&mut member.is_rewritten) && member.is_scattered(),
            );
            // An installed snapshot may be ahead of the log or conflict with it. The log then restarts after
            // the snapshot.
            let snapshot = core.snapshot_status(slot).index;
            member.has_snapshot(snapshot);
            if snapshot > LogIndex(0) && now.last == snapshot {
                continue;
            }
            // A retired replica starts once more, without a number, if the store has yet to hand its rows over.
            let is_retired = !member.has_replica && !core.replica(slot).0.is_some();
            let is_remnant = world.plan().is_on_disk() && is_retired && member.has_buried(now.last);
            world.mark("starts with the log of a retired replica", is_remnant);
            let (last, term) = (member.last(), member.term());
            let here = core.term_at(slot, last);
            let same = now.last == last && member.entry(last).is_none_or(|entry| Some(entry.term) == here);
            ensure(same || is_remnant || member.in_doubt, "recovery returns exactly the durable log", || {
                format!("recovered index {} of term {here:?}; durable state: {member:?}", now.last)
            })
            .and_then(|()| {
                ensure(now.term >= term || member.in_doubt, "terms survive a restart", || {
                    format!("recovered term {}, durable term {term}", now.term)
                })
            })
            .and_then(|()| {
                let agreed = self.groups.entry(now.id).or_default();
                let first = core.snapshot_status(slot).log_first;
                member.commits(agreed, now.commit, first, |index| core.term_at(slot, index))
            })
            .map_err(|broken| broken.in_group(now.id).on_node(node))?;
        }
        // Replayed entries may belong to a log that was later reset, so check only that they were committed.
        for applied in std::mem::take(&mut self.cores[at.0].applied) {
            self.check_applied(&applied).map_err(|broken| broken.in_group(applied.group).on_node(node))?;
        }
        Ok(())
    }

    fn stopped(&mut self, world: &World, node: usize) -> CheckResult {
        for at in world.cores_of(node) {
            if let Some(core) = self.cores.get_mut(at.0) {
                core.applied.clear();
                core.log.reopened();
            }
        }
        Ok(())
    }

    fn turned(&mut self, world: &World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        if !self.catch_up(world, at)? {
            self.cores[at.0].applied.clear();
            return Ok(());
        }
        let node = world.node_id(at);
        durable_groups::check_slots(&self.cores, world, at)?;
        durable_groups::check_moves(&self.cores, world, at)?;
        durable_groups::check_forgotten(&self.cores, world, at)?;
        for changed in changed {
            self.check(world, at, changed).map_err(|broken| broken.in_group(changed.now.id).on_node(node))?;
        }
        for applied in std::mem::take(&mut self.cores[at.0].applied) {
            self.check_applied_here(world, at, &applied)
                .map_err(|broken| broken.in_group(applied.group).on_node(node))?;
        }
        Ok(())
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        if self.catch_up(world, at)? {
            self.cores[at.0].applied.push(*applied);
        }
        Ok(())
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        self.count_votes(world, from, to, frame);
        if !self.catch_up(world, from)? {
            return Ok(());
        }
        self.check_votes(world, from, to, frame)?;
        self.check_replies(world, from, to, frame)
    }

    fn answered(&mut self, world: &World, attempt: u64, _reply: &[u8]) -> CheckResult {
        let what = world.client_history().attempts[attempt as usize];
        let (op, group) = (world.client_history().op_of(attempt), world.group_of_attempt(attempt));
        let (Some(Ok(index)), true) = (what.answer, op.kind.is_write()) else { return Ok(()) };
        let (at, _) = world.home(what.node.0 as usize - 1, group);
        if !self.catch_up(world, at)? {
            return Ok(());
        }
        let last = self.member(at, group).last();
        let owners = logs_with(world, group, index, op.kind == ClientOpKind::InSession);
        let committed = owners.iter().find_map(|owner| self.groups.get(owner)?.committed(index));
        let is_absorbed =
            |owner: &GroupId| *owner != group && world.cluster.directory[*owner].joined.is_some();
        let is_only_there = self.groups.get(&group).is_some_and(|own| own.committed(index).is_none());
        world.mark(
            "answers from an absorbed group's log",
            index <= last && is_only_there && owners.iter().any(is_absorbed),
        );
        let is_on_quorum = self.groups.get(&group).is_some_and(|agreed| index <= agreed.on_quorum);
        let is_durable = if index <= last { committed.is_some() } else { is_on_quorum };
        ensure(is_durable, "a write is durable before it is answered", || {
            format!(
                "attempt {attempt} took effect at {index}; durable index {last}, committed entry {committed:?}"
            )
        })
        .map_err(|broken| broken.in_group(group).on_node(what.node))
    }

    fn backed_up(&mut self, _: &World, backup: &TakenBackup) -> CheckResult {
        backup_cuts::check_entries(&self.groups, backup)
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        for at in world.cores() {
            if self.catch_up(world, at)? {
                crash::check(&self.cores[at.0], world, at)
                    .map_err(|broken| broken.on_node(world.node_id(at)))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::durable_member::tests::member;
    use super::*;

    #[test]
    fn detects_votes_counted_too_early() {
        let (group, at, [one, two]) = (GroupId(1), CoreAt(0), [1, 2].map(NodeId));
        let mut ledger = Durability { cores: vec![DurableCore::default()], ..Durability::default() };
        ledger.campaigns(at, group, one, Term(2), &[]).unwrap();
        for voter in [one, two] {
            let broken = ledger.campaigns(at, group, one, Term(2), &[voter]).unwrap_err();
            assert_eq!(broken.assertion, "a candidate counts only durable votes");
        }
        ledger.votes.insert((group, Term(2), one), vec![two]);
        ledger.cores[0].members.insert(group, member(&mut AgreedLog::default(), &[3]));
        ledger.campaigns(at, group, one, Term(2), &[one, two]).unwrap();
    }
}
