//! Bugs that others have shipped: with any of them the tests must fail, which `.ci/mutants` shows. A test build has
//! the one that `LOGDRIVE_MUTANT` names. A release build has none: there each of them is the constant `false`.

use std::sync::OnceLock;

pub(crate) struct Mutant(&'static str);

impl Mutant {
    /// Whether the code is to behave as if it had this bug.
    #[inline(always)]
    pub(crate) fn on(&self) -> bool {
        cfg!(debug_assertions) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: OnceLock<String> = OnceLock::new();
    CHOSEN.get_or_init(|| std::env::var("LOGDRIVE_MUTANT").unwrap_or_default())
}

/// The leader counts its own copy before it is durable (etcd#14370).
pub(crate) const OWN_COPY_EARLY: Mutant = Mutant("own_copy_early");
/// A candidate counts its own vote before it is durable (tikv#994).
pub(crate) const OWN_VOTE_EARLY: Mutant = Mutant("own_vote_early");
/// A follower reports its own last index as matched (redpanda#3003).
pub(crate) const REPORTS_LAST: Mutant = Mutant("reports_last");
/// A follower commits past what it matched (scylla#9965).
pub(crate) const COMMITS_LAST: Mutant = Mutant("commits_last");
/// The leader commits an entry of an older term by counting copies (Raft paper, figure 8).
pub(crate) const COMMITS_OLDER_TERM: Mutant = Mutant("commits_older_term");
/// Reads are confirmed before a commit in the own term (etcd#7331).
pub(crate) const READS_BEFORE_COMMIT: Mutant = Mutant("reads_before_commit");
/// The completion of an old write vouches for what replaced it (etcd-io/raft 897e1cf).
pub(crate) const ABA: Mutant = Mutant("aba");
/// Votes at once after a restart (tikv#15035).
pub(crate) const VOTES_AFTER_RESTART: Mutant = Mutant("votes_after_restart");
/// A lease outlives the order to another member to campaign (tikv#4680).
pub(crate) const LEASE_AFTER_TRANSFER: Mutant = Mutant("lease_after_transfer");
/// A lease counts the support of a member that has withdrawn.
pub(crate) const LEASE_IGNORES_WITHDRAWAL: Mutant = Mutant("lease_ignores_withdrawal");
/// A member votes although a leader that it left may hold a lease by its promise.
pub(crate) const PROMISE_BROKEN: Mutant = Mutant("promise_broken");
/// A follower in contact with the node of its leader never asks whether that still leads.
pub(crate) const CONTACT_IS_LEADERSHIP: Mutant = Mutant("contact_is_leadership");
/// No rehearsal and no stickiness: whoever returns with a higher term deposes the leader.
pub(crate) const ELEVATED_TERM: Mutant = Mutant("elevated_term");
/// A configuration is in force when it is committed, not when it is appended (redisraft#17).
pub(crate) const MEMBERS_AT_COMMIT: Mutant = Mutant("members_at_commit");
/// A node that comes back is taken for the replica that it was (tikv#1262, cockroach#768).
pub(crate) const NUMBERS_IGNORED: Mutant = Mutant("numbers_ignored");
/// A configuration stays in force when its entry is cut off.
pub(crate) const MEMBERS_NOT_UNDONE: Mutant = Mutant("members_not_undone");
/// A change is appended while the one before is not committed.
pub(crate) const TWO_CHANGES: Mutant = Mutant("two_changes");
/// A leader changes the configuration before it has committed in its term (the bug of single-server changes of 2015).
pub(crate) const CHANGE_BEFORE_COMMIT: Mutant = Mutant("change_before_commit");
/// A vote given in a term that was saved before is not saved itself (tikv#8381).
pub(crate) const VOTE_UNSAVED: Mutant = Mutant("vote_unsaved");
/// A member whose hard state may be lost votes and acknowledges all the same.
pub(crate) const DOUBT_IGNORED: Mutant = Mutant("doubt_ignored");
/// A member in doubt asks only the voters that it knows itself.
pub(crate) const NAMED_IGNORED: Mutant = Mutant("named_ignored");
/// A member that lost entries votes for whoever is ahead of what it has left.
pub(crate) const FLOOR_IGNORED: Mutant = Mutant("floor_ignored");
/// The floor of a log that lost its newest term, too, stays in the term that could be read.
pub(crate) const FLOOR_BY_OLD_TERM: Mutant = Mutant("floor_by_old_term");
/// A leader goes on counting what a peer acknowledged before it came back with less.
pub(crate) const MATCHED_REMEMBERED: Mutant = Mutant("matched_remembered");
/// A leader leads on although its followers wait for what its disk has lost, and could do without it.
pub(crate) const UNREADABLE_LEADS: Mutant = Mutant("unreadable_leads");
/// A member that cannot read all of its log goes on acknowledging what comes.
pub(crate) const VOUCHES_UNREADABLE: Mutant = Mutant("vouches_unreadable");
/// Whoever is refused for its term asks in the new one at its next deadline only.
pub(crate) const TERM_BEHIND: Mutant = Mutant("term_behind");
/// What became of a snapshot counts however often it is reported (etcd#18055).
pub(crate) const SNAPSHOT_TWICE: Mutant = Mutant("snapshot_twice");
/// A snapshot is installed with the term of the leader that sent it instead of its own.
pub(crate) const SNAPSHOT_WRONG_TERM: Mutant = Mutant("snapshot_wrong_term");
/// A snapshot is installed without its configuration.
pub(crate) const SNAPSHOT_WITHOUT_MEMBERS: Mutant = Mutant("snapshot_without_members");
/// A snapshot replaces the log although the log goes on behind it.
pub(crate) const SNAPSHOT_DROPS_LOG: Mutant = Mutant("snapshot_drops_log");
/// A member whose positions are all taken does not hear a leader that has none.
pub(crate) const SENDER_UNPLACED: Mutant = Mutant("sender_unplaced");
