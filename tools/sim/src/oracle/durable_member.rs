//! A member's log, term and vote as read from the medium: the state that would survive a power loss.

use std::collections::VecDeque;

use logdrive::wire::EntryKind;
use logdrive_shard::{GroupId, LogIndex, NodeId, Term};
use logdrive_wal::offline::{Record, RecordKind};

use super::log_agreement::{AgreedLog, EntryDigest};
use crate::check::{CheckResult, ensure};

/// Splits a stream number into its group and an increasing log generation. From the low bits up, the number
/// holds the group, the count of replica resets, and the count of log resets since.
pub(super) fn life_of(stream: u64) -> (GroupId, u32) {
    let (lives, logs) = ((stream >> 32) as u16, (stream >> 48) as u16);
    (GroupId(stream & u64::from(u32::MAX)), u32::from(lives) << 16 | u32::from(logs))
}

/// The stream of a group's log generation.
pub(super) fn stream_of(group: GroupId, life: u32) -> u64 {
    u64::from(life & 0xFFFF) << 48 | u64::from(life >> 16) << 32 | group.0
}

/// The kind of an entry, in the lowest bits of its note.
pub(super) fn kind_of(record: &Record<'_>) -> EntryKind {
    EntryKind::from_number((record.note & 3) as u8).unwrap_or(EntryKind::Payload)
}

/// The rest of a dynamic group's state record, after the version, the founders and the parent.
fn without_origin(blob: &[u8]) -> Option<&[u8]> {
    let ([founders, copies], rest) = blob.strip_prefix(&[4])?.split_first_chunk()?;
    let (parent, rest) =
        rest.get(4 * (usize::from(*founders) + usize::from(*copies))..)?.split_first_chunk::<8>()?;
    rest.get(if *parent == [0; 8] { 0 } else { 20 }..)
}

/// What a move between cores has put before a state record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mark {
    /// The replica is on this core, in this life.
    Away(u16, u16),
    Copying,
    Copied,
}

fn split_mark(blob: &[u8]) -> (Option<Mark>, &[u8]) {
    match *blob {
        [5, 0, a, b, c, d, ref rest @ ..] => {
            (Some(Mark::Away(u16::from_le_bytes([a, b]), u16::from_le_bytes([c, d]))), rest)
        }
        [5, kind, _, _, _, _, ref rest @ ..] => {
            (Some(if kind == 1 { Mark::Copying } else { Mark::Copied }), rest)
        }
        _ => (None, blob),
    }
}

/// The durable part of a member.
#[derive(Clone, Debug, Default)]
pub(super) struct DurableMember {
    /// The log's generation on this node.
    life: u32,
    /// The last compacted index.
    compacted: u64,
    /// Position of the newest compaction record. Without it, compacted entries could reappear or the log's
    /// start be lost.
    compacted_at: Option<u64>,
    /// Index of the durable snapshot. An installed snapshot may be ahead of the log.
    snapshot: u64,
    /// The entries after `compacted`, each with its log position.
    entries: VecDeque<(EntryDigest, u64)>,
    /// Positions of entries being rewritten. They take effect together.
    copies: Vec<(u64, u64)>,
    /// Entries were moved one by one since the last complete rewrite. Recovery then adopts each copy by itself.
    is_scattered: bool,
    /// A rewrite has begun, and not ended.
    pub(super) is_rewritten: bool,
    /// The replica has a tombstone, but its entries are not discarded yet.
    pub(super) has_dead_entries: bool,
    /// The durable term; `state_at` is the position of the term and vote.
    term: Term,
    vote: NodeId,
    state_at: Option<u64>,
    /// The member lost data, so its earlier promises are not checked.
    pub(super) in_doubt: bool,
    /// The last state record is that of a replica, not a tombstone.
    pub(super) has_replica: bool,
    /// The mark of the last state record.
    pub(super) mark: Option<Mark>,
    /// The entries of this replica's previous log, kept until the new log's start is known.
    left: Vec<(LogIndex, EntryDigest)>,
    /// The last index of the previous, removed replica.
    buried_last: LogIndex,
    /// Entries up to here have been compared with the committed log.
    compared: u64,
    /// Index of the last configuration in the log.
    config: u64,
}

impl DurableMember {
    /// The log's generation on this node.
    pub(super) fn life(&self) -> u32 {
        self.life
    }

    /// The last compacted index.
    pub(super) fn compacted(&self) -> u64 {
        self.compacted
    }

    pub(super) fn is_scattered(&self) -> bool {
        self.is_scattered
    }

    /// The last entry of the log.
    pub(super) fn log_last(&self) -> LogIndex {
        LogIndex(self.compacted + self.entries.len() as u64)
    }

