//! Released types that programs can build as literals or match in full. Never change an entry: put additions into a
//! `#[non_exhaustive]` type.

use logdrive_testkit_base::exhaustive;

exhaustive! {
    in logdrive_shard;
    struct Accepted { skip take epoch }
    struct Env<S: Sink> { now config random sink }
    struct PeerReport { node matched next state inflight inflight_bytes alive kind }
    struct Proposed { first term epoch }
    struct Report { role term leader commit durable last votes lost membership membership_index peers }
    enum Role { Follower PreCandidate Candidate Leader }
    enum MemberStep { AddLearner(a) AddVoter(a) Promote(a) Demote(a) Remove(a) }
    struct MembershipChange { expected steps transition even_if_behind }
    enum Transition { Auto Joint JointUntilLeft }
    struct Config {
        election_base election_spread heartbeat_interval pre_vote check_quorum clock_drift_permille
        append_bytes_max inflight_messages_max inflight_bytes_max uncommitted_entries_max
        uncommitted_bytes_max promotion_lag_max
    }
    struct HardState { term vote commit lost }
    struct LogState { first last prev_term term_runs }
    struct Setup { me memberships hard_state log applied fresh preferred_leader priorities }
    struct HistoryEntry { at term count event }
    struct Support { epoch sent_at promised }
    struct LogEnd { term index }
    struct Lost { log state }
    enum MemberKind { Voter Outgoing Learner Stranger }
    struct Members { voters outgoing learners learners_next auto_leave }
    struct Append { term prev_index prev_term entry_term count commit }
    enum AppendOutcome { Matched(a) Rejected { prev_index hint_index hint_term } }
    struct AppendReply { term outcome }
    struct Heartbeat { term commit round }
    struct HeartbeatReply { term round }
    struct ReadIndexReply { term id index }
    struct ReadIndexRequest { term id }
    struct TermQuery { term }
    struct TermReport { term voters }
    struct TimeoutNow { term }
    struct VoteReply { pre_vote granted term }
    struct VoteRequest { pre_vote transfer term last_index last_term }
    enum Admitted {
        Opened(a) Closed KeptAlive Execute { key command } Again { index reply } Awaits(a) Refused(a)
    }
    struct SessionEntry { time_millis expires_after_millis op }
    struct SessionKey { session sequence index }
    enum SessionOp {
        Open Close { session } KeepAlive { session } Command { session sequence answered_below command }
    }
    enum Fit { Ready { count bytes } Loading }
    enum SnapshotDecision { Refused AlreadyHave FastForward Replace { epoch } }
    struct SnapshotMeta { index term membership membership_index }
    enum SnapshotStatus { Moving Installed(a) Failed Refused }
    struct SnapshotWanted { term at_least }
    struct Start { log hard_state applied memberships log_is_void }
    struct GroupId(a)
    struct LogIndex(a)
    struct Moment(a)
    struct NodeId(a)
    struct Route(a)
    struct Term(a)
}
