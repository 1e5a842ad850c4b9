//! Steps of the system clocks change no expiry, stops do, and a cluster whose time is wrong can be corrected.

use logdrive::api::{ClockStatus, CorrectTimeError, ReadPolicy};
use logdrive::core::Event;
use logdrive::kv::{AnyQuery, Expiry, Reply};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::Moment;
use logdrive_testkit::simulated::{BEGINNING, Cluster, MS, Setup, ms};

use crate::core_time::set;

const DAY: i64 = 86_400_000;
const ALL: [u32; 3] = [1, 2, 3];
const NOBODY: [u32; 0] = [];

/// Three nodes with right clocks, and two groups.
fn cluster() -> Cluster {
    let mut cluster = Cluster::new(Setup { groups: 2, level: LEVEL_WITH_LIMITS, ..Setup::default() });
    set_clocks(&mut cluster, &ALL, 0);
    recover(&mut cluster);
    cluster
}

fn set_clocks(cluster: &mut Cluster, nodes: &[u32], ahead: i64) {
    cluster.clocks.extend(nodes.iter().map(|node| (*node, ahead)));
}

fn recover(cluster: &mut Cluster) {
    cluster.run_for(ms(3_000));
    cluster.elect();
}

/// Restarts nodes together, with clocks that are ahead by this much.
fn reboot(cluster: &mut Cluster, nodes: &[u32], ahead: i64) {
    nodes.iter().for_each(|node| cluster.kill(*node));
    set_clocks(cluster, nodes, ahead);
    nodes.iter().for_each(|node| cluster.start(*node));
    recover(cluster);
}

fn true_time(cluster: &Cluster) -> i64 {
    (BEGINNING + cluster.now / MS) as i64
}

fn write(cluster: &mut Cluster, group: u64, key: &[u8], expiry: Expiry) {
    cluster.must_write(group, &set(key, expiry));
}

fn ask(cluster: &mut Cluster, group: u64, query: AnyQuery<'_>) -> i64 {
    let (mut request, leader) = (Vec::new(), cluster.leader(group));
    query.encode(&mut request);
    let (slot, policy) = (Cluster::slot(group), ReadPolicy::Linearizable);
    let answer =
        cluster.call(leader, |port, token| Event::Read { port, token, slot, policy, request: &request });
    let Ok(Reply::Integer(number)) = Reply::decode(&answer.reply) else { panic!("{answer:?}") };
    number
}

fn exists(cluster: &mut Cluster, group: u64, key: &[u8]) -> bool {
    ask(cluster, group, AnyQuery::TimeLeft { key }) != -2
}

/// Writes a key that lasts an hour, and returns the true time of its end.
fn write_witness(cluster: &mut Cluster, group: u64) -> i64 {
    write(cluster, group, b"witness", Expiry::After(3_600_000));
    true_time(cluster) + 3_600_000
}

#[track_caller]
fn check_witness(cluster: &mut Cluster, group: u64, end: i64) {
    let left = ask(cluster, group, AnyQuery::TimeLeft { key: b"witness" });
    let error = left - (end - true_time(cluster));
    assert!((-50..500).contains(&error), "the witness has {error} ms too many");
}

#[track_caller]
fn check_relative_expiry(cluster: &mut Cluster, group: u64) {
    write(cluster, group, b"lock", Expiry::After(2_000));
    cluster.run_for(ms(1_900));
    assert!(exists(cluster, group, b"lock"), "it expired early");
    cluster.run_for(ms(150));
    assert!(!exists(cluster, group, b"lock"), "it was kept");
}

#[track_caller]
fn check_all_expiry(cluster: &mut Cluster, group: u64) {
    let end = true_time(cluster) + 2_500;
    write(cluster, group, b"session", Expiry::At(end));
    check_relative_expiry(cluster, group);
    assert_eq!(ask(cluster, group, AnyQuery::End { key: b"session" }), end);
    cluster.run_for(ms(500));
    assert!(!exists(cluster, group, b"session"), "it was kept");
}

fn status(cluster: &mut Cluster, node: u32) -> ClockStatus {
    cluster.core(node).health().clock
}

/// The nodes whose system clock disagrees with the cluster's time.
fn reporting(cluster: &mut Cluster) -> Vec<u32> {
    ALL.into_iter().filter(|node| !status(cluster, *node).agrees_with_system()).collect()
}

