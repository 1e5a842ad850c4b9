//! What recovery has learned about one group so far, and the state that the group starts with.
//!
//! Entries up to the group's snapshot are already applied. Only their terms and configurations are used.

use std::collections::VecDeque;

use logdrive_shard::{
    GroupId, HardState, Intent, InvalidMembership, LogEnd, LogIndex, LogState, Lost, Membership, NodeId,
    ReplicaNumber, SnapshotMeta, Start, StartError, Term,
};
use logdrive_wal::EntryHeader;

use super::gap::Gap;
use crate::base::generation::Generation;
use crate::base::replica::LocalReplica;
use crate::base::whereabouts::Mark;
use crate::mutant;
use crate::owners::log::record::{RECORD_BYTES, note_commit, note_kind};
use crate::wire::EntryKind;
use crate::wire::groups::GroupOrigin;

/// An entry that is not known to be committed yet.
#[derive(Clone)]
pub(crate) struct TailEntry {
    pub(crate) kind: EntryKind,
    pub(crate) payload: Box<[u8]>,
    pub(crate) term: Term,
}

/// What recovery knows about a group so far.
#[derive(Clone)]
pub(crate) struct RecoveredGroup {
    state: HardState,
    pub(crate) creation_id: u32,
    pub(crate) fresh: bool,
    /// `state` was read from the current life.
    has_state: bool,
    /// The replica of this life, if a state record names it.
    replica: Option<LocalReplica>,
    log: LogState,
    /// The snapshot that was loaded before replay, or the position that `rebase` has moved it to.
    base: Option<SnapshotMeta>,
    /// Handed to the state machine up to here, the snapshot included.
    pub(crate) applied: u64,
    /// The term of the entry at `applied`.
    applied_term: Term,
    /// The highest commit index in the log's records.
    commit: u64,
    /// Entries `applied + 1 ..= log.last`, unless the log is detached.
    pub(crate) tail: VecDeque<TailEntry>,
    /// The log begins after `applied + 1`, so none of it can be applied.
    detached: bool,
    /// Acknowledged entries after `log.last` are damaged, so the log is truncated there.
    gap: Option<Gap>,
    /// The entries after the first index, up to the second, may have been replaced in an unreadable region. Later commit indexes may
    /// refer to their replacements.
    unsure: Option<(u64, u64)>,
    /// The newest term and vote may be lost.
    pub(super) in_doubt: bool,
    /// The founding configuration, if this node knows it, and those in the log.
    memberships: Vec<(LogIndex, Membership)>,
    /// The generation being replayed.
    pub(crate) generation: Generation,
    /// Bytes of the entries after the snapshot.
    pub(crate) log_bytes: u64,
    /// The mark of the newest state record, with that record.
    pub(super) mark: Option<(Mark, Box<[u8]>)>,
    /// See `remnants.rs`.
    pub(crate) is_remnant: bool,
}

fn empty_log() -> LogState {
    LogState { first: LogIndex(1), last: LogIndex(0), ..LogState::default() }
}

impl RecoveredGroup {
    pub(crate) fn new(creation_id: u32, founders: &[NodeId]) -> RecoveredGroup {
        let founding = (!founders.is_empty()).then(|| {
            Membership::founding(founders).expect("the founders were checked when the node started")
        });
        RecoveredGroup {
            state: HardState::default(),
            creation_id,
            fresh: true,
            has_state: false,
            replica: None,
            log: empty_log(),
            base: None,
            applied: 0,
            applied_term: Term(0),
            commit: 0,
            tail: VecDeque::new(),
            detached: false,
            gap: None,
            unsure: None,
            in_doubt: false,
            memberships: founding.into_iter().map(|founding| (LogIndex(0), founding)).collect(),
            generation: Generation::default(),
            log_bytes: 0,
            mark: None,
            is_remnant: false,
        }
    }

    /// A dynamic group of which nothing is known yet.
    pub(crate) fn dynamic(generation: Generation) -> RecoveredGroup {
        RecoveredGroup { generation, ..RecoveredGroup::new(0, &[]) }
    }

    /// Gives the founder of a created group its first configuration. The child of a split gets it with its first snapshot instead, and so
    /// cannot campaign without its initial state.
    pub(crate) fn on_origin(&mut self, origin: &GroupOrigin) {
        let starts_empty = origin.parent.is_none() || mutant::CHILD_STARTS_EMPTY.on();
        if starts_empty && self.replica == Some(LocalReplica::FIRST) && self.founding().is_none() {
            self.memberships.insert(0, (LogIndex(0), origin.founding()));
        }
    }

