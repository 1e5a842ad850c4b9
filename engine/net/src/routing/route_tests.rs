use logdrive_shard::LogIndex;

use super::*;
use crate::api::{Busy, SessionCall, Shortage};

const COMMAND: Action = Action::Command { call: SessionCall { session: 1, sequence: 1, answered_below: 1 } };
const READ: Action = Action::Read { policy: ReadPolicy::Linearizable };
const BUSY: Error = Error::Busy { why: Busy::Transferring, retry_after: Duration::from_millis(5) };
const MOVED: Error = Error::Moved { group: GroupId(11) };

fn not_leader(leader: u32) -> Result<(), Error> {
    Err(Error::NotLeader { leader: NodeId(leader) })
}

/// Runs a call for up to `rounds` rounds on node 1 of 4, which believes that node 2 is a member. Returns its result and the nodes asked.
fn run(
    action: Action,
    rounds: u32,
    mut answer: impl FnMut(u32, GroupId) -> Result<(), Error>,
) -> (Result<(), Error>, Vec<u32>) {
    let view = View { me: NodeId(1), has_slot: false, leader: NodeId::NONE, last_served: NodeId::NONE };
    let (mut route, mut asked) = (Route::new(GroupId(10), action, vec![NodeId(2)].into()), Vec::new());
    while route.rounds < rounds {
        let node = match route.next(&view, || (1..=4).map(NodeId).collect()) {
            Step::Ask(node) => node,
            Step::Pause(_) => continue,
            Step::Fail(error) => return (Err(error), asked),
        };
        asked.push(node.0);
        route.on_sent();
        let Err(error) = answer(node.0, route.group) else { return (Ok(()), asked) };
        if let Err(error) = route.on_failure(node, error) {
            return (Err(error), asked);
        }
    }
    (Err(route.on_deadline()), asked)
}

/// Answers with `first`, and from then on with `later`.
fn first_then(first: Error, later: Result<(), Error>) -> impl FnMut(u32, GroupId) -> Result<(), Error> {
    let mut next = Err(first);
    move |_, _| std::mem::replace(&mut next, later)
}

#[test]
fn only_idempotent_request_is_retried_after_lost_answer() {
    let lost = || first_then(Error::Indeterminate, Ok(()));
    assert_eq!(run(Action::Propose, 9, lost()), (Err(Error::Indeterminate), vec![2]));
    assert_eq!(run(COMMAND, 9, lost()).0, Ok(()));
    assert_eq!(run(READ, 9, lost()).0, Ok(()));
}

#[test]
fn a_later_refusal_never_hides_an_attempt_that_may_have_executed() {
    for refusal in [BUSY, Error::NoSuchGroup, Error::Unavailable, Error::OutOfSpace { used: 1, budget: 1 }] {
        let answers = || first_then(Error::Indeterminate, Err(refusal));
        assert_eq!(run(COMMAND, 9, answers()).0, Err(Error::Indeterminate));
        assert_eq!(run(READ, 9, answers()).0, Err(refusal));
    }
}

#[test]
fn busy_leader_is_retried_without_trying_others() {
    let answers = |node, _| if node == 4 { Err(BUSY) } else { not_leader(4) };
    assert_eq!(run(Action::Propose, 3, answers), (Err(BUSY), vec![2, 4, 4, 4]));
}

#[test]
fn redirect_loop_asks_each_member_once_per_round() {
    assert_eq!(run(READ, 2, |node, _| not_leader(5 - node)), (Err(Error::Unavailable), vec![2, 3, 2, 3]));
}

#[test]
fn a_stale_member_does_not_hide_the_leader_for_ever() {
    let answers = |node, _| if node == 4 { Ok(()) } else { not_leader(0) };
    assert_eq!(run(READ, 3, answers).1, [2, 2, 2]);
    assert_eq!(run(READ, SEARCH_EVERY, answers).0, Ok(()));
}

#[test]
fn a_group_is_missing_only_if_every_node_says_so() {
    let denied = run(READ, 9, |_, _| Err(Error::NoSuchGroup));
    assert_eq!(denied, (Err(Error::NoSuchGroup), vec![2, 1, 3, 4, 1, 2, 3, 4]));
    let one_is_down = |node, _| Err(if node == 3 { Error::Unavailable } else { Error::NoSuchGroup });
    assert_eq!(run(READ, 9, one_is_down).0, Err(Error::Unavailable));
}

