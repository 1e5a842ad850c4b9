//! No acknowledged write is lost when members are removed, go down or return. Uses a simulated network and
//! disks.

use logdrive::api::Error;
use logdrive::core::LEVEL_WITH_REPLICAS;
use logdrive_shard::{LogIndex, MemberStep, MembershipChange, NodeId, Role};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms, payload};
use logdrive_wal::{EntryHeader, Recovery, StreamId, Wal};

/// Levels without and with replica numbers.
const LEVELS: [u16; 2] = [1, LEVEL_WITH_REPLICAS];

/// Three founders, more nodes, one group; leaders stay where they are.
fn cluster(nodes: u32, level: u16) -> Cluster {
    founded(nodes, 3, level)
}

/// The same, with `count` payloads.
fn written(nodes: u32, level: u16, count: u64) -> Cluster {
    let mut cluster = cluster(nodes, level);
    write(&mut cluster, 0, count);
    cluster
}

fn founded(nodes: u32, founders: u32, level: u16) -> Cluster {
    let mut cluster = Cluster::new(Setup { nodes, founders, level, ..Setup::unbalanced(1) });
    cluster.await_leader(1, ms(60_000));
    cluster
}

fn write(cluster: &mut Cluster, from: u64, count: u64) {
    for n in from..from + count {
        cluster.await_leader(1, ms(20_000));
        let answer = cluster.write(1, &payload(n));
        assert!(answer.result.is_ok(), "payload {n}: {answer:?}");
    }
}

fn has_forgotten(cluster: &mut Cluster, node: u32) -> bool {
    let raft = cluster.raft(node, 1);
    raft.last == LogIndex(0) && raft.membership.is_empty()
}

/// Waits until all these nodes have applied `count` payloads.
fn await_payloads(cluster: &mut Cluster, nodes: &[u32], count: usize) {
    cluster.run_until(ms(20_000), |cluster| {
        nodes.iter().all(|&node| cluster.core(node).journal().entries[0].len() == count)
    });
}

fn add(node: u32) -> MembershipChange {
    MembershipChange::of(&[MemberStep::AddLearner(NodeId(node))])
}

fn remove(node: u32) -> MembershipChange {
    MembershipChange::of(&[MemberStep::Remove(NodeId(node))])
}

/// Adds `new` as a learner, then makes it a voter in place of `old`.
fn replace(cluster: &mut Cluster, old: u32, new: u32) {
    cluster.must_change(1, &add(new));
    cluster.must_change(1, &MembershipChange::replace(NodeId(old), NodeId(new)));
}

/// The founder that is neither of these.
fn third(one: u32, other: u32) -> u32 {
    6 - one - other
}

#[test]
fn removed_member_without_log_does_not_elect_stale_member() {
    for (level, restart) in LEVELS.into_iter().flat_map(|level| [(level, false), (level, true)]) {
        let mut cluster = written(4, level, 10);
        let [leader, sleeper, gone] = cluster.roles(1);
        cluster.kill(sleeper);
        replace(&mut cluster, gone, 4);
        cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, gone));
        write(&mut cluster, 10, 40);
        if restart {
            cluster.run_for(ms(200));
            cluster.power_cycle_node(gone);
        }
        // At first, the returning node can reach only the removed member.
        cluster.start_alone(sleeper);
        cluster.connect(sleeper, gone);
        cluster.run_for(ms(3_000));
        assert!(!cluster.leads(sleeper, 1), "elected by a member that was removed");
        cluster.heal();
        cluster.run_for(ms(1_000));
        write(&mut cluster, 50, 5);
        await_payloads(&mut cluster, &[leader, 4, sleeper], 55);
    }
}

#[test]
fn immediately_readded_member_starts_empty_and_catches_up() {
    let mut cluster = written(3, LEVEL_WITH_REPLICAS, 10);
    let back = cluster.leader(1) % 3 + 1;
    for round in 1..=3 {
        cluster.must_change(1, &remove(back));
        write(&mut cluster, 10 * round, 5);
        cluster.must_change(1, &add(back));
        write(&mut cluster, 10 * round + 5, 5);
        await_payloads(&mut cluster, &[1, 2, 3], 10 * (round as usize + 1));
        cluster.must_change(1, &MembershipChange::of(&[MemberStep::Promote(NodeId(back))]));
    }
    // Wait until a removed member would have discarded its data.
    cluster.run_for(ms(10_000));
    write(&mut cluster, 40, 5);
    await_payloads(&mut cluster, &[1, 2, 3], 45);
    cluster.power_cycle_node(back);
    await_payloads(&mut cluster, &[1, 2, 3], 45);
    let number = cluster.raft(back, 1).membership.number_of(NodeId(back));
    assert_eq!(number.0, 4, "three replicas after the founder");
}