    /// A snapshot of this life was loaded.
    pub(crate) fn on_snapshot(&mut self, life: u16, snapshot: SnapshotMeta) {
        self.fresh = false;
        self.generation = Generation { life, log: 0 };
        (self.applied, self.applied_term) = (snapshot.index.0, snapshot.term);
        self.base = Some(snapshot);
    }

    /// A repeated split has made the state that this log continues. The empty replica that has run meanwhile had `state`.
    pub(crate) fn on_fork(&mut self, base: SnapshotMeta, state: HardState, replica: LocalReplica) {
        self.on_snapshot(self.generation.life, base);
        (self.state.term, self.state.vote, self.replica) = (state.term, state.vote, Some(replica));
    }

    /// Makes an ended life the remnant behind its tombstone. The log still has its `entries`.
    pub(super) fn outlive(&mut self, tombstone: &RecoveredGroup, entries: Option<(u64, u64)>) {
        let last = self.log.last.0;
        self.compacted(entries.filter(|entries| entries.1 == last).map_or(last, |(first, _)| first - 1));
        (self.state, self.creation_id, self.replica) =
            (tombstone.hard_state(), tombstone.creation_id, tombstone.replica.clone());
        (self.gap, self.in_doubt, self.is_remnant) = (None, false, true);
    }

    pub(super) fn retired_by(&self) -> Option<Membership> {
        Some(self.replica.as_ref()?.retired_by.as_ref()?.1.clone())
    }

    /// Whether its state may have keys that a later entry has given to a child.
    pub(super) fn may_have_split(&self) -> bool {
        let mut later = self.memberships.iter().filter(|known| known.0.0 > self.applied);
        self.lacks_state() || later.any(|known| matches!(known.1.intent(), Some(Intent::Split { .. })))
    }

    /// Whether its log begins beyond its state.
    pub(super) fn lacks_state(&self) -> bool {
        self.log.first.0 > self.applied + 1
    }

    /// Whether it has no state, and its log continues one at `index`.
    pub(super) fn lacks_only_state_at(&self, index: LogIndex) -> bool {
        self.applied == 0 && self.log.first <= index.next()
    }

    /// Switches to a later generation, which voids the previous log. A new life also voids everything else except term and vote.
    pub(super) fn reset_group(&mut self, generation: Generation) {
        let same_life = generation.life == self.generation.life;
        if same_life {
            self.rebase();
            self.memberships.retain(|known| known.0 == LogIndex(0));
        } else {
            self.base = None;
            (self.applied, self.applied_term, self.memberships) = (0, Term(0), Vec::new());
        }
        if !same_life {
            self.replica = None;
        }
        (self.generation, self.mark) = (generation, None);
        self.state.commit = LogIndex(0);
        self.commit = 0;
        self.log = empty_log();
        self.tail.clear();
        (self.gap, self.detached, self.fresh, self.log_bytes) = (None, false, false, 0);
        self.unsure = None;
    }

