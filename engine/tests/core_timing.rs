//! Automatic timing: timeouts that follow the network, and leases that stay safe while they change.

use logdrive::api::{ReadPolicy, TimingPreset};
use logdrive::core::{Event, Slot};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{Moment, Random};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};
use logdrive_testkit_base::sweep::sweep;

/// The default preset is the scale: timeouts start at 1 s. Node 2 should lead group 1.
fn setup(groups: u64) -> Setup {
    let mut setup = Setup { groups, measures_round_trips: true, auto_timing: true, ..Setup::default() };
    TimingPreset::Default.apply_to(&mut setup.settings.shard);
    setup
}

fn settled(setup: Setup) -> Cluster {
    let mut cluster = Cluster::new(setup);
    cluster.run_for(ms(4_000));
    cluster
}

fn timeouts(cluster: &mut Cluster) -> [u64; 3] {
    [1, 2, 3].map(|node| cluster.core(node).health().election_base_ms)
}

fn elections(cluster: &mut Cluster) -> u64 {
    (1..=3).map(|node| cluster.core(node).health().elections_won).sum()
}

fn set_round_trip(cluster: &mut Cluster, millis: u64) {
    for (from, to) in [(1, 2), (2, 1), (1, 3), (3, 1), (2, 3), (3, 2)] {
        cluster.set_delay(from, to, ms(millis) / 2);
    }
}

fn take_lease(cluster: &mut Cluster) {
    cluster.read_at(2, 1, ReadPolicy::LeaderLease).result.unwrap();
}

#[test]
fn silent_leader_with_leases_is_replaced_within_400_ms_on_a_fast_network() {
    let mut cluster = settled(setup(48));
    assert_eq!(timeouts(&mut cluster), [200; 3]);
    take_lease(&mut cluster);
    cluster.vanish(2);
    cluster.run_until(ms(400), |cluster| (1..=48).all(|group| cluster.find_leader(group).is_some()));
}

#[test]
fn timeouts_follow_the_round_trip_up_and_down() {
    let mut cluster = settled(setup(3));
    set_round_trip(&mut cluster, 600);
    cluster.run_for(ms(15_000));
    assert!(timeouts(&mut cluster).iter().all(|timeout| (2_400..3_000).contains(timeout)));
    let before = elections(&mut cluster);
    for group in 1..=3 {
        cluster.must_write(group, b"far");
        cluster.run_for(ms(5_000));
    }
    set_round_trip(&mut cluster, 1);
    cluster.run_until(ms(900_000), |cluster| timeouts(cluster) == [200; 3]);
    assert_eq!(elections(&mut cluster), before, "lowering a timeout deposes nobody");
}

#[test]
fn short_pauses_teach_a_timeout_that_survives_longer_ones() {
    let mut cluster = settled(setup(3));
    let before = elections(&mut cluster);
    for pause in [120, 300, 600] {
        cluster.pause(&[2], |cluster| cluster.run_for(ms(pause)));
        cluster.run_for(ms(20_000));
    }
    assert_eq!(elections(&mut cluster), before);
    assert!(timeouts(&mut cluster).iter().all(|timeout| (800..1_200).contains(timeout)));
}

#[test]
fn elections_and_transfers_succeed_when_all_disks_are_slow() {
    let mut cluster = settled(Setup { disk_latency: 150 * MS..200 * MS, ..setup(3) });
    for _ in 0..10 {
        cluster.must_write(1, b"slowly");
        cluster.run_for(ms(300));
    }
    assert!(timeouts(&mut cluster).iter().all(|timeout| *timeout >= 600));
    cluster.transfer_at(2, 1, 3).result.unwrap();
    cluster.vanish(3);
    cluster.run_until(ms(4_000), |cluster| (1..=3).all(|group| cluster.find_leader(group).is_some()));
}

#[test]
fn short_timeout_does_not_hurry_a_read_that_waits_for_its_leader() {
    let mut cluster = settled(setup(1));
    cluster.tamper = Some(Box::new(|_, _, frame| {
        let is_lost = FrameView::parse(&frame, VERSION_MAX).unwrap().read_index_replies().next().is_some();
        if is_lost { Vec::new() } else { vec![frame] }
    }));
    let token = cluster.read(1, 1, ReadPolicy::Follower);
    cluster.run_for(ms(5_000));
    cluster.tamper = None;
    cluster.wait(1, token).result.unwrap();
}