#[test]
fn truncated_removal_keeps_members_vote() {
    let mut cluster = founded(5, 5, LEVEL_WITH_REPLICAS);
    write(&mut cluster, 0, 5);
    let old = cluster.leader(1);
    let others: Vec<u32> = (1..=5).filter(|&node| node != old).collect();
    let (victim, rest) = (others[0], &others[1..]);
    // The removal reaches only the node being removed.
    rest.iter().for_each(|&node| cluster.hold(old, node));
    cluster.hold(victim, old);
    cluster.change(old, 1, &remove(victim));
    cluster.run_for(ms(20));
    let heard = cluster.raft(victim, 1).membership;
    assert!(!heard.contains(NodeId(victim)), "in force when it is appended: {heard}");
    cluster.kill(old);
    rest.iter().for_each(|&node| cluster.unhold(old, node));
    cluster.unhold(victim, old);
    // Isolate it for longer than a removed member keeps its data.
    cluster.partition(&[&[victim], rest]);
    cluster.run_for(ms(10_000));
    cluster.heal();
    write(&mut cluster, 5, 5);
    await_payloads(&mut cluster, &others, 10);
    // The quorum is three of five and needs the victim.
    cluster.kill(rest[0]);
    write(&mut cluster, 10, 5);
    cluster.start(old);
    await_payloads(&mut cluster, &[old, victim, rest[1], rest[2]], 15);
}

#[test]
fn offline_member_finds_group_after_all_peers_are_replaced() {
    for level in LEVELS {
        let mut cluster = written(5, level, 10);
        let sleeper = cluster.leader(1) % 3 + 1;
        cluster.kill(sleeper);
        cluster.await_leader(1, ms(20_000));
        let others: Vec<u32> = (1..=3).filter(|&node| node != sleeper).collect();
        replace(&mut cluster, others[0], 4);
        cluster.await_leader(1, ms(20_000));
        replace(&mut cluster, others[1], 5);
        cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1).is_some_and(|leader| leader > 3));
        write(&mut cluster, 10, 10);
        others.iter().for_each(|&node| cluster.kill(node));
        cluster.start(sleeper);
        await_payloads(&mut cluster, &[sleeper, 4, 5], 20);
        // Its vote is needed, and counts.
        let victim = cluster.leader(1);
        cluster.kill(victim);
        cluster.await_leader(1, ms(20_000));
        write(&mut cluster, 20, 5);
    }
}

#[test]
fn member_removed_while_offline_is_notified_and_drops_log() {
    let mut cluster = written(4, LEVEL_WITH_REPLICAS, 10);
    let gone = cluster.leader(1) % 3 + 1;
    cluster.kill(gone);
    replace(&mut cluster, gone, 4);
    write(&mut cluster, 10, 5);
    cluster.start(gone);
    cluster.run_until(ms(5_000), |cluster| has_forgotten(cluster, gone));
    // The removal survives a power loss, and the node returns as a new replica.
    cluster.run_for(ms(200));
    cluster.power_cycle_node(gone);
    assert!(has_forgotten(&mut cluster, gone));
    cluster.must_change(1, &add(gone));
    await_payloads(&mut cluster, &[1, 2, 3, 4], 15);
}

#[test]
fn learner_that_missed_removal_and_leader_change_asks_and_retires() {
    let mut cluster = cluster(4, LEVEL_WITH_REPLICAS);
    cluster.must_change(1, &add(4));
    write(&mut cluster, 0, 5);
    await_payloads(&mut cluster, &[4], 5);
    cluster.kill(4);
    cluster.must_change(1, &remove(4));
    // No leader remembers that it has a member to notify.
    cluster.power_cycle();
    write(&mut cluster, 5, 1);
    cluster.start(4);
    assert!(!has_forgotten(&mut cluster, 4));
    cluster.run_until(ms(5_000), |cluster| has_forgotten(cluster, 4));
}

