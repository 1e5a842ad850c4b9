//! Log matching: entries with the same index and term are identical, and all members commit the same entries.

use std::collections::{BTreeMap, BTreeSet};

use logdrive::wire::EntryKind;
use logdrive_shard::{LogIndex, Term};

use crate::check::{CheckResult, Violation, ensure};

/// One group's entries across all members and restarts.
#[derive(Debug, Default)]
pub(super) struct AgreedLog {
    /// Entries by index and term, each with its predecessor's term if known.
    seen: BTreeMap<(LogIndex, Term), (EntryDigest, Option<Term>)>,
    committed: BTreeMap<LogIndex, EntryDigest>,
    /// The highest commit index of a leader that was found on a quorum of disks.
    pub(super) on_quorum: LogIndex,
    /// Indexes of configurations that are committed.
    changes: BTreeSet<LogIndex>,
    /// Checksums of configurations, by index and term of their entries.
    configs: BTreeMap<(LogIndex, Term), u32>,
}

impl AgreedLog {
    /// Records that a member holds this entry after one of term `previous`.
    pub(super) fn appended(
        &mut self,
        index: LogIndex,
        entry: EntryDigest,
        previous: Option<Term>,
    ) -> CheckResult {
        let first = self.seen.entry((index, entry.term)).or_insert((entry, previous));
        first.1 = first.1.or(previous);
        let matches = first.0 == entry && previous.is_none_or(|previous| first.1 == Some(previous));
        ensure(matches, "logs match", || {
            format!("{entry:?} at {index} after {previous:?}; elsewhere {:?} after {:?}", first.0, first.1)
        })?;
        match entry.kind {
            EntryKind::Config => self.configured(index, entry.term, entry.crc),
            _ => Ok(()),
        }
    }

    /// Records the checksum of a configuration seen in force or on disk for this index and term.
    pub(super) fn configured(&mut self, index: LogIndex, term: Term, crc: u32) -> CheckResult {
        let first = *self.configs.entry((index, term)).or_insert(crc);
        ensure(first == crc, "a configuration is the same everywhere", || {
            format!("checksum {crc:#x} at {index} of term {term}; elsewhere {first:#x}")
        })
    }

    /// Records that a member considers this entry committed.
    pub(super) fn commits(&mut self, index: LogIndex, entry: EntryDigest) -> CheckResult {
        let first = *self.committed.entry(index).or_insert(entry);
        if first.kind == EntryKind::Config {
            self.changes.insert(index);
        }
        ensure(first == entry, "all members commit the same entries", || {
            format!("{first:?} and {entry:?} at {index}")
        })
    }

    /// Records that a leader has committed an entry that only other disks hold. Returns false if none that can be read has it.
    pub(super) fn commits_elsewhere(&mut self, index: LogIndex, term: Term) -> Result<bool, Box<Violation>> {
        let Some(&(entry, _)) = self.seen.get(&(index, term)) else { return Ok(false) };
        self.commits(index, entry).map(|()| true)
    }

    /// Checks that no committed configuration up to `commit` is newer than the one at `in_force`.
    pub(super) fn in_force(&self, in_force: LogIndex, commit: LogIndex) -> CheckResult {
        let newest = self.changes.range(..=commit).next_back().copied().unwrap_or_default();
        ensure(in_force >= newest, "a committed configuration is in force", || {
            format!("configuration {in_force} is in force, but {newest} is committed (commit index {commit})")
        })
    }

    /// The committed entry at an index, if a member has reported it.
    pub(super) fn committed(&self, index: LogIndex) -> Option<EntryDigest> {
        self.committed.get(&index).copied()
    }

    /// Whether exactly this entry is committed.
    pub(super) fn is_committed(&self, index: LogIndex, entry: EntryDigest) -> bool {
        self.committed(index) == Some(entry)
    }
}

/// An entry, without its bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryDigest {
    /// Its term.
    pub(super) term: Term,
    /// Its kind.
    pub(super) kind: EntryKind,
    /// Checksum of its payload.
    pub(super) crc: u32,
}

#[cfg(test)]
mod tests {
    use super::super::durable_member::tests::{entry, member};
    use super::*;

    #[test]
    fn detects_log_mismatch() {
        let mut agreed = AgreedLog::default();
        member(&mut agreed, &[1, 1, 2]);
        member(&mut agreed, &[1, 1, 1]);
        let other = agreed.appended(LogIndex(2), entry(1, 77), Some(Term(1))).unwrap_err();
        assert_eq!(other.assertion, "logs match");
        let after = agreed.appended(LogIndex(3), entry(2, 3), Some(Term(2))).unwrap_err();
        assert_eq!(after.assertion, "logs match");
    }

    #[test]
    fn detects_conflicting_commits_at_one_index() {
        let mut agreed = AgreedLog::default();
        let (mut one, mut other) = (member(&mut agreed, &[1, 1, 2]), member(&mut agreed, &[1, 1, 1]));
        one.commits(&mut agreed, LogIndex(3), LogIndex(1), |_| None).unwrap();
        other.commits(&mut agreed, LogIndex(2), LogIndex(1), |_| None).unwrap();
        other.commits(&mut agreed, LogIndex(3), LogIndex(1), |_| Some(Term(2))).unwrap();
        let broken = other.commits(&mut agreed, LogIndex(3), LogIndex(1), |_| None).unwrap_err();
        assert_eq!(broken.assertion, "all members commit the same entries");
    }

    #[test]
    fn detects_conflicting_configurations_for_one_entry() {
        let mut agreed = AgreedLog::default();
        agreed.configured(LogIndex(3), Term(2), 7).unwrap();
        agreed.configured(LogIndex(3), Term(3), 8).unwrap();
        let broken = agreed.configured(LogIndex(3), Term(2), 9).unwrap_err();
        assert_eq!(broken.assertion, "a configuration is the same everywhere");
        let other = EntryDigest { kind: EntryKind::Config, ..entry(3, 9) };
        let broken = agreed.appended(LogIndex(3), other, None).unwrap_err();
        assert_eq!(broken.assertion, "a configuration is the same everywhere");
    }

    #[test]
    fn detects_member_missing_committed_configuration() {
        let mut agreed = AgreedLog::default();
        agreed.commits(LogIndex(3), EntryDigest { kind: EntryKind::Config, ..entry(1, 3) }).unwrap();
        agreed.commits(LogIndex(4), entry(1, 4)).unwrap();
        agreed.in_force(LogIndex(0), LogIndex(2)).unwrap();
        agreed.in_force(LogIndex(3), LogIndex(4)).unwrap();
        let broken = agreed.in_force(LogIndex(0), LogIndex(4)).unwrap_err();
        assert_eq!(broken.assertion, "a committed configuration is in force");
    }
}