#[test]
fn pauses_of_a_drained_voter_count_only_while_the_quorum_needs_it() {
    let mut cluster = settled(setup(1));
    let stutter = |cluster: &mut Cluster| {
        for _ in 0..5 {
            cluster.pause(&[3], |cluster| cluster.run_for(ms(600)));
            cluster.run_for(ms(400));
        }
    };
    cluster.ask(3, |_, _| Event::Drain(true));
    cluster.run_for(ms(500));
    stutter(&mut cluster);
    assert_eq!(timeouts(&mut cluster)[..2], [200; 2]);
    cluster.kill(1);
    stutter(&mut cluster);
    cluster.run_for(ms(5_000));
    let term = cluster.replica_status(2, 1).unwrap().raft.term;
    stutter(&mut cluster);
    assert_eq!((cluster.find_leader(1), cluster.replica_status(2, 1).unwrap().raft.term), (Some(2), term));
}

#[test]
fn outage_does_not_raise_the_timeout() {
    let mut cluster = settled(setup(3));
    cluster.pause(&[2], |cluster| cluster.run_for(ms(3_000)));
    cluster.run_for(ms(3_000));
    assert_eq!(timeouts(&mut cluster), [200; 3]);
}

#[test]
fn node_with_fixed_timing_pulses_as_fast_as_its_peers_need() {
    let mut cluster = settled(setup(3));
    cluster.kill(2);
    cluster.setup.auto_timing = false;
    cluster.start(2);
    cluster.run_for(ms(5_000));
    assert_eq!((timeouts(&mut cluster), cluster.leader(1)), ([200, 1_000, 200], 2));
    cluster.vanish(2);
    cluster.await_leader(1, ms(400));
}

#[test]
fn older_build_keeps_the_configured_timeout() {
    let mut cluster = settled(Setup { frame_version: 6, ..setup(3) });
    let before = elections(&mut cluster);
    cluster.pause(&[2], |cluster| cluster.run_for(ms(700)));
    cluster.run_for(ms(2_000));
    assert_eq!(elections(&mut cluster), before);
}

/// The leader hears its followers, but they no longer hear it. Their own pauses raise their timeouts meanwhile, and they restart.
#[test]
fn no_leader_is_elected_during_a_lease_while_timeouts_change() {
    let mut longest_lease = 0;
    for seed in 0..sweep(200) {
        let mut random = Random::new(seed);
        let mut cluster = Cluster::new(Setup { seed, ..setup(1) });
        // The timeouts fall between 1.5 and 2.5 s.
        cluster.run_for(ms(1_200 + random.below(2_000)));
        take_lease(&mut cluster);
        if random.below(2) == 0 {
            // The leader's own timeout caps its lease.
            cluster.pause(&[2], |cluster| cluster.run_for(ms(150)));
        }
        cluster.run_for(ms(50));
        [1, 3].into_iter().for_each(|follower| cluster.hold(2, follower));
        for follower in [1, 3] {
            let pause = random.below(130);
            cluster.pause(&[follower], |cluster| cluster.run_for(ms(pause)));
        }
        let restarts = random.below(2) == 0;
        for elapsed in 0..6_000 {
            if restarts && elapsed == 20 {
                [1, 3].into_iter().for_each(|follower| cluster.vanish(follower));
                [1, 3].into_iter().for_each(|follower| cluster.start_alone(follower));
                cluster.connect(1, 3);
            }
            cluster.run_for(ms(1));
            let now = Moment(cluster.now);
            let is_replaced = [1, 3].into_iter().any(|node| cluster.core(node).is_leader(Slot(0)));
            let has_lease = cluster.core(2).holds_lease(now, Slot(0));
            longest_lease = longest_lease.max(if has_lease { elapsed } else { 0 });
            assert!(!(has_lease && is_replaced), "seed {seed}, after {elapsed} ms");
            if is_replaced {
                break;
            }
        }
        assert_ne!(cluster.leader(1), 2, "seed {seed}");
    }
    assert!(longest_lease > 200, "leases lasted {longest_lease} ms at most");
}