#[test]
fn a_new_replica_is_announced_only_once_its_number_is_durable() {
    let mut cluster = written(4, LEVEL_WITH_REPLICAS, 5);
    cluster.run_for(ms(1_000));
    cluster.core(4).log_disk().set_latency(100_000_000..100_000_001);
    cluster.must_change(1, &add(4));
    cluster.run_until(ms(1_000), |cluster| cluster.core(4).replica(Cluster::slot(1)).0.is_some());
    cluster.run_for(ms(90));
    assert_eq!(cluster.raft(4, 1).leader, NodeId::NONE);
    await_payloads(&mut cluster, &[4], 5);
}

#[test]
fn removed_replica_ignores_delayed_appends() {
    let mut cluster = written(3, LEVEL_WITH_REPLICAS, 5);
    let [leader, gone, _] = cluster.roles(1);
    cluster.hold(leader, gone);
    write(&mut cluster, 5, 5);
    cluster.must_change(1, &remove(gone));
    // It asks the third member for a vote, and so learns of its removal.
    cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, gone));
    cluster.unhold(leader, gone);
    let end = cluster.now + 1_000_000_000;
    while cluster.advance(end) {
        let raft = cluster.raft(gone, 1);
        assert_eq!((raft.leader, raft.last), (NodeId::NONE, LogIndex(0)), "a tombstone follows nobody");
    }
}

#[test]
fn a_delayed_invitation_does_not_revive_a_removed_replica() {
    let mut cluster = written(4, LEVEL_WITH_REPLICAS, 5);
    let [old, new, _] = cluster.roles(1);
    cluster.hold(old, 4);
    cluster.must_change(1, &add(4));
    cluster.run_for(ms(1_000));
    cluster.transfer(old, 1, new);
    cluster.run_until(ms(20_000), |cluster| cluster.find_leader(1) == Some(new));
    await_payloads(&mut cluster, &[4], 5);
    cluster.must_change(1, &remove(4));
    cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, 4));
    cluster.unhold(old, 4);
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.core(4).counters().retired, 1, "it came back, and was retired again");
}

/// The leader that a node redirects clients to.
fn named_by(cluster: &mut Cluster, node: u32) -> u32 {
    let answer = cluster.write_at(node, 1, &payload(0));
    let Err(Error::NotLeader { leader }) = answer.result else { panic!("{answer:?}") };
    leader.0
}

#[test]
fn non_member_redirects_to_a_replica_until_leader_is_known() {
    let mut cluster = cluster(5, 1);
    let mut gone = Vec::new();
    for _ in 0..3 {
        let named = named_by(&mut cluster, 4);
        assert!((1..=3).contains(&named) && !gone.contains(&named), "{named} after {gone:?}");
        cluster.kill(named);
        cluster.run_for(ms(50));
        gone.push(named);
    }
}

#[test]
fn non_member_redirects_to_leader_only_if_one_exists() {
    let mut cluster = cluster(5, LEVEL_WITH_REPLICAS);
    for _ in 0..2 {
        cluster.run_until(ms(10_000), |cluster| {
            let leader = cluster.find_leader(1);
            leader.is_some() && [4, 5].iter().all(|&node| Some(named_by(cluster, node)) == leader)
        });
        let leader = cluster.leader(1);
        cluster.kill(leader);
        cluster.run_for(ms(50));
        assert_eq!(named_by(&mut cluster, 4), 0);
    }
    // Only one of three members is left, so there is no leader.
    cluster.run_for(ms(5_000));
    assert_eq!(named_by(&mut cluster, 4), 0);
    cluster.start_missing();
    cluster.run_until(ms(10_000), |cluster| {
        let leader = cluster.find_leader(1);
        leader.is_some() && Some(named_by(cluster, 5)) == leader
    });
    // A former member also learns who leads.
    let [leader, gone, _] = cluster.roles(1);
    cluster.must_change(1, &remove(gone));
    cluster
        .run_until(ms(10_000), |cluster| has_forgotten(cluster, gone) && named_by(cluster, gone) == leader);
}

#[test]
fn leader_reports_which_groups_include_a_node() {
    let mut cluster = cluster(4, LEVEL_WITH_REPLICAS);
    let groups = |cluster: &mut Cluster, node: u32, member: u32| {
        let (mut led, mut with_member) = (Vec::new(), Vec::new());
        cluster.core(node).led_groups(NodeId(member), &mut led, &mut with_member);
        (led.len(), with_member.len())
    };
    let [leader, follower, _] = cluster.roles(1);
    assert_eq!(groups(&mut cluster, leader, follower), (1, 1));
    assert_eq!(groups(&mut cluster, follower, leader), (0, 0), "only the leader's word counts");
    assert_eq!(groups(&mut cluster, leader, 4), (1, 0));
    cluster.must_change(1, &add(4));
    assert_eq!(groups(&mut cluster, leader, 4), (1, 1));
    cluster.must_change(1, &remove(4));
    assert_eq!(groups(&mut cluster, leader, 4), (1, 0));
}

