//! Configurations: the one in force is the last one in the log, and a leader changes it one step at a time, after an entry of its own
//! term is committed.

use logdrive::core::{GroupSummary, Slot};
use logdrive::wire::EntryKind;
use logdrive_shard::{LogIndex, Membership, Role, Term};

use super::durable_member::DurableMember;
use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::cluster::node::SimCore;

/// Access to the terms of a group's entries.
pub(super) trait TermLookup {
    /// The term of an entry, if it is there.
    fn term_at(&self, slot: Slot, index: LogIndex) -> Option<Term>;
}

impl TermLookup for SimCore {
    fn term_at(&self, slot: Slot, index: LogIndex) -> Option<Term> {
        SimCore::term_at(self, slot, index)
    }
}

/// Checks the configuration in force after a turn. `before` is the configuration index after the previous
/// turn.
pub(super) fn check(
    member: &DurableMember,
    core: &impl TermLookup,
    changed: &ChangedSlot,
    before: Option<LogIndex>,
    (membership, index): (&Membership, LogIndex),
) -> CheckResult {
    let now = &changed.now;
    ensure(index <= now.last, "truncation reverts a configuration", || {
        format!("configuration {index} is in force, but the log ends at {}", now.last)
    })?;
    let last = member.config();
    let stands = member.entry(last).is_some_and(|entry| core.term_at(changed.slot, last) == Some(entry.term));
    ensure(index >= last || !stands, "a configuration is in force as soon as it is in the log", || {
        format!("configuration {index} is in force, but {last} is in the log")
    })?;
    let same_entry =
        |at: LogIndex| member.entry(at).filter(|entry| core.term_at(changed.slot, at) == Some(entry.term));
    // The entry may have been replaced since.
    if index > LogIndex(0)
        && let Some(entry) = same_entry(index)
    {
        let known = before == Some(index);
        let same =
            entry.kind == EntryKind::Config && (known || entry.crc == crc32c::crc32c(&membership.encode()));
        ensure(same, "a configuration matches its entry", || {
            format!("{membership:?} of {index} is in force, the log has {entry:?}")
        })?;
    }
    match before {
        Some(before) if before < index => check_change(core, changed.slot, now, before, index),
        _ => Ok(()),
    }
}

/// Checks a configuration change made by a leader.
fn check_change(
    core: &impl TermLookup,
    slot: Slot,
    now: &GroupSummary,
    before: LogIndex,
    index: LogIndex,
) -> CheckResult {
    if now.role != Role::Leader || core.term_at(slot, index) != Some(now.term) {
        return Ok(());
    }
    ensure(before <= now.commit, "one change at a time", || {
        format!("{index} changes the members while {before} is not committed ({})", now.commit)
    })?;
    let own = core.term_at(slot, now.commit);
    ensure(own == Some(now.term), "a change waits for a commit in the leader's term", || {
        format!("change at {index} in term {}, but commit index {} has term {own:?}", now.term, now.commit)
    })
}

#[cfg(test)]
mod tests {
    use super::super::durable_member::tests::member;
    use super::super::log_agreement::AgreedLog;
    use super::*;
    use logdrive_shard::{GroupId, NodeId};

    struct TermList(Vec<u64>);

    impl TermLookup for TermList {
        fn term_at(&self, _: Slot, index: LogIndex) -> Option<Term> {
            self.0.get((index.0 as usize).checked_sub(1)?).copied().map(Term)
        }
    }

    fn changed(commit: u64) -> ChangedSlot {
        let now = GroupSummary {
            id: GroupId(1),
            role: Role::Leader,
            term: Term(2),
            leader: NodeId(1),
            commit: LogIndex(commit),
            applied: LogIndex(0),
            last: LogIndex(4),
            durable: LogIndex(4),
        };
        ChangedSlot { slot: Slot(0), before: now, now }
    }

    fn assertion(commit: u64, before: u64, index: u64) -> Option<&'static str> {
        let terms = [1, 1, 2, 2];
        let member = member(&mut AgreedLog::default(), &terms[..2]);
        let membership = Membership::founding(&[NodeId(1)]).unwrap();
        let verdict = check(
            &member,
            &TermList(terms.to_vec()),
            &changed(commit),
            Some(LogIndex(before)),
            (&membership, LogIndex(index)),
        );
        verdict.err().map(|broken| broken.assertion)
    }

    #[test]
    fn detects_illegal_configuration_change() {
        assert_eq!(assertion(3, 0, 4), None);
        assert_eq!(assertion(2, 0, 4), Some("a change waits for a commit in the leader's term"));
        assert_eq!(assertion(3, 0, 2), Some("a configuration matches its entry"));
        assert_eq!(assertion(3, 0, 9), Some("truncation reverts a configuration"));
        assert_eq!(assertion(2, 3, 4), Some("one change at a time"));
    }
}