#[test]
fn the_child_of_a_split_is_awaited() {
    let mut denials = 0..20;
    let answers = |_, group| match group {
        GroupId(10) => Err(MOVED),
        _ => denials.next().map_or(Ok(()), |_| Err(Error::NoSuchGroup)),
    };
    assert_eq!(run(Action::Propose, 9, answers).0, Ok(()));
}

#[test]
fn split_redirect_is_not_followed_with_parent_index_or_in_a_loop() {
    let policy = ReadPolicy::Local { min_index: LogIndex(5), max_wait: Duration::ZERO };
    assert_eq!(run(Action::Read { policy }, 9, first_then(MOVED, Ok(()))).0, Err(MOVED));
    assert_eq!(run(READ, 9, |_, _| Err(MOVED)).0, Err(MOVED));
}

#[test]
fn older_build_fails_call_only_if_it_leads() {
    let older = Error::NeedsLevel { level: LEVEL_WITH_FORWARDING };
    assert_eq!(run(READ, 9, first_then(older, Ok(()))).0, Ok(()));
    let answers = |node, _| if node == 4 { Err(older) } else { not_leader(4) };
    assert_eq!(run(READ, 9, answers), (Err(older), vec![2, 4]));
}

#[test]
fn read_waits_for_a_leader_that_is_slow_to_apply() {
    let lagging = Error::CommitLagging { have: LogIndex(1), want: LogIndex(2) };
    assert_eq!(run(READ, 9, first_then(lagging, Ok(()))), (Ok(()), vec![2, 2]));
}

#[test]
fn refusal_of_an_operation_leaves_an_earlier_attempt_in_doubt() {
    let mut route =
        Route::new(GroupId(10), Action::Operate { operation: GroupOperation::Remove }, NodeList::new());
    assert_eq!(route.failure(Error::NoSuchGroup).outcome, CallOutcome::NeverRan);
    route.on_failure(NodeId(2), Error::Indeterminate).unwrap();
    assert_eq!(route.failure(Error::NoSuchGroup).outcome, CallOutcome::Unknown);
}

#[test]
fn changes_are_compacted_only_when_no_node_has_them() {
    let changes = Action::Changes { from: LogIndex(5), bytes_max: 100, wait: Duration::from_secs(1) };
    let with_node_4 = |last| {
        move |node, _| match node {
            1 => Err(Error::NoSuchGroup),
            2 | 3 => Err(Error::Compacted),
            _ => last,
        }
    };
    assert_eq!(run(changes.clone(), 9, with_node_4(Ok(()))), (Ok(()), vec![2, 1, 3, 4]));
    for (last, attempts) in [(Error::Compacted, 8), (Error::Indeterminate, 36)] {
        let (result, asked) = run(changes.clone(), 9, with_node_4(Err(last)));
        assert_eq!((result, asked.len()), (Err(Error::Compacted), attempts));
    }
}

#[test]
fn call_knows_what_it_waits_for() {
    let (mut route, node) = (Route::new(GroupId(10), READ, NodeList::new()), NodeId(2));
    assert_eq!(route.waits_for(NodeId::NONE), Wait::Turn);
    for (answer, wait) in [
        (Err(Error::Unavailable), Wait::Connection),
        (not_leader(3), Wait::Leader(NodeId(3))),
        (not_leader(0), Wait::Election),
        (Err(Error::Unavailable), Wait::Election),
        (Err(BUSY), Wait::Admission(node, Busy::Transferring)),
    ] {
        route.on_sent();
        assert_eq!(route.waits_for(node), Wait::Answer(node));
        route.on_failure(node, answer.unwrap_err()).unwrap();
        assert_eq!(route.waits_for(node), wait);
    }
}

#[test]
fn full_store_is_reported_as_full_unless_a_later_attempt_succeeds() {
    assert_eq!(run(READ, 9, first_then(Error::STORE_FULL, Ok(()))).0, Ok(()));
    let answers = |node, _| if node == 2 { Err(Error::STORE_FULL) } else { Err(Error::Unavailable) };
    assert_eq!(run(READ, 2, answers).0, Err(Error::NoRoom { node: NodeId(2), shortage: Shortage::Disk }));
}