#[test]
fn a_new_member_hears_its_leader_however_many_nodes_it_has_met() {
    for level in LEVELS {
        let mut cluster = written(18, level, 3);
        for node in 4..=18 {
            cluster.must_change(1, &add(node));
            write(&mut cluster, u64::from(node), 1);
            await_payloads(&mut cluster, &[node], node as usize);
            cluster.must_change(1, &remove(node));
        }
    }
}

#[test]
fn running_cluster_upgrades_to_numbered_replicas() {
    let mut cluster = written(4, 1, 10);
    let leader = cluster.leader(1);
    let (gone, slot) = (leader % 3 + 1, Cluster::slot(1));
    replace(&mut cluster, gone, 4);
    write(&mut cluster, 10, 5);
    let is_numbered = |cluster: &mut Cluster, node: u32| {
        cluster.core(node).group_status(slot).raft.membership.is_numbered()
    };
    // The nodes learn the level one by one, the leader last.
    for node in (1..=4).filter(|&node| node != leader).chain([leader]) {
        assert!(!is_numbered(&mut cluster, leader));
        cluster.core(node).set_level(LEVEL_WITH_REPLICAS);
        cluster.wake(node);
        cluster.run_for(ms(300));
        write(&mut cluster, 15 + u64::from(node), 1);
    }
    let members = [leader, third(leader, gone), 4];
    cluster.run_until(ms(5_000), |cluster| members.iter().all(|&node| is_numbered(cluster, node)));
    cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, gone));
    // A member from before replica numbers rejoins as a new replica.
    cluster.must_change(1, &add(gone));
    await_payloads(&mut cluster, &[1, 2, 3, 4], 19);
    let raft = cluster.core(leader).group_status(slot).raft;
    assert_eq!(members.map(|node| raft.membership.number_of(NodeId(node)).0), [1, 1, 1]);
    assert_eq!(raft.membership.number_of(NodeId(gone)).0, 2);
    assert_eq!(raft.role, Role::Leader);
}

/// The newest state of a group, and the stream that it is in.
struct NewestState {
    group: u64,
    found: Option<(StreamId, Vec<u8>)>,
}

impl Recovery for NewestState {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        let is_newest = self.found.as_ref().is_none_or(|(known, _)| known.0 <= stream.0);
        if stream.0 & u64::from(u32::MAX) == self.group && is_newest {
            self.found = Some((stream, state.to_vec()));
        }
    }

    fn compacted(&mut self, _: StreamId, _: u64) {}
}

/// Edits group 1's stored state in the log of a stopped node.
fn edit_state(cluster: &mut Cluster, node: u32, edit: impl FnOnce(&mut Vec<u8>)) {
    let options = cluster.setup.settings.wal.clone();
    let mut now = cluster.now;
    let disk = cluster.node(node).device.open().unwrap();
    let mut newest = NewestState { group: 1, found: None };
    let mut wal = Wal::open(disk, options, now, &mut newest).unwrap();
    let (stream, mut state) = newest.found.expect("it has a state");
    edit(&mut state);
    let stream = wal.stream(stream);
    let ticket = wal.put_state(stream, &state).unwrap();
    while wal.durable() < ticket {
        now += 1_000;
        wal.submit(now);
        wal.poll(now);
    }
    wal.close(now).unwrap();
}

#[test]
fn member_emptied_by_first_release_refuses_unsafe_votes() {
    let mut cluster = written(4, 1, 10);
    let [leader, sleeper, gone] = cluster.roles(1);
    cluster.kill(sleeper);
    replace(&mut cluster, gone, 4);
    cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, gone));
    write(&mut cluster, 10, 40);
    // That release stored the term and vote, but not the log position.
    cluster.kill(gone);
    edit_state(&mut cluster, gone, |state| {
        assert_eq!((state[0], state.len()), (2, 48), "a floor");
        state.truncate(32);
        (state[0], state[1]) = (1, 0);
    });
    cluster.start_alone(gone);
    cluster.start_alone(sleeper);
    cluster.connect(sleeper, gone);
    cluster.run_for(ms(3_000));
    assert!(!cluster.leads(sleeper, 1), "elected by a member that was removed");
    cluster.heal();
    write(&mut cluster, 50, 5);
    await_payloads(&mut cluster, &[leader, 4, sleeper], 55);
    // It can rejoin.
    cluster.must_change(1, &add(gone));
    await_payloads(&mut cluster, &[gone], 55);
}

