//! Linearizable reads that the echoes of one pulse confirm for all groups of a link, and the cases that need a round instead.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive::api::{ReadPolicy, TimingPreset};
use logdrive::core::{CoreId, Event, Slot};
use logdrive::wire::{FrameView, PeerHello, VERSION_MAX};
use logdrive_shard::{MemberStep, MembershipChange, Moment, NodeId};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

const SLOT: Slot = Slot(0);
/// It leads group 1.
const OLD: u32 = 2;

fn setup(nodes: u32, groups: u64) -> Setup {
    let mut setup = Setup { nodes, groups, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    setup
}

/// A cluster in which each group has had a round.
fn supported(setup: Setup) -> Cluster {
    let mut cluster = Cluster::new(setup);
    cluster.run_for(ms(1_550));
    assert_eq!(cluster.leader(1), OLD);
    cluster.must_write(1, b"older");
    read_all(&mut cluster);
    cluster
}

/// Reads every group at once. Returns the nanoseconds until the last answer.
fn read_all(cluster: &mut Cluster) -> u64 {
    let (began, mut reads) = (cluster.now, Vec::new());
    for group in 1..=cluster.setup.groups {
        let leader = cluster.leader(group);
        reads.push((leader, cluster.read(leader, group, ReadPolicy::Linearizable)));
    }
    for (node, token) in reads {
        cluster.wait(node, token).result.unwrap();
    }
    let took = cluster.now - began;
    cluster.run_for(ms(10));
    took
}

/// The frames that [`read_all`] takes, and the heartbeats and their replies in them.
fn messages(cluster: &mut Cluster) -> (usize, usize) {
    let counts = Rc::new(RefCell::new((0, 0)));
    let counted = counts.clone();
    cluster.tamper = Some(Box::new(move |_, _, frame| {
        let view = FrameView::parse(&frame, u16::from_le_bytes([frame[8], frame[9]])).unwrap();
        let (frames, beats) = &mut *counted.borrow_mut();
        *frames += 1;
        *beats += view.heartbeats().count() + view.heartbeat_replies().count();
        vec![frame]
    }));
    assert!(read_all(cluster) < 3 * cluster.setup.link_delay.as_nanos() as u64, "more than one round trip");
    cluster.tamper = None;
    counts.take()
}

/// From now on, node 2 gets only frames that say nothing about any group.
fn hide_groups_from_old_leader(cluster: &mut Cluster) {
    cluster.tamper =
        Some(Box::new(
            |_, (_, to), frame| {
                if to == OLD && speaks_of_groups(&frame) { Vec::new() } else { vec![frame] }
            },
        ));
}

fn speaks_of_groups(frame: &[u8]) -> bool {
    let view = FrameView::parse(frame, VERSION_MAX).unwrap();
    let requests = view.vote_requests().count() + view.appends().count() + view.heartbeats().count();
    requests + view.append_replies().count() + view.heartbeat_replies().count() > 0
}

/// Replaces the connections between node 2 and its followers.
fn reconnect(cluster: &mut Cluster, followers: &[u32]) {
    followers.iter().for_each(|&follower| cluster.connect(OLD, follower));
}

fn write_at_successor(cluster: &mut Cluster) {
    cluster.await_successor(1, OLD, ms(5_000));
    cluster.must_write(1, b"newer");
    assert!(cluster.core(OLD).is_leader(SLOT), "node 2 has not noticed");
}

/// Node 2 must not serve a read that arrives now, whatever `then` lets it hear.
fn assert_no_stale_read(cluster: &mut Cluster, then: impl FnOnce(&mut Cluster)) {
    assert!(cluster.core(OLD).is_leader(SLOT));
    let token = cluster.read(OLD, 1, ReadPolicy::Linearizable);
    cluster.run_for(ms(1));
    then(cluster);
    cluster.run_for(ms(200));
    cluster.tamper = None;
    let answer = cluster.wait(OLD, token);
    assert!(answer.result.is_err(), "a stale read: {answer:?}");
}

/// Node 2 leads, and has ten times the election timeout of the others. They can elect a successor before it loses contact with them.
fn with_patient_leader(nodes: u32) -> Cluster {
    let mut cluster = Cluster::stopped(setup(nodes, 1));
    for node in 1..=nodes {
        cluster.setup.settings.shard.election_base = ms(if node == OLD { 5_000 } else { 500 });
        cluster.start(node);
    }
    cluster.elect();
    let leader = cluster.leader(1);
    if leader != OLD {
        cluster.run_for(ms(5_000));
        cluster.transfer(leader, 1, OLD);
    }
    cluster.run_until(ms(10_000), |cluster| cluster.find_leader(1) == Some(OLD));
    cluster.run_for(ms(200));
    cluster.must_write(1, b"older");
    read_all(&mut cluster);
    assert_eq!(messages(&mut cluster).1, 0);
    cluster
}

/// The `deserters` stop hearing node 2, elect another leader, and then hear node 2 again.
fn desert(cluster: &mut Cluster, deserters: &[u32]) {
    deserters.iter().for_each(|&node| cluster.hold(OLD, node));
    write_at_successor(cluster);
    deserters.iter().for_each(|&node| cluster.unhold(OLD, node));
}

#[test]
fn reads_of_all_groups_take_one_pulse_and_echo_per_link() {
    let mut without_leases = setup(3, 48);
    without_leases.settings.shard.clock_drift_permille = 1_000;
    for setup in [setup(3, 48), without_leases, setup(5, 20)] {
        let links = (setup.nodes * (setup.nodes - 1)) as usize;
        assert_eq!(messages(&mut supported(setup)), (2 * links, 0));
    }
}

#[test]
fn reads_take_a_round_each_with_a_voter_of_an_older_release() {
    let mut cluster = supported(setup(3, 48));
    for (node, peer) in [(1, 2), (2, 1)] {
        let link = cluster.link(node, peer);
        cluster.core(node).set_link_version(link, 6);
    }
    assert_eq!(messages(&mut cluster).1, 32 * 4, "only the groups of node 3 use echoes");
}

#[test]
fn one_round_renews_support_after_a_reconnect_or_restart() {
    let mut cluster = supported(setup(3, 1));
    for restarts in [false, true] {
        if restarts {
            cluster.power_cycle_node(1);
        }
        reconnect(&mut cluster, &[1]);
        cluster.run_for(ms(100));
        assert_eq!((messages(&mut cluster).1, messages(&mut cluster).1), (4, 0));
    }
}

#[test]
fn slow_follower_delays_no_read() {
    let mut cluster = supported(setup(3, 1));
    cluster.set_delay(1, OLD, ms(30));
    reconnect(&mut cluster, &[1]);
    cluster.run_for(ms(200));
    // Its replies arrive several rounds late.
    (0..4).for_each(|_| assert!(read_all(&mut cluster) < MS));
    cluster.run_for(ms(50));
    assert_eq!(messages(&mut cluster).1, 0);
}

#[test]
fn read_survives_lost_pulses_and_connections() {
    for is_reset in [false, true] {
        let mut cluster = supported(setup(3, 1));
        let (token, began) = (cluster.read(OLD, 1, ReadPolicy::Linearizable), cluster.now);
        cluster.turn(OLD);
        cluster.lose(OLD, 1);
        cluster.lose(OLD, 3);
        if is_reset {
            reconnect(&mut cluster, &[1]);
            cluster.run_for(ms(5));
            reconnect(&mut cluster, &[3]);
        }
        assert_eq!(cluster.wait(OLD, token).reply[8..], *b"older");
        assert!(cluster.now - began <= 201 * MS);
    }
}

#[test]
fn joint_configuration_takes_rounds() {
    let mut setup = Setup { founders: 3, ..setup(4, 1) };
    setup.settings.balance_leaders = false;
    let mut cluster = supported(setup);
    cluster.must_change(1, &MembershipChange::of(&[MemberStep::AddLearner(NodeId(4))]));
    cluster.settle();
    cluster.run_for(ms(10));
    assert!(messages(&mut cluster).1 > 0, "the members have changed");
    assert_eq!(messages(&mut cluster).1, 0);

    // Nodes 2 and 1 are a quorum only of the outgoing voters.
    cluster.hold(OLD, 3);
    cluster.hold(OLD, 4);
    let steps = [MemberStep::Promote(NodeId(4)), MemberStep::Remove(NodeId(1))];
    let earlier = cluster.read(OLD, 1, ReadPolicy::Linearizable);
    let change = cluster.change(OLD, 1, &MembershipChange::of(&steps));
    let later = cluster.read(OLD, 1, ReadPolicy::Linearizable);
    cluster.run_for(ms(300));
    assert_eq!([change, earlier, later].map(|token| cluster.answer(OLD, token)), [None, None, None]);
    assert!(cluster.raft(OLD, 1).membership.is_joint());
    cluster.unhold(OLD, 4);
    [earlier, later].into_iter().for_each(|token| assert!(cluster.wait(OLD, token).result.is_ok()));
}

#[test]
fn echoes_of_followers_that_voted_confirm_nothing() {
    let mut cluster = with_patient_leader(3);
    hide_groups_from_old_leader(&mut cluster);
    desert(&mut cluster, &[1, 3]);
    assert_no_stale_read(&mut cluster, |_| {});
}

#[test]
fn follower_that_only_heard_of_the_successor_makes_no_quorum() {
    let mut cluster = with_patient_leader(5);
    hide_groups_from_old_leader(&mut cluster);
    desert(&mut cluster, &[1, 3, 4]);
    cluster.run_for(ms(1));
    assert_ne!(cluster.core(5).leader_of(SLOT), NodeId(OLD));
    assert_no_stale_read(&mut cluster, |_| {});
}

#[test]
fn echoes_after_a_transfer_confirm_nothing() {
    let mut cluster = supported(setup(3, 1));
    hide_groups_from_old_leader(&mut cluster);
    cluster.transfer(OLD, 1, 3);
    write_at_successor(&mut cluster);
    // The transfer times out, as far as node 2 knows.
    cluster.run_for(ms(1_100));
    assert_no_stale_read(&mut cluster, |_| {});
}

#[test]
fn delayed_echoes_from_before_a_read_confirm_nothing() {
    let mut cluster = with_patient_leader(3);
    let frames = divert_frames_to_old_leader(&mut cluster);
    cluster.run_for(ms(250));
    let delayed = frames.take();
    desert(&mut cluster, &[1, 3]);
    assert_no_stale_read(&mut cluster, |cluster| deliver(cluster, &delayed));
}

#[test]
fn overtaken_pulse_does_not_restore_support() {
    let mut cluster = with_patient_leader(3);
    let frames = divert_frames_to_old_leader(&mut cluster);
    cluster.run_for(ms(250));
    let overtaken = frames.take();
    desert(&mut cluster, &[1, 3]);
    cluster.run_for(ms(10));
    frames.take();
    assert_no_stale_read(&mut cluster, |cluster| {
        let echoes = frames.take();
        assert!(echoes.len() >= 2);
        deliver(cluster, &echoes);
        deliver(cluster, &overtaken);
    });
}

#[test]
fn echoes_on_a_new_connection_confirm_nothing() {
    for restarts in [false, true] {
        let mut cluster = with_patient_leader(3);
        let follower = hang_up_unnoticed(&mut cluster);
        hide_groups_from_old_leader(&mut cluster);
        if restarts {
            cluster.restart(follower);
        }
        reconnect(&mut cluster, &[follower]);
        cluster.unhold_between(OLD, &[follower]);
        cluster.run_for(ms(200));
        let token = cluster.read(OLD, 1, ReadPolicy::Linearizable);
        cluster.run_for(ms(200));
        assert!(cluster.core(OLD).is_leader(SLOT));
        assert_eq!(cluster.answer(OLD, token), None);
    }
}

#[test]
fn echoes_from_another_core_of_a_follower_confirm_nothing() {
    let mut cluster = with_patient_leader(3);
    let follower = hang_up_unnoticed(&mut cluster);
    cluster.disconnect(OLD, follower);
    let ends = [(follower, CoreId(1), OLD), (OLD, CoreId(0), follower)];
    let [to_follower, to_old] = ends.map(|(from, core, to)| {
        let (now, hello) = (Moment(cluster.now), PeerHello { core, ..cluster.core(from).hello() });
        cluster.core(to).handle(now, Event::LinkUp { hello: &hello }).unwrap();
        cluster.core(to).link_of(NodeId(from), core).unwrap()
    });
    // The cluster connects only first cores, so these frames are carried by hand.
    let exchange = |cluster: &mut Cluster| {
        for _ in 0..300 {
            for (from, out, to, link) in
                [(OLD, to_follower, follower, to_old), (follower, to_old, OLD, to_follower)]
            {
                let (now, mut bytes) = (Moment(cluster.now), Vec::new());
                if cluster.core(from).take_frames(out, &mut bytes) && !speaks_of_groups(&bytes) {
                    cluster.core(to).handle(now, Event::Frame { link, bytes: &bytes }).unwrap();
                    cluster.wake(to);
                }
            }
            cluster.run_for(ms(1));
        }
    };
    exchange(&mut cluster);
    let token = cluster.read(OLD, 1, ReadPolicy::Linearizable);
    exchange(&mut cluster);
    assert!(cluster.core(OLD).is_leader(SLOT));
    assert_eq!(cluster.answer(OLD, token), None);
}

/// Nodes 1 and 3 lose their connections to node 2, and elect a successor. Returns the one that follows it. Node 2 notices nothing,
/// and so keeps a quorum while that one reconnects.
fn hang_up_unnoticed(cluster: &mut Cluster) -> u32 {
    for follower in [1, 3] {
        cluster.hold_between(OLD, &[follower]);
        let (now, link) = (Moment(cluster.now), cluster.link(follower, OLD));
        cluster.core(follower).handle(now, Event::LinkDown { link }).unwrap();
        cluster.wake(follower);
    }
    write_at_successor(cluster);
    4 - cluster.leader(1)
}

/// Frames with their senders.
type Frames = Vec<(u32, Vec<u8>)>;

/// From now on, frames to node 2 are collected instead of delivered.
fn divert_frames_to_old_leader(cluster: &mut Cluster) -> Rc<RefCell<Frames>> {
    let frames = Rc::new(RefCell::new(Vec::new()));
    let diverted = frames.clone();
    cluster.tamper = Some(Box::new(move |_, (from, to), frame| {
        if to != OLD {
            return vec![frame];
        }
        diverted.borrow_mut().push((from, frame));
        Vec::new()
    }));
    frames
}

fn deliver(cluster: &mut Cluster, frames: &Frames) {
    frames.iter().for_each(|(from, frame)| cluster.receive(OLD, *from, frame, cluster.now));
}