    /// The last index in the log or the snapshot.
    pub(super) fn last(&self) -> LogIndex {
        self.log_last().max(LogIndex(self.snapshot))
    }

    /// Whether the previous replica held this index and nothing has been appended since its removal.
    pub(super) fn was_acknowledged(&self, index: LogIndex) -> bool {
        self.last() == LogIndex(0) && index <= self.buried_last
    }

    /// Whether the previous replica's log ended at this index, and nothing has been appended since.
    pub(super) fn has_buried(&self, last: LogIndex) -> bool {
        self.entries.is_empty() && last > LogIndex(0) && last == self.buried_last
    }

    /// Records the newest durable snapshot.
    pub(super) fn has_snapshot(&mut self, index: LogIndex) {
        self.snapshot = index.0;
    }

    /// An entry.
    pub(super) fn entry(&self, index: LogIndex) -> Option<EntryDigest> {
        let place = index.0.checked_sub(self.compacted + 1)?;
        self.entries.get(usize::try_from(place).ok()?).map(|(entry, _)| *entry)
    }

    /// Whether the member has this entry or has compacted it.
    pub(super) fn holds(&self, index: LogIndex, term: Term) -> bool {
        index.0 <= self.compacted.max(self.snapshot)
            || self.entry(index).is_some_and(|entry| entry.term == term)
    }

    /// The lowest term that it could restart in.
    pub(super) fn term(&self) -> Term {
        self.term.max(self.entries.back().map_or(Term(0), |(last, _)| last.term))
    }

    /// Whether it would restart with this vote, or in a later term.
    pub(super) fn voted(&self, term: Term, candidate: NodeId) -> bool {
        self.term() > term || (self.term == term && self.vote == candidate)
    }

    /// Index of the last configuration in the log; 0 if none is known.
    pub(super) fn config(&self) -> LogIndex {
        LogIndex(self.config)
    }

    /// Position of the oldest record still needed.
    pub(super) fn needs_from(&self) -> Option<u64> {
        self.entries.iter().map(|(_, at)| *at).chain(self.state_at).chain(self.compacted_at).min()
    }

    /// All entries.
    pub(super) fn entries(&self) -> impl Iterator<Item = (LogIndex, EntryDigest)> {
        (self.compacted + 1..).map(LogIndex).zip(self.entries.iter().map(|(entry, _)| *entry))
    }