/// Marks a stopped founder's stored term and vote as possibly stale.
fn put_in_doubt(cluster: &mut Cluster, node: u32) {
    edit_state(cluster, node, |state| {
        assert_eq!((state[0], state.len()), (1, 32));
        state.resize(48, 0);
        (state[0], state[1]) = (2, 1);
    });
}

#[test]
fn member_in_doubt_without_witness_recovers_when_readded() {
    // With 18 nodes the new replica has no position for every voter.
    for nodes in [4, 18] {
        let mut cluster = written(nodes, LEVEL_WITH_REPLICAS, 10);
        let [_, doubter, gone] = cluster.roles(1);
        cluster.kill(doubter);
        replace(&mut cluster, gone, nodes);
        cluster.kill(gone);
        put_in_doubt(&mut cluster, doubter);
        cluster.start(doubter);
        cluster.run_for(ms(2_000));
        assert!(cluster.raft(doubter, 1).lost.state);
        cluster.must_change(1, &remove(doubter));
        cluster.disconnect(doubter, nodes);
        cluster.must_change(1, &add(doubter));
        cluster.run_for(ms(1_000));
        // It cannot know whether it has been this replica before, so it does not vote until it has the log.
        assert_eq!(cluster.core(doubter).replica(Cluster::slot(1)).0.0, 3);
        let lost = cluster.raft(doubter, 1).lost;
        assert!(lost.state && lost.log.is_some(), "{lost:?}");
        // A voter that it has to ask is removed before it can answer.
        if nodes == 4 {
            cluster.must_change(1, &remove(nodes));
            cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, nodes));
        }
        cluster.connect(doubter, nodes);
        write(&mut cluster, 10, 5);
        await_payloads(&mut cluster, &[doubter], 15);
    }
}

#[test]
fn learner_with_truncated_addition_can_rejoin_with_lower_number() {
    let mut cluster = written(5, LEVEL_WITH_REPLICAS, 5);
    let old = cluster.leader(1);
    let rest: Vec<u32> = (1..=3).filter(|&node| node != old).collect();
    for &node in &rest {
        cluster.hold(old, node);
        cluster.disconnect(4, node);
        cluster.disconnect(5, node);
    }
    // Node 5 would be replica 3, and the next leader does not hear of it.
    let both = [MemberStep::AddLearner(NodeId(4)), MemberStep::AddLearner(NodeId(5))];
    cluster.change(old, 1, &MembershipChange::of(&both));
    cluster.run_for(ms(50));
    let named = cluster.raft(old, 1).membership;
    assert_eq!(named.number_of(NodeId(5)).0, 3);
    cluster.kill(old);
    write(&mut cluster, 5, 5);
    cluster.must_change(1, &add(5));
    cluster.heal();
    await_payloads(&mut cluster, &[5], 10);
    cluster.must_change(1, &MembershipChange::replace(NodeId(old), NodeId(5)));
}

#[test]
fn member_in_doubt_learns_term_from_removed_peer() {
    for level in LEVELS {
        let mut cluster = written(4, level, 10);
        let [leader, doubter, gone] = cluster.roles(1);
        cluster.kill(doubter);
        replace(&mut cluster, gone, 4);
        cluster.run_until(ms(20_000), |cluster| has_forgotten(cluster, gone));
        write(&mut cluster, 10, 10);
        put_in_doubt(&mut cluster, doubter);
        cluster.start(doubter);
        await_payloads(&mut cluster, &[doubter], 20);
        // Its vote is needed, and counts.
        cluster.kill(leader);
        write(&mut cluster, 20, 5);
    }
}

#[test]
fn member_added_while_offline_can_vote() {
    let mut cluster = written(4, LEVEL_WITH_REPLICAS, 10);
    let [leader, dead, other] = cluster.roles(1);
    cluster.kill(dead);
    cluster.kill(4);
    let forced =
        MembershipChange { even_if_behind: true, ..MembershipChange::replace(NodeId(dead), NodeId(4)) };
    cluster.must_change(1, &forced);
    write(&mut cluster, 10, 5);
    cluster.kill(leader);
    cluster.start(4);
    write(&mut cluster, 15, 5);
    await_payloads(&mut cluster, &[other, 4], 20);
}
