//! Deliberate bugs. `.ci/mutants` checks that each is caught by its test in `.ci/mutants.txt`.
//!
//! They exist only in a debug build with the feature `mutants`, where `LOGDRIVE_MUTANT` enables one by name. In any
//! other build, each is the constant `false`.

pub(crate) struct Mutant(&'static str);

impl Mutant {
    /// Whether this bug is enabled.
    #[inline(always)]
    pub(crate) fn on(&self) -> bool {
        cfg!(all(feature = "mutants", debug_assertions)) && chosen() == self.0
    }
}

fn chosen() -> &'static str {
    static CHOSEN: std::sync::OnceLock<String> = std::sync::OnceLock::new();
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
/// A leader confirms reads before it has committed in its own term (etcd#7331).
pub(crate) const READS_BEFORE_COMMIT: Mutant = Mutant("reads_before_commit");
/// The completion of an old write marks the entries that replaced it durable (etcd-io/raft 897e1cf).
pub(crate) const ABA: Mutant = Mutant("aba");
/// Votes at once after a restart (tikv#15035).
pub(crate) const VOTES_AFTER_RESTART: Mutant = Mutant("votes_after_restart");
/// Leases and echoes still confirm reads after the order to another member to campaign (tikv#4680).
pub(crate) const LEASE_AFTER_TRANSFER: Mutant = Mutant("lease_after_transfer");
/// Leases and echoes count the support of a member that has withdrawn.
pub(crate) const LEASE_IGNORES_WITHDRAWAL: Mutant = Mutant("lease_ignores_withdrawal");
/// A member votes while its lease promise to the previous leader still holds.
pub(crate) const PROMISE_BROKEN: Mutant = Mutant("promise_broken");
/// A follower in contact with its leader's node never checks that the node still leads.
pub(crate) const CONTACT_IS_LEADERSHIP: Mutant = Mutant("contact_is_leadership");
/// No pre-vote and no stickiness: a member that returns with a higher term deposes the leader.
pub(crate) const ELEVATED_TERM: Mutant = Mutant("elevated_term");
/// A configuration takes effect on commit instead of on append (redisraft#17).
pub(crate) const MEMBERS_AT_COMMIT: Mutant = Mutant("members_at_commit");
/// A re-added node is mistaken for its previous replica (tikv#1262, cockroach#768).
pub(crate) const NUMBERS_IGNORED: Mutant = Mutant("numbers_ignored");
/// A configuration stays in effect after its entry is truncated.
pub(crate) const MEMBERS_NOT_UNDONE: Mutant = Mutant("members_not_undone");
/// A change is appended while the one before is not committed.
pub(crate) const TWO_CHANGES: Mutant = Mutant("two_changes");
/// A leader changes the configuration before it has committed in its term (the bug of single-server changes
/// of 2015).
pub(crate) const CHANGE_BEFORE_COMMIT: Mutant = Mutant("change_before_commit");
/// A vote is not saved if its term was already saved (tikv#8381).
pub(crate) const VOTE_UNSAVED: Mutant = Mutant("vote_unsaved");
/// A member whose hard state may be lost still votes and acknowledges.
pub(crate) const DOUBT_IGNORED: Mutant = Mutant("doubt_ignored");
/// A member in doubt asks only the voters that it knows itself.
pub(crate) const NAMED_IGNORED: Mutant = Mutant("named_ignored");
/// A member that lost entries compares candidates only with its remaining log.
pub(crate) const FLOOR_IGNORED: Mutant = Mutant("floor_ignored");
/// The floor keeps the last readable term, although a newer term was lost too.
pub(crate) const FLOOR_BY_OLD_TERM: Mutant = Mutant("floor_by_old_term");
/// A leader keeps counting a peer's acknowledgements after the peer restarts with fewer entries.
pub(crate) const MATCHED_REMEMBERED: Mutant = Mutant("matched_remembered");
/// A leader stays although its followers wait for entries that it lost and form a quorum without it.
pub(crate) const UNREADABLE_LEADS: Mutant = Mutant("unreadable_leads");
/// A member with an unreadable log keeps acknowledging new entries.
pub(crate) const VOUCHES_UNREADABLE: Mutant = Mutant("vouches_unreadable");
/// A pre-candidate refused for its stale term waits until its next deadline to retry.
pub(crate) const TERM_BEHIND: Mutant = Mutant("term_behind");
/// Duplicate snapshot reports take effect again (etcd#18055).
pub(crate) const SNAPSHOT_TWICE: Mutant = Mutant("snapshot_twice");
/// A snapshot is installed with the term of the leader that sent it instead of its own.
pub(crate) const SNAPSHOT_WRONG_TERM: Mutant = Mutant("snapshot_wrong_term");
/// A snapshot is installed without its configuration.
pub(crate) const SNAPSHOT_WITHOUT_MEMBERS: Mutant = Mutant("snapshot_without_members");
/// A snapshot replaces a log that extends past it.
pub(crate) const SNAPSHOT_DROPS_LOG: Mutant = Mutant("snapshot_drops_log");
/// A member with no free position ignores a leader that has no position.
pub(crate) const SENDER_UNPLACED: Mutant = Mutant("sender_unplaced");
/// The members can change during a split or a removal.
pub(crate) const CHANGE_DURING_SPLIT: Mutant = Mutant("change_during_split");
/// A leader applies its no-op and configurations before they are durable in its own log.
pub(crate) const APPLIES_ALL_EARLY: Mutant = Mutant("applies_all_early");
/// A leader ends a lease early although the program was told its end.
pub(crate) const PLEDGE_BROKEN: Mutant = Mutant("pledge_broken");
/// A command of an ordered session executes before its predecessor.
pub(crate) const ORDER_IGNORED: Mutant = Mutant("order_ignored");
/// A session that one group has forgotten lives on after a merge, because the other still had it.
pub(crate) const MERGE_REVIVES_SESSION: Mutant = Mutant("merge_revives_session");