    /// A record of the group became durable.
    pub(super) fn take(&mut self, agreed: &mut AgreedLog, life: u32, record: &Record<'_>) -> CheckResult {
        if life < self.life {
            self.has_dead_entries = false;
            return Ok(());
        }
        if life > self.life {
            // The old log is discarded; the term and vote are kept.
            let is_new_log = life >> 16 == self.life >> 16;
            let left = if is_new_log { self.entries().collect() } else { Vec::new() };
            // A removal and the next replica's creation are two lives, and replies can wait for both.
            let buried_last =
                if is_new_log || self.last() == LogIndex(0) { self.buried_last } else { self.last() };
            let has_dead_entries = !is_new_log && !self.entries.is_empty();
            let DurableMember { term, vote, snapshot, .. } = *self;
            *self = DurableMember {
                life,
                term,
                vote,
                snapshot,
                left,
                buried_last,
                has_dead_entries,
                ..DurableMember::default()
            };
        }
        match record.kind {
            RecordKind::Entry => {
                let kind = kind_of(record);
                let crc = crc32c::crc32c(record.payload);
                self.append(
                    agreed,
                    record.index,
                    EntryDigest { term: Term(record.tag), kind, crc },
                    record.lsn,
                )
            }
            RecordKind::State => self.put_state(record.payload, record.lsn),
            RecordKind::StateCopy => {
                self.state_at = Some(record.lsn);
                Ok(())
            }
            RecordKind::Compacted => {
                self.compact(record.index);
                self.compacted_at = Some(record.lsn);
                let left = std::mem::take(&mut self.left);
                let behind = left.iter().filter(|(index, _)| index.0 > record.index);
                behind.clone().try_for_each(|&(index, entry)| {
                    ensure(!agreed.is_committed(index, entry), "committed entries are never replaced", || {
                        format!(
                            "{entry:?} at {index} is committed, but the log restarts after {}",
                            record.index
                        )
                    })
                })
            }
            RecordKind::RewriteBegin => {
                self.is_rewritten = true;
                self.copies.clear();
                Ok(())
            }
            RecordKind::Copy if !self.is_scattered => {
                self.copies.push((record.index, record.lsn));
                let same = self.entry(LogIndex(record.index)).is_none_or(|entry| {
                    entry.term.0 == record.tag && entry.crc == crc32c::crc32c(record.payload)
                });
                ensure(same, "a copied entry matches the original", || format!("index {}", record.index))
            }
            RecordKind::Copy | RecordKind::Moved => {
                self.scatter();
                let (crc, mut same) = (crc32c::crc32c(record.payload), true);
                if let Some(place) = record.index.checked_sub(self.compacted + 1)
                    && let Some((entry, at)) = self.entries.get_mut(place as usize)
                {
                    same = entry.term.0 == record.tag && entry.crc == crc;
                    *at = record.lsn;
                }
                ensure(same, "a copied entry matches the original", || format!("index {}", record.index))
            }
            RecordKind::RewriteEnd => {
                (self.is_scattered, self.is_rewritten) = (false, false);
                self.adopt_copies();
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// From now on recovery adopts each copy by itself, even those of a rewrite that was abandoned.
    pub(super) fn scatter(&mut self) {
        self.is_scattered = true;
        self.adopt_copies();
    }

    /// Moves entries to their copies, unless they were overwritten since.
    fn adopt_copies(&mut self) {
        for (index, at) in std::mem::take(&mut self.copies) {
            if let Some(place) = index.checked_sub(self.compacted + 1)
                && let Some(entry) = self.entries.get_mut(place as usize)
            {
                entry.1 = entry.1.max(at);
            }
        }
    }

    fn append(&mut self, agreed: &mut AgreedLog, index: u64, entry: EntryDigest, at: u64) -> CheckResult {
        let last = self.log_last().0;
        if index > last + 1 {
            // The log resumes after a snapshot.
            (self.compacted, self.compared) = (index - 1, self.compared.max(index - 1));
            self.entries.clear();
        }
        for replaced in index.max(self.compacted + 1)..=last {
            let old = self.entry(LogIndex(replaced));
            let stays = replaced == index && old == Some(entry);
            let was_agreed = old.is_some_and(|old| agreed.is_committed(LogIndex(replaced), old));
            ensure(stays || !was_agreed, "committed entries are never replaced", || {
                format!("{old:?} at {replaced} is committed, but {entry:?} is written at {index}")
            })?;
        }
        if index <= self.compacted {
            self.compacted = index.saturating_sub(1);
        }
        self.entries.truncate((index - 1 - self.compacted) as usize);
        self.compared = self.compared.min(index - 1);
        if self.config >= index {
            let configs = self.entries().filter(|(_, entry)| entry.kind == EntryKind::Config);
            self.config = configs.last().map_or(0, |(index, _)| index.0);
        }
        if entry.kind == EntryKind::Config {
            self.config = index;
        }
        let previous = self.entries.back().map(|(previous, _)| previous.term);
        self.entries.push_back((entry, at));
        ensure(
            previous.is_none_or(|previous| previous <= entry.term),
            "terms never decrease along a log",
            || format!("{:?} at {index} after {previous:?}", entry.term),
        )?;
        agreed.appended(LogIndex(index), entry, previous)
    }

    /// Parses the prefix common to all versions: creation id (4 bytes) at offset 4, term (8), commit (8),
    /// vote (4).
    fn put_state(&mut self, blob: &[u8], at: u64) -> CheckResult {
        let (mark, blob) = split_mark(blob);
        let blob = without_origin(blob).unwrap_or(blob);
        if mark == Some(Mark::Copying) {
            // What the core had of the group before does not count.
            *self = DurableMember { life: self.life, ..DurableMember::default() };
        }
        self.mark = mark;
        let term = blob.get(8..16).and_then(|bytes| Some(u64::from_le_bytes(bytes.try_into().ok()?)));
        let vote = blob.get(24..28).and_then(|bytes| Some(u32::from_le_bytes(bytes.try_into().ok()?)));
        let (Some(term), Some(vote)) = (term.map(Term), vote.map(NodeId)) else {
            return ensure(false, "a hard state can be decoded", || format!("{blob:?}"));
        };
        self.has_replica = mark.is_none() && (blob[0] < 3 || blob.get(28..32) != Some(&[0; 4]));
        self.in_doubt |= blob[0] > 1 && blob[1] != 0;
        let before = (self.term, self.vote);
        (self.term, self.vote, self.state_at) = (term, vote, Some(at));
        let grows = term > before.0 || term == before.0 && (before.1 == vote || !before.1.is_some());
        ensure(grows || self.in_doubt, "term and vote never go back", || {
            format!("{before:?} on the disk is followed by {:?}", (term, vote))
        })
    }

    fn compact(&mut self, index: u64) {
        while self.compacted < index {
            if self.entries.pop_front().is_none() {
                self.compacted = index;
                return;
            }
            self.compacted += 1;
        }
    }

    /// Checks that durable entries up to `commit` match those committed elsewhere. `term_at` reads the
    /// in-memory log, which starts at `first`. Entries about to be replaced by a write or snapshot in flight
    /// are skipped.
    pub(super) fn commits(
        &mut self,
        agreed: &mut AgreedLog,
        commit: LogIndex,
        first: LogIndex,
        term_at: impl Fn(LogIndex) -> Option<Term>,
    ) -> CheckResult {
        let end = commit.min(self.log_last()).0;
        // A snapshot may conflict with entries whose removal is not yet durable.
        let from = self.compared.max(self.compacted).max(self.snapshot).max(first.0.saturating_sub(1));
        for index in from + 1..=end {
            let Some(entry) = self.entry(LogIndex(index)) else { continue };
            if term_at(LogIndex(index)).is_some_and(|term| term != entry.term) {
                break;
            }
            agreed.commits(LogIndex(index), entry)?;
            self.compared = index;
        }
        Ok(())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn entry(term: u64, crc: u32) -> EntryDigest {
        EntryDigest { term: Term(term), kind: EntryKind::Payload, crc }
    }

    /// A member with entries of these terms, their checksums equal to their indexes.
    pub(in super::super) fn member(agreed: &mut AgreedLog, terms: &[u64]) -> DurableMember {
        let mut member = DurableMember::default();
        for (index, &term) in (1..).zip(terms) {
            member.append(agreed, index, entry(term, index as u32), index * 100).unwrap();
        }
        member
    }

    fn state(term: u64, vote: u32) -> Vec<u8> {
        let mut blob = vec![0; 32];
        blob[0] = 1;
        blob[8..16].copy_from_slice(&term.to_le_bytes());
        blob[24..28].copy_from_slice(&vote.to_le_bytes());
        blob
    }

    #[test]
    fn detects_term_or_vote_regression() {
        let mut member = DurableMember::default();
        for (term, vote) in [(1, 0), (1, 2), (1, 2), (3, 1)] {
            member.put_state(&state(term, vote), 0).unwrap();
        }
        assert!(member.voted(Term(3), NodeId(1)) && !member.voted(Term(3), NodeId(2)));
        for (term, vote) in [(3, 2), (3, 0), (2, 1)] {
            let broken = member.clone().put_state(&state(term, vote), 0).unwrap_err();
            assert_eq!(broken.assertion, "term and vote never go back");
        }
    }

    #[test]
    fn detects_replaced_committed_entry() {
        let mut agreed = AgreedLog::default();
        let mut member = member(&mut agreed, &[1, 1, 1]);
        member.commits(&mut agreed, LogIndex(2), LogIndex(1), |_| None).unwrap();
        member.clone().append(&mut agreed, 3, entry(2, 9), 0).unwrap();
        for index in [1, 2] {
            let broken = member.clone().append(&mut agreed, index, entry(2, 9), 0).unwrap_err();
            assert_eq!(broken.assertion, "committed entries are never replaced");
        }
    }

    #[test]
    fn new_life_sorts_after_new_log_of_old_life() {
        let (life, log) = (1 << 32 | 7, 1 << 48 | 7);
        assert!(life_of(7) < life_of(log) && life_of(log) < life_of(life));
        for stream in [7, life, log, 3 << 48 | 2 << 32 | 9] {
            let (group, life) = life_of(stream);
            assert_eq!(stream_of(group, life), stream);
        }
    }

    #[test]
    fn needed_log_position_tracks_compaction_and_rewrite() {
        let mut agreed = AgreedLog::default();
        let mut member = member(&mut agreed, &[1, 1, 2]);
        assert_eq!(member.needs_from(), Some(100));
        member.compact(1);
        assert_eq!((member.needs_from(), member.last()), (Some(200), LogIndex(3)));
        assert!(member.holds(LogIndex(1), Term(9)) && !member.holds(LogIndex(3), Term(1)));
        member.copies = vec![(2, 900), (3, 950)];
        let end = Record {
            lsn: 1_000,
            kind: RecordKind::RewriteEnd,
            stream: 1,
            index: 2,
            tag: 3,
            note: 0,
            payload: &[],
        };
        member.take(&mut agreed, 0, &end).unwrap();
        assert_eq!(member.needs_from(), Some(900));
        let compacted = |index, lsn| Record { lsn, kind: RecordKind::Compacted, index, ..end };
        member.take(&mut agreed, 0, &compacted(1, 800)).unwrap();
        assert_eq!(member.needs_from(), Some(800), "the compaction record is needed");
        member.take(&mut agreed, 0, &compacted(3, 1_100)).unwrap();
        assert_eq!((member.needs_from(), member.last()), (Some(1_100), LogIndex(3)));
    }
}