fn correct_on(cluster: &mut Cluster, node: u32, may_advance: bool) -> Result<(), CorrectTimeError> {
    let now = Moment(cluster.now);
    cluster.wake(node);
    cluster.core(node).correct_time(now, may_advance)
}

fn correct(cluster: &mut Cluster, may_advance: bool) {
    for node in ALL {
        correct_on(cluster, node, may_advance).unwrap();
        cluster.run_for(ms(5));
    }
    cluster.run_for(ms(1_000));
    assert_eq!(reporting(cluster), NOBODY);
    assert_eq!(ALL.map(|node| status(cluster, node).groups_ahead), [0; 3]);
}

#[test]
fn system_clock_step_is_reported_and_does_not_affect_expiry() {
    for (nodes, step) in
        [1, 2, 3].into_iter().flat_map(|count| [DAY, -DAY, 3_000].map(|step| (&ALL[..count], step)))
    {
        let mut cluster = cluster();
        let end = write_witness(&mut cluster, 1);
        set_clocks(&mut cluster, nodes, step);
        check_all_expiry(&mut cluster, 1);
        assert_eq!(reporting(&mut cluster), nodes);
        assert!(status(&mut cluster, 1).system_ahead_ms.abs_diff(step) < 50);
        set_clocks(&mut cluster, nodes, 0);
        check_all_expiry(&mut cluster, 1);
        check_witness(&mut cluster, 1, end);
        assert_eq!(reporting(&mut cluster), NOBODY);
    }
}

#[test]
fn restarted_nodes_adopt_time_from_running_peers() {
    for step in [DAY, -DAY] {
        let mut cluster = cluster();
        let end = write_witness(&mut cluster, 1);
        set_clocks(&mut cluster, &ALL, step);
        for nodes in [&[1][..], &[2], &[3], &[1, 2], &[2, 3]] {
            reboot(&mut cluster, nodes, step);
            check_all_expiry(&mut cluster, 1);
            check_witness(&mut cluster, 1, end);
            assert_eq!(reporting(&mut cluster), ALL);
        }
    }
}

#[test]
fn lasting_step_is_followed_only_below_correction_level() {
    for level in [LEVEL_WITH_LIMITS - 1, LEVEL_WITH_LIMITS] {
        let mut cluster = Cluster::new(Setup { level, ..Setup::default() });
        set_clocks(&mut cluster, &ALL, DAY);
        recover(&mut cluster);
        set_clocks(&mut cluster, &ALL, 0);
        cluster.run_for(ms(50_000));
        assert_eq!(reporting(&mut cluster), ALL);
        cluster.run_for(ms(15_000));
        assert_eq!(reporting(&mut cluster).is_empty(), level < LEVEL_WITH_LIMITS);
    }
}

#[test]
fn the_first_node_to_start_does_not_spread_its_wrong_clock() {
    let mut cluster = cluster();
    let end = write_witness(&mut cluster, 1);
    cluster.kill_each(ALL);
    set_clocks(&mut cluster, &[1], DAY);
    for node in ALL {
        cluster.start(node);
        cluster.run_for(ms(3_000));
    }
    recover(&mut cluster);
    check_witness(&mut cluster, 1, end);
    assert_eq!(reporting(&mut cluster), [1]);
    let links = cluster.core(2).metrics(Moment(0)).links;
    let offset = links.iter().find(|link| link.node.0 == 1).unwrap().clock_offset_ms.unwrap();
    assert!(offset.abs_diff(DAY) < 50, "its peers still see its system clock: {offset}");
}

#[test]
fn keys_expire_across_suspend_and_shutdown() {
    let mut cluster = cluster();
    write_witness(&mut cluster, 1);
    cluster.now += 7 * DAY as u64 * MS;
    recover(&mut cluster);
    assert!(!exists(&mut cluster, 1, b"witness"));
    write_witness(&mut cluster, 1);
    reboot(&mut cluster, &ALL, 7 * DAY);
    assert!(!exists(&mut cluster, 1, b"witness"));
    assert_eq!(reporting(&mut cluster), NOBODY);
}

