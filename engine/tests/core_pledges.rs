//! Leases that a program holds, and the leader that it prefers, through whole cores.

use logdrive::api::{DiskSettings, Error, GroupOperation};
use logdrive::core::{Event, PledgedLease};
use logdrive_shard::{Intent, Moment, NodeId};
use logdrive_testkit::simulated::groups::{by_id, dynamic, move_to, split};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

fn with_group() -> Cluster {
    Cluster::with_group(Setup { level: logdrive::node::LEVEL_MAX, ..dynamic(4) })
}

fn try_lease(cluster: &mut Cluster, node: u32) -> Result<PledgedLease, Error> {
    let now = Moment(cluster.now);
    let taken = cluster.core(node).take_lease(now, by_id(10));
    cluster.wake(node);
    taken
}

fn transfer(cluster: &mut Cluster, from: u32, to: u32) -> u64 {
    cluster.ask(from, |port, token| Event::Transfer { port, token, slot: by_id(10), to: NodeId(to) })
}

/// Node 1 renews its lease as often as it can. `is_done` must come true, but only after the end of the last one.
#[track_caller]
fn waits_for_the_lease(begin: impl FnOnce(&mut Cluster), is_done: impl Fn(&Cluster) -> bool) {
    let mut cluster = with_group();
    assert!(try_lease(&mut cluster, 1).is_err(), "its followers have promised nothing yet");
    cluster.run_for(ms(100));
    let mut end = try_lease(&mut cluster, 1).unwrap().end;
    assert!(end > Moment(cluster.now).after(ms(100)));
    assert_eq!(try_lease(&mut cluster, 2), Err(Error::NotLeader { leader: NodeId(1) }));
    begin(&mut cluster);
    for _ in 0..10_000 {
        if is_done(&cluster) {
            return assert!(Moment(cluster.now) >= end);
        }
        end = try_lease(&mut cluster, 1).map_or(end, |lease| end.max(lease.end));
        cluster.run_for(ms(1));
    }
    panic!("leases hold it up for ever: {}", cluster.describe(10));
}

fn has_another_leader(cluster: &Cluster) -> bool {
    cluster.leading(10).is_some_and(|leader| leader != 1)
}

#[test]
fn a_transfer_waits_for_the_lease_while_writes_continue() {
    let begin = |cluster: &mut Cluster| {
        transfer(cluster, 1, 2);
        cluster.run_for(ms(1));
        let token = cluster.begin_put(1, 10, 1);
        assert!(cluster.wait(1, token).result.is_ok());
    };
    waits_for_the_lease(begin, has_another_leader);
}

#[test]
fn an_election_waits_for_the_lease() {
    waits_for_the_lease(|cluster| cluster.partition(&[&[1], &[2, 3, 4]]), has_another_leader);
}

#[test]
fn a_move_waits_for_the_lease() {
    waits_for_the_lease(|cluster| _ = cluster.begin(1, 10, move_to(&[2, 3, 4])), has_another_leader);
}

#[test]
fn a_split_waits_for_the_lease() {
    waits_for_the_lease(
        |cluster| _ = cluster.begin(1, 10, split(11, 5)),
        |cluster| !cluster.hosts(11).is_empty(),
    );
}

#[test]
fn no_lease_covers_keys_that_a_slow_machine_has_yet_to_give_away() {
    let on_disk = Some(DiskSettings::default());
    let mut cluster = Cluster::with_group(Setup { level: logdrive::node::LEVEL_MAX, on_disk, ..dynamic(3) });
    cluster.begin(1, 10, split(11, 5));
    let is_reserved = |intent| matches!(intent, Some(Intent::Split { reserved_at, .. }) if reserved_at.0 > 0);
    cluster.run_until(ms(5_000), |cluster| is_reserved(cluster.intent(1, 10)));
    cluster.workers(1).stalled.insert(10);
    cluster.run_until(ms(5_000), |cluster| cluster.intent(1, 10).is_none());
    for is_stalled in [true, false] {
        let has_lease = (0..10).any(|_| {
            cluster.run_for(ms(20));
            try_lease(&mut cluster, 1).is_ok()
        });
        assert_eq!(has_lease, !is_stalled);
        cluster.workers(1).stalled.clear();
    }
}

#[test]
fn a_removal_waits_for_the_lease() {
    let begin = |cluster: &mut Cluster| _ = cluster.begin(1, 10, GroupOperation::Remove);
    waits_for_the_lease(begin, |cluster| cluster.hosts(10).len() < 3);
}

#[test]
fn the_preferred_leader_stays_and_returns() {
    let mut cluster = with_group();
    let stays_on = |cluster: &mut Cluster, node| {
        cluster.run_until(ms(30_000), |cluster| cluster.leading(10) == Some(node));
        for _ in 0..100 {
            cluster.run_for(ms(100));
            assert_eq!(cluster.leading(10), Some(node));
        }
    };
    let prefer = |node| GroupOperation::PreferLeader { node: NodeId(node) };
    assert!(cluster.operate(1, 10, prefer(4)).is_err(), "it is no member");
    cluster.must_operate(10, prefer(3));
    stays_on(&mut cluster, 3);
    let token = transfer(&mut cluster, 3, 2);
    cluster.wait(3, token).result.unwrap();
    stays_on(&mut cluster, 3);
    cluster.kill(3);
    cluster.put(10, 1);
    cluster.start(3);
    stays_on(&mut cluster, 3);
    cluster.must_operate(10, move_to(&[1, 3, 4]));
    cluster.power_cycle();
    stays_on(&mut cluster, 3);
    cluster.must_operate(10, prefer(0));
    stays_on(&mut cluster, 1);
}
