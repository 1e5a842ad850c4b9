//! Nodes that lose power in the middle of a joint change: at every turn from proposing it to leaving it.

use std::collections::BTreeMap;

use logdrive_shard::{MemberStep, MembershipChange, NodeId, Term};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms, payload};
use logdrive_testkit_base::sweep::is_full;

const GROUP: u64 = 1;

/// A change in progress, and the observations so far.
struct JointChange {
    cluster: Cluster,
    /// The leader of each term.
    leaders: BTreeMap<Term, u32>,
    /// Proposals: node, token, payload.
    sent: Vec<(u32, u64, Vec<u8>)>,
    /// The node that received the change, and the request's token.
    leader: u32,
    token: u64,
    change: MembershipChange,
    before: String,
    after: String,
    /// Turns since time last advanced.
    stuck: u32,
}

impl JointChange {
    /// Proposes a change that keeps one of three founders and promotes two learners.
    fn begin(leader_stays: bool) -> JointChange {
        let mut cluster = Cluster::new(Setup { nodes: 5, founders: 3, ..Setup::unbalanced(1) });
        cluster.await_leader(GROUP, ms(60_000));
        let learn: Vec<MemberStep> = [4, 5].map(|node| MemberStep::AddLearner(NodeId(node))).into();
        cluster.must_change(GROUP, &MembershipChange::of(&learn));
        cluster.write_payloads(GROUP, 0..5);
        cluster.settle();
        let leader = cluster.leader(GROUP);
        let stays = if leader_stays { leader } else { leader % 3 + 1 };
        let mut steps: Vec<MemberStep> = [4, 5].map(|node| MemberStep::Promote(NodeId(node))).into();
        steps.extend((1..=3).filter(|&node| node != stays).map(|node| MemberStep::Remove(NodeId(node))));
        let change = MembershipChange::of(&steps);
        let before = cluster.membership(leader, GROUP);
        assert_eq!(before, "voters 1 2 3, learners 4 5");
        let token = cluster.change(leader, GROUP, &change);
        assert!(
            cluster.membership(leader, GROUP).contains("outgoing"),
            "{}",
            cluster.membership(leader, GROUP)
        );
        let after = format!("voters {stays} 4 5");
        let (leaders, sent) = (BTreeMap::new(), Vec::new());
        JointChange { cluster, leaders, sent, leader, token, change, before, after, stuck: 0 }
    }

    /// Runs the next instant, and checks that each term has at most one leader.
    fn turn(&mut self) {
        let end = self.cluster.now + 5 * MS;
        let before = self.cluster.now;
        self.cluster.advance(end);
        if self.cluster.now == before {
            self.stuck += 1;
            assert!(self.stuck < 2000, "time stands still at {before}");
        } else {
            self.stuck = 0;
        }
        let slot = Cluster::slot(GROUP);
        for node in self.cluster.running() {
            if self.cluster.core(node).is_leader(slot) {
                let term = self.cluster.core(node).group_status(slot).raft.term;
                let leader = *self.leaders.entry(term).or_insert(node);
                assert_eq!(leader, node, "two leaders of {term:?}");
            }
        }
    }

    /// Proposes a write at the current leader.
    fn propose(&mut self) {
        let Some(leader) = self.cluster.find_leader(GROUP) else { return };
        let payload = payload(100 + self.sent.len() as u64);
        let token = self.cluster.propose(leader, GROUP, &payload);
        self.sent.push((leader, token, payload));
    }

    /// The common configuration, if it is not joint and all members have caught up.
    fn rests(&mut self) -> Option<String> {
        let leader = self.cluster.find_leader(GROUP)?;
        let slot = Cluster::slot(GROUP);
        let status = self.cluster.core(leader).group_status(slot);
        let membership = status.raft.membership.to_string();
        let has_settled = |cluster: &mut Cluster, node: NodeId| {
            cluster.is_up(node.0)
                && cluster.membership(node.0, GROUP) == membership
                && cluster.core(node.0).applied(slot) == status.raft.last
        };
        let mut members = status.raft.membership.voters().to_vec();
        members.extend(status.raft.membership.learners());
        let rests = status.raft.membership.is_joint() || status.applied != status.raft.last;
        let rests = !rests && members.into_iter().all(|node| has_settled(&mut self.cluster, node));
        rests.then_some(membership)
    }

    /// Runs until the change has completed or been rolled back everywhere. Returns the configuration.
    fn rest(&mut self) -> String {
        let end = self.cluster.now + 60_000 * MS;
        loop {
            if let Some(membership) = self.rests() {
                return membership;
            }
            assert!(self.cluster.now < end, "neither done nor undone");
            self.turn();
        }
    }
}