#[test]
fn node_follows_system_clock_step_that_agrees_with_peers() {
    let mut cluster = cluster();
    cluster.kill_each(ALL);
    set_clocks(&mut cluster, &[1], -DAY);
    cluster.start(1);
    cluster.start(2);
    cluster.run_for(ms(3_000));
    set_clocks(&mut cluster, &[1], 0);
    recover(&mut cluster);
    check_all_expiry(&mut cluster, 1);
    assert!(status(&mut cluster, 1).agrees_with_system());
}

#[test]
fn nodes_started_behind_log_time_follow_clock_forward() {
    let mut cluster = cluster();
    let end = write_witness(&mut cluster, 1);
    reboot(&mut cluster, &ALL, -DAY);
    assert_eq!(status(&mut cluster, 1).groups_ahead, 1);
    set_clocks(&mut cluster, &ALL, 0);
    cluster.run_for(ms(500));
    check_all_expiry(&mut cluster, 1);
    check_witness(&mut cluster, 1, end);
}

#[test]
fn correcting_fast_cluster_clock_preserves_remaining_ttl() {
    // In the second case the group has been idle for longer than it is ahead.
    for ahead in [DAY, 15_000] {
        let mut cluster = cluster();
        write(&mut cluster, 1, b"expired", Expiry::After(14_000));
        reboot(&mut cluster, &ALL, ahead);
        let end = write_witness(&mut cluster, 1);
        set_clocks(&mut cluster, &ALL, 0);
        cluster.run_for(ms(20_000));
        assert_eq!(reporting(&mut cluster), ALL);
        correct(&mut cluster, false);
        for _ in 0..2 {
            assert!(!exists(&mut cluster, 1, b"expired"));
            check_witness(&mut cluster, 1, end);
            (1..=2).for_each(|group| check_all_expiry(&mut cluster, group));
            reboot(&mut cluster, &ALL, 0);
            correct(&mut cluster, false);
        }
    }
}

#[test]
fn a_correction_spares_the_groups_that_never_ran_ahead() {
    let mut cluster = cluster();
    reboot(&mut cluster, &ALL, DAY);
    write_witness(&mut cluster, 1);
    reboot(&mut cluster, &ALL, 0);
    let end = write_witness(&mut cluster, 2);
    let before = status(&mut cluster, 3);
    assert!(before.groups_ahead == 1 && before.groups_ahead_ms > DAY as u64 - 60_000, "{before:?}");
    correct(&mut cluster, false);
    check_witness(&mut cluster, 2, end);
    assert!(exists(&mut cluster, 1, b"witness"));
    (1..=2).for_each(|group| check_all_expiry(&mut cluster, group));
}

#[test]
fn node_that_missed_correction_does_not_lead_with_old_time() {
    let mut cluster = cluster();
    reboot(&mut cluster, &ALL, DAY);
    let end = write_witness(&mut cluster, 1);
    set_clocks(&mut cluster, &ALL, 0);
    let [leader, absent, other] = cluster.roles(1);
    [leader, other].into_iter().for_each(|node| cluster.disconnect(absent, node));
    cluster.run_for(ms(200));
    correct_on(&mut cluster, leader, false).unwrap();
    cluster.run_for(ms(1_000));
    // It still remembers the old time of the leader, which would make a majority with its own.
    cluster.kill(leader);
    cluster.connect(absent, other);
    recover(&mut cluster);
    if cluster.leader(1) != absent {
        assert!(cluster.transfer_at(other, 1, absent).result.is_ok());
    }
    check_all_expiry(&mut cluster, 1);
    check_witness(&mut cluster, 1, end);
}

#[test]
fn correction_requires_level_and_permission_to_go_forward() {
    let mut old = Cluster::new(Setup { level: LEVEL_WITH_LIMITS - 1, ..Setup::default() });
    assert_eq!(correct_on(&mut old, 1, true), Err(CorrectTimeError::NeedsLevel));

    let mut cluster = cluster();
    write_witness(&mut cluster, 1);
    set_clocks(&mut cluster, &ALL, DAY);
    cluster.run_for(ms(200));
    assert_eq!(correct_on(&mut cluster, 1, false), Err(CorrectTimeError::Behind { behind_ms: DAY as u64 }));
    assert!(exists(&mut cluster, 1, b"witness"));
    correct(&mut cluster, true);
    assert!(!exists(&mut cluster, 1, b"witness"));
    check_relative_expiry(&mut cluster, 1);
}