    fn base_index(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.index.0)
    }

    /// The founding configuration, if this life knows it.
    pub(crate) fn founding(&self) -> Option<Membership> {
        self.memberships.iter().find(|known| known.0 == LogIndex(0)).map(|known| known.1.clone())
    }

    /// The configuration in force at `index`.
    fn membership_at(&self, index: u64) -> Option<(LogIndex, &Membership)> {
        let base = self.base.iter().map(|base| (base.membership_index, &base.membership));
        let known = self.memberships.iter().map(|known| (known.0, &known.1));
        known.chain(base).filter(|known| known.0.0 <= index).max_by_key(|known| known.0)
    }

    /// Treats the applied state as if it were a snapshot. Its term is that of the last applied entry: the log may be compacted
    /// beyond that entry, and then knows only later terms.
    fn rebase(&mut self) {
        let index = LogIndex(self.applied);
        if index.0 <= self.base_index() {
            return;
        }
        let term = self.applied_term;
        let Some((membership_index, membership)) = self.membership_at(self.applied) else { return };
        let membership = membership.clone();
        self.base = Some(SnapshotMeta { index, term, membership, membership_index });
    }

    /// Joins snapshot and log into the group's starting state.
    pub(crate) fn start(&mut self) -> Result<Start, StartError> {
        let reached = self.log.first.0 <= self.applied + 1;
        if reached && self.base_index() + 1 < self.log.first.0 {
            // The log was compacted for a newer snapshot than this one, but all compacted entries were still readable.
            self.rebase();
        }
        if self.log.last.0 < self.applied {
            // Applied entries were being rewritten when the process ended.
            self.rebase();
        }
        Start::join(self.base.as_ref(), self.log.clone(), self.hard_state(), self.memberships.clone())
    }

    /// The starting state when snapshot and log do not match: the snapshot alone, if there is a trusted one, and a record of where
    /// the log once ended.
    pub(crate) fn start_without_log(&mut self, trusts_snapshot: bool) -> Start {
        if trusts_snapshot {
            // Committed entries that were read before the compaction are already in the state.
            self.rebase();
        } else {
            self.base = None;
        }
        let mut hard_state = self.hard_state();
        let last = self.log.term_runs.last().map_or(self.log.prev_term, |run| run.1);
        let term = if last.0 > 0 { last } else { hard_state.term };
        let base = self.base.as_ref();
        let (index, prev_term) = base.map_or_else(Default::default, |base| (base.index, base.term));
        let floor = Lost::floor_of_damage(LogEnd { term, index: self.log.last }, index);
        hard_state.lost.log = hard_state.lost.log.max(Some(floor));
        let founding = self.founding().map(|founding| (LogIndex(0), founding));
        let own = base.map(|base| (base.membership_index, base.membership.clone()));
        hard_state.commit = index;
        hard_state.term = hard_state.term.max(prev_term);
        self.tail.clear();
        (self.applied, self.applied_term) = (index.0, prev_term);
        Start {
            log: LogState { first: index.next(), last: index, prev_term, term_runs: Vec::new() },
            hard_state,
            applied: index,
            memberships: own.or(founding).into_iter().collect(),
            log_is_void: true,
        }
    }

    /// This node's replica. If the disk lost every state record, it is the one that the configurations name.
    pub(crate) fn replica(&mut self, me: NodeId, memberships: &[(LogIndex, Membership)]) -> LocalReplica {
        self.replica.take().unwrap_or_else(|| {
            let named = memberships.iter().map(|known| known.1.number_of(me)).max().unwrap_or_default();
            let number = named.max(ReplicaNumber::FIRST);
            LocalReplica { number, lowest: number, ..LocalReplica::FIRST }
        })
    }

    /// The term in the log's state record.
    pub(crate) fn saved_term(&self) -> Term {
        self.state.term
    }

    /// The last entry of the log as it was found.
    pub(crate) fn log_last(&self) -> LogIndex {
        self.log.last
    }

    /// Takes the next entry; one at or below an earlier index replaces the log from there on.
    pub(crate) fn entry(
        &mut self,
        group: GroupId,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<(), InvalidMembership> {
        let index = header.index;
        self.fresh = false;
        if index > self.log.last.0 + 1
            && let Some(gap) = &mut self.gap
        {
            // This entry follows the damage. It is unusable without the missing ones, but it was acknowledged.
            (gap.last, gap.term) = (index, Some(Term(header.tag)));
            gap.held.split_off(&index);
            gap.hold(header, payload);
            return Ok(());
        }
        self.gap = None;
        if self.log.last < self.log.first && index > self.log.last.0 + 1 {
            // This is the first entry that remains of the log.
            (self.log.first, self.log.last) = (LogIndex(index), LogIndex(index - 1));
            self.log.prev_term = Term(0);
            self.detached = index > self.applied + 1;
        }
        assert!(
            index <= self.log.last.0 + 1 && self.may_replace(index, Term(header.tag)),
            "group {group}: entry {index} of term {} after {} with {} committed",
            header.tag,
            self.log.last,
            self.applied
        );
        self.cut(index);
        if index < self.log.first.0 {
            // The entry was damaged and a snapshot covers it, but the leader sent it again anyway. The log begins with it.
            (self.log.first, self.log.prev_term) = (LogIndex(index), Term(0));
        }
        self.log.last = LogIndex(index);
        let runs = &mut self.log.term_runs;
        if runs.last().is_none_or(|run| run.1.0 != header.tag) {
            runs.push((LogIndex(index), Term(header.tag)));
        } else if self.unsure.is_some_and(|unsure| unsure.1 + 1 == index) {
            // Both entries are from one leader, so a log with this one has all the earlier ones too (Log Matching). Without this
            // rule, a group would hold back everything after a hole, which may be a lot.
            self.unsure = None;
        }
        let kind = note_kind(header.note);
        let is_known = self.memberships.last().is_some_and(|newest| newest.0.0 >= index);
        if kind == EntryKind::Config && !is_known {
            self.memberships.push((LogIndex(index), Membership::decode(payload)?));
        }
        if index > self.applied && !self.detached {
            self.tail.push_back(TailEntry { kind, payload: payload.into(), term: Term(header.tag) });
            self.log_bytes += payload.len() as u64 + RECORD_BYTES;
        }
        self.commit = self.commit.max(note_commit(header.note).0);
        Ok(())
    }

    /// Records of unknown streams were lost here, so any entry that is not known to be committed may have been replaced.
    pub(super) fn unknown_lost(&mut self) {
        let known = self.unsure.map_or(self.commit.max(self.applied), |unsure| unsure.0);
        self.unsure = (known < self.log.last.0).then_some((known, self.log.last.0));
    }

    /// The last index that is safe to apply.
    fn apply_limit(&self) -> u64 {
        let known = self.unsure.filter(|unsure| self.applied <= unsure.1).map_or(u64::MAX, |unsure| unsure.0);
        self.commit.min(self.log.last.0).min(known)
    }

    /// Entries `first ..= last` were acknowledged and are unreadable. A follower needs a contiguous log, so it is truncated before
    /// them, and the group learns where it once ended.
    pub(crate) fn damaged(&mut self, first: u64, last: u64) {
        self.fresh = false;
        let base = self.base_index();
        if self.log.last.0 < base && first <= base {
            // Entries that the snapshot covers are not missing.
            let prev_term =
                if last >= base { self.base.as_ref().map_or(Term(0), |base| base.term) } else { Term(0) };
            let index = LogIndex(last.min(base));
            self.log = LogState { first: index.next(), last: index, prev_term, term_runs: Vec::new() };
        }
        if last <= base {
            return;
        }
        let first = if self.has_applied_entries() { first } else { first.max(self.applied + 1) };
        let first = first.max(self.log.first.0);
        if first <= self.log.last.0 {
            self.cut(first);
        }
        let gap = self.gap.get_or_insert_default();
        gap.held.split_off(&first);
        if last > gap.last {
            (gap.last, gap.term) = (last, None);
        }
    }

    /// Takes a damaged entry that was rewritten later. The last missing one closes the gap.
    pub(super) fn repaired(
        &mut self,
        group: GroupId,
        header: EntryHeader,
        payload: &[u8],
    ) -> Result<(), InvalidMembership> {
        let Some(gap) = self.gap.as_mut().filter(|gap| gap.last != u64::MAX) else { return Ok(()) };
        if header.index <= self.log.last.0 || header.index > gap.last {
            return Ok(());
        }
        gap.hold(header, payload);
        self.close_gap(group)
    }

    /// Extends the log over the gap if no entry is missing any more.
    pub(super) fn close_gap(&mut self, group: GroupId) -> Result<(), InvalidMembership> {
        let last = self.log.last.0;
        let Some(gap) = self.gap.as_mut().filter(|gap| gap.last != u64::MAX && gap.last > last) else {
            return Ok(());
        };
        // Skip the entries that were compacted meanwhile, or are in a snapshot.
        gap.held = gap.held.split_off(&(last + 1));
        if gap.held.len() as u64 != gap.last - last {
            return Ok(());
        }
        let held = std::mem::take(&mut gap.held);
        self.gap = None;
        for (header, payload) in held.into_values() {
            self.entry(group, header, &payload)?;
        }
        Ok(())
    }

    /// Whether entries of this log have been applied, which proves that it is committed up to there.
    fn has_applied_entries(&self) -> bool {
        self.applied > self.base_index()
    }

    /// Whether the entry at `index` may be rewritten with this term. A committed entry can appear again, unchanged: an earlier start
    /// could not read it, truncated the log, and got it from the leader, and now both copies are readable. The state keeps what it
    /// has applied. If the log ends before that, the state counts as a snapshot that is ahead of it.
    fn may_replace(&self, index: u64, term: Term) -> bool {
        if index > self.applied || !self.has_applied_entries() {
            return true;
        }
        let run = self.log.term_runs.iter().rfind(|run| run.0.0 <= index);
        run.filter(|_| index <= self.log.last.0).is_none_or(|run| run.1 == term)
    }

    /// Truncates the log from `index` on. Applied configurations stay.
    fn cut(&mut self, index: u64) {
        self.tail.truncate(index.saturating_sub(self.applied + 1) as usize);
        self.unsure = self
            .unsure
            .map(|(known, last)| (known, last.min(index - 1)))
            .filter(|(known, last)| known < last);
        let committed = if self.has_applied_entries() { self.applied } else { 0 };
        while self.memberships.last().is_some_and(|newest| newest.0.0 >= index && newest.0.0 > committed) {
            self.memberships.pop();
        }
        self.log.last = LogIndex(index - 1);
        while self.log.term_runs.last().is_some_and(|run| run.0.0 >= index) {
            self.log.term_runs.pop();
        }
    }

    /// The hard state that the group starts with, and what it lost.
    pub(crate) fn hard_state(&self) -> HardState {
        let log = &self.log;
        let mut state = self.state;
        if mutant::LOSS_UNNOTICED.on() {
            state.commit = LogIndex(self.commit.min(log.last.0));
            return state;
        }
        let found = self.gap.as_ref().map(|gap| LogEnd {
            // The term of an entry that cannot be read is at most the one of the hard state.
            term: gap.term.unwrap_or(state.term).max(log.term_runs.last().map_or(Term(0), |run| run.1)),
            index: LogIndex(gap.last),
        });
        state.lost.log = state.lost.log.max(found.map(|end| Lost::floor_of_damage(end, log.last)));
        state.lost.state |= self.in_doubt;
        if state.lost.state {
            state.term = state.term.max(log.term_runs.last().map_or(log.prev_term, |run| run.1));
        }
        state.commit = LogIndex(self.commit.min(log.last.0)).max(state.commit);
        if state.lost.log.is_some() {
            state.commit = state.commit.min(log.last);
        }
        state
    }

    /// A compaction within the log proves that its entries were committed, because a snapshot covered them. (A snapshot that
    /// replaced the log is recorded after the last entry, or in a stream whose successor is known by then.)
    pub(super) fn committed_if_cut(&mut self, index: u64) {
        if index <= self.log.last.0 {
            self.commit = self.commit.max(index);
        }
    }

    /// Entries up to `index` are gone.
    pub(crate) fn compacted(&mut self, index: u64) {
        let has_applied_entries = self.has_applied_entries();
        let log = &mut self.log;
        if index < log.first.0 {
            return;
        }
        let run = log.term_runs.iter().rev().find(|run| run.0.0 <= index);
        // A snapshot may have replaced an entry that was never in this log. Its term is then unknown.
        let is_known = index <= log.last.0;
        if !is_known {
            // Uncommitted configurations are invalid too: the snapshot may have diverged from this log before them.
            let applied = if has_applied_entries { self.applied } else { 0 };
            let committed = self.commit.min(log.last.0).max(applied);
            self.memberships.retain(|known| known.0.0 <= committed);
        }
        log.prev_term = run.filter(|_| is_known).map_or(Term(0), |run| run.1);
        log.first = LogIndex(index + 1);
        log.last = log.last.max(LogIndex(index));
        let kept = log.term_runs.partition_point(|run| run.0.0 <= index + 1).saturating_sub(1);
        log.term_runs.drain(..kept);
        match log.term_runs.first_mut() {
            Some(run) if log.last >= log.first => run.0 = run.0.max(log.first),
            _ => log.term_runs.clear(),
        }
        if index > self.applied {
            self.detached = true;
            self.tail.clear();
        }
    }

    /// Takes a state record of the current generation.
    pub(crate) fn on_state(&mut self, state: HardState, creation_id: u32, replica: LocalReplica) {
        (self.fresh, self.has_state) = (false, true);
        (self.state, self.creation_id, self.replica) = (state, creation_id, Some(replica));
        if self.unsure.is_some() && state.lost.log.is_some() {
            // An earlier start found that entries were lost, and kept only those that it was sure of. Older commit indexes may refer
            // to the lost entries, while the entries that it dropped are still readable.
            self.commit = self.applied;
        }
        self.commit = self.commit.max(state.commit.0);
    }

    /// Takes term and vote from an earlier generation, unless the current one has a state record.
    pub(super) fn inherit_state(&mut self, state: HardState, creation_id: u32) {
        if !self.has_state {
            self.state = HardState { commit: LogIndex(0), ..state };
            self.creation_id = creation_id;
        }
    }

    /// The newest term and vote may be lost.
    pub(crate) fn doubt_state(&mut self) {
        (self.fresh, self.in_doubt) = (false, true);
    }

    /// The whole log has been read. Returns whether entries were held back as possibly replaced.
    pub(super) fn end_uncertainty(&mut self) -> bool {
        self.unsure.take().is_some()
    }

    /// Takes the next entry that is safe to apply, and counts it as applied.
    #[inline]
    pub(super) fn pop_committed(&mut self) -> Option<TailEntry> {
        if self.detached || self.applied >= self.apply_limit() {
            return None;
        }
        let entry = self.tail.pop_front()?;
        self.applied += 1;
        self.applied_term = entry.term;
        Some(entry)
    }
}

#[cfg(test)]
#[path = "replay_tests.rs"]
mod tests;