/// How many turns it takes until the change is done everywhere when nothing goes wrong.
fn turns_of(leader_stays: bool) -> usize {
    let mut scenario = JointChange::begin(leader_stays);
    for turns in 0.. {
        let (leader, after) = (scenario.cluster.find_leader(GROUP), scenario.after.clone());
        if leader.is_some_and(|leader| scenario.cluster.membership(leader, GROUP) == after)
            && scenario.rests() == Some(after)
        {
            return turns;
        }
        scenario.propose_sometimes(turns);
        scenario.turn();
        assert!(turns < 10_000, "the change is never left");
    }
    unreachable!()
}

impl JointChange {
    fn propose_sometimes(&mut self, turn: usize) {
        // Write rarely enough for the members to converge.
        if turn < 40 && turn.is_multiple_of(4) {
            self.propose();
        }
    }

    /// Cuts the victims' power after `turns` turns and restarts them. Returns whether the change completed.
    fn with_power_loss(leader_stays: bool, turns: usize, victims: &[u32]) -> bool {
        let mut scenario = JointChange::begin(leader_stays);
        for turn in 0..turns {
            scenario.propose_sometimes(turn);
            scenario.turn();
        }
        // Victim 0 is the original leader, 1 and 2 are the other founders, and 3 and 4 are the new voters.
        let leader = scenario.leader;
        let victims = victims.iter().map(|&n| if n < 3 { (leader + n - 1) % 3 + 1 } else { n + 1 });
        let victims: Vec<u32> = victims.collect();
        victims.iter().for_each(|&victim| scenario.cluster.power_loss(victim));
        let until = scenario.cluster.now + 400 * MS;
        while scenario.cluster.now < until {
            scenario.turn();
        }
        victims.iter().for_each(|&victim| scenario.cluster.start(victim));
        let membership = scenario.rest();
        let what = format!("leader stays: {leader_stays}, {victims:?} lose power after {turns} turns");
        let is_done = membership == scenario.after;
        assert!(is_done || membership == scenario.before, "{what}: {membership}");
        let answer = scenario.cluster.answer(leader, scenario.token);
        if answer.is_some_and(|answer| answer.result.is_ok()) {
            assert!(is_done, "{what}: it was said to be done");
        }
        scenario.nothing_acknowledged_is_lost(&what);
        if !is_done {
            let change = scenario.change.clone();
            scenario.cluster.must_change(GROUP, &change);
            assert_eq!(scenario.rest_as_changed(), scenario.after, "{what}: it can be asked for again");
        }
        scenario.nothing_acknowledged_is_lost(&what);
        is_done
    }

    /// Runs until the retried change completes.
    fn rest_as_changed(&mut self) -> String {
        let end = self.cluster.now + 60_000 * MS;
        while self.rest() != self.after && self.cluster.now < end {
            self.turn();
        }
        self.rest()
    }

    fn nothing_acknowledged_is_lost(&mut self, what: &str) {
        let leader = self.cluster.leader(GROUP);
        let entries: Vec<Vec<u8>> = self.cluster.payloads(leader, 1);
        for n in 0..5 {
            assert!(entries.contains(&payload(n)), "{what}: payload {n} is lost");
        }
        for (node, token, payload) in self.sent.clone() {
            let acknowledged = self.cluster.answer(node, token).is_some_and(|answer| answer.result.is_ok());
            let times = entries.iter().filter(|entry| **entry == payload).count();
            let text = String::from_utf8_lossy(&payload).into_owned();
            assert!(times <= 1 && (times == 1 || !acknowledged), "{what}: {text}, applied {times} times");
        }
    }
}

/// Every third turn, with a different offset for each set of victims. `LOGDRIVE_JOINT=all` tries every turn
/// for every set.
fn turns_to_try(turns: usize, set: usize) -> Vec<usize> {
    let stride = if std::env::var("LOGDRIVE_JOINT").is_ok_and(|value| value == "all") {
        1
    } else if is_full() {
        3
    } else {
        30
    };
    let mut chosen: Vec<usize> =
        (0..=turns).filter(|turn| (turn + set * stride / 3).is_multiple_of(stride)).collect();
    chosen.extend([0, turns]);
    chosen.sort_unstable();
    chosen.dedup();
    chosen
}

#[test]
#[ignore = "long"]
fn joint_change_is_atomic_under_power_loss() {
    for leader_stays in [true, false] {
        let turns = turns_of(leader_stays);
        assert!(turns > 10, "only {turns} turns: too few to test anything");
        let sets = [&[0][..], &[1], &[3], &[0, 3], &[1, 4], &[0, 1, 2, 3, 4]];
        for (set, victims) in sets.into_iter().enumerate() {
            let mut done = Vec::new();
            for after in turns_to_try(turns, set) {
                done.push(JointChange::with_power_loss(leader_stays, after, victims));
            }
            assert_eq!(done.last(), Some(&true), "{victims:?}: it was done before");
            // The leader had not sent the change yet, so its only copy was rolled back.
            if victims.contains(&0) {
                assert_eq!(done.first(), Some(&false), "{victims:?}: nobody had heard of it");
            }
        }
    }
}
