//! A nearly full log makes progress whichever group holds its oldest entries, and one troubled group does not
//! stop the others.

use std::time::Duration;

use logdrive::api::{Busy, Error};
use logdrive_shard::{MemberStep, MembershipChange, NodeId};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, ms};

const VALUE: usize = 20_000;
/// Writers of healthy groups wait no longer than this.
const PATIENCE: Duration = Duration::from_millis(2_000);

/// The minimum log budget, with default snapshot settings.
fn smallest(nodes: u32, groups: u64) -> Setup {
    let mut setup = Setup { nodes, groups, preferred: false, keeps: 2, ..Setup::default() };
    let snapshots = &mut setup.settings.snapshots;
    (snapshots.every_entries, snapshots.every_bytes) = (10_000, 64 << 20);
    snapshots.files.space_reserve_bytes = 0;
    setup.settings.wal.budget_bytes = 5 * setup.settings.wal.segment_bytes;
    setup
}

/// Writes once, retrying while it is refused.
fn write(cluster: &mut Cluster, group: u64, bytes: usize, what: &str) {
    let until = cluster.now + PATIENCE.as_nanos() as u64;
    loop {
        let Some(leader) = cluster.find_leader(group) else {
            assert!(cluster.now < until, "{what}: group {group} has no leader");
            cluster.run_for(ms(20));
            continue;
        };
        match cluster.write_at(leader, group, &vec![7; bytes]).result {
            Ok(_) => return,
            Err(error) => {
                let space = cluster.core(leader).wal().space();
                assert!(cluster.now < until, "{what}: group {group} on node {leader}: {error}, {space:?}");
            }
        }
        cluster.run_for(ms(20));
    }
}

/// Overwrites groups `1 ..= groups` in turns.
fn overwrite(cluster: &mut Cluster, groups: u64, bytes: u64, what: &str) {
    for n in 0..bytes / VALUE as u64 {
        write(cluster, n % groups + 1, VALUE, &format!("{what}, write {n}"));
    }
}

fn snapshot_all(cluster: &mut Cluster) {
    for group in 1..=cluster.setup.groups {
        cluster.snapshot(1, Cluster::slot(group));
    }
}

#[test]
fn minimum_size_log_accepts_writes_indefinitely() {
    let mut cluster = Cluster::elected(smallest(1, 16));
    let budget = cluster.setup.settings.wal.budget_bytes;
    overwrite(&mut cluster, 16, 5 * budget, "all groups");
    // No group has new entries now, and all keep trailing entries for slow followers. Then a single group
    // keeps writing.
    snapshot_all(&mut cluster);
    overwrite(&mut cluster, 1, 5 * budget, "after snapshots of all groups");
    cluster.restart(1);
    cluster.elect();
    overwrite(&mut cluster, 16, budget, "after a restart");
}

#[test]
fn minimum_size_log_accepts_values_of_nearly_half_a_segment() {
    let mut setup = smallest(3, 1);
    let settings = &mut setup.settings;
    (settings.payload_bytes_max, settings.wal.payload_bytes_max) = (480 << 10, 480 << 10);
    settings.wal.batch_bytes_max = 480 << 10;
    let mut cluster = Cluster::elected(setup);
    for n in 0..12 {
        write(&mut cluster, 1, 450 << 10, &format!("write {n}"));
    }
}

#[test]
fn minimum_size_log_accepts_values_above_half_a_segment() {
    let mut setup = smallest(3, 1);
    let settings = &mut setup.settings;
    (settings.payload_bytes_max, settings.wal.payload_bytes_max) = (900 << 10, 900 << 10);
    settings.wal.batch_bytes_max = 480 << 10;
    let mut cluster = Cluster::elected(setup);
    for (n, kib) in [850, 850, 600, 300, 850, 850].into_iter().enumerate() {
        write(&mut cluster, 1, kib << 10, &format!("write {n}"));
    }
}

/// Three nodes. The last group has voters 1 and 2 only, node 2 leads it, and node 1 freezes.
fn orphaned(groups: u64) -> Cluster {
    let mut cluster = Cluster::elected(smallest(3, groups));
    let remove = MembershipChange::of(&[MemberStep::Remove(NodeId(3))]);
    cluster.must_change(groups, &remove);
    cluster.await_leader(groups, ms(10_000));
    cluster.run_for(ms(500));
    if cluster.leader(groups) != 2 {
        assert!(cluster.transfer_at(1, groups, 2).result.is_ok());
    }
    cluster.hold_between(1, &[2, 3]);
    cluster
}

/// Node 1 resumes, and the last group's pending entries commit.
fn reunite(mut cluster: Cluster, last: logdrive_shard::LogIndex) {
    cluster.unhold_between(1, &[2, 3]);
    let slot = Cluster::slot(cluster.setup.groups);
    cluster.run_until(ms(60_000), |cluster| cluster.core(1).applied(slot) >= last);
}

/// Leaders are nodes 2 and 3 from now on.
fn elect_without_1(cluster: &mut Cluster, groups: u64) {
    cluster.run_until(ms(20_000), |cluster| {
        (1..=groups).all(|group| {
            [2, 3].into_iter().any(|node| cluster.leads(node, group)) && !cluster.leads(1, group)
        })
    });
}

#[test]
fn uncommittable_small_entries_do_not_block_other_groups() {
    let mut cluster = orphaned(8);
    let slot = Cluster::slot(8);
    for _ in 0..60 {
        cluster.propose(2, 8, b"small");
    }
    elect_without_1(&mut cluster, 7);
    let budget = cluster.setup.settings.wal.budget_bytes;
    overwrite(&mut cluster, 7, 5 * budget, "beside small entries");
    let last = cluster.raft(2, 8).last;
    assert!(cluster.core(2).applied(slot).0 + 60 <= last.0, "they wait for node 1");
    reunite(cluster, last);
}

#[test]
fn stuck_group_is_refused_at_its_quota_while_others_continue() {
    let mut cluster = orphaned(8);
    let tokens: Vec<u64> = (0..100).map(|_| cluster.propose(2, 8, &[7; VALUE])).collect();
    cluster.run_for(ms(10));
    let refused = |cluster: &mut Cluster, token| match cluster.answer(2, token)?.result {
        Err(Error::Busy { why, .. }) => Some(why),
        _ => None,
    };
    let refused: Vec<Busy> = tokens.iter().filter_map(|&token| refused(&mut cluster, token)).collect();
    assert!(refused.len() > 50 && refused.iter().all(|why| *why == Busy::GroupUncommitted), "{refused:?}");
    elect_without_1(&mut cluster, 7);
    let budget = cluster.setup.settings.wal.budget_bytes;
    overwrite(&mut cluster, 7, 5 * budget, "beside large entries");
    // The status says what fills the log and what to do.
    let mut said = None;
    for n in 0..200 {
        write(&mut cluster, n % 7 + 1, VALUE, "beside large entries");
        said = said.or(cluster.core(2).health().log_held_by);
    }
    let said = said.expect("the log was nearly full");
    assert!(
        said.starts_with("group 8 has ") && said.contains("cannot commit without node 1: start it"),
        "{said}"
    );
    let last = cluster.raft(2, 8).last;
    reunite(cluster, last);
}

#[test]
#[ignore = "long"]
fn many_stuck_groups_are_refused_before_healthy_ones() {
    write_beside_many_orphans(smallest(3, 32));
}

#[test]
#[ignore = "long"]
fn stuck_groups_get_no_share_of_a_budget_that_fills_no_segment() {
    let mut setup = smallest(3, 32);
    setup.settings.wal.budget_bytes += setup.settings.wal.segment_bytes - 4096;
    write_beside_many_orphans(setup);
}

/// Half the groups have only voters 1 and 2, and node 1 freezes. Their individual limits add up to several
/// times the log.
fn write_beside_many_orphans(setup: Setup) {
    let mut cluster = Cluster::elected(setup);
    let orphans = 17..=32;
    for group in orphans.clone() {
        cluster.must_change(group, &MembershipChange::of(&[MemberStep::Remove(NodeId(3))]));
    }
    cluster
        .run_until(ms(10_000), |cluster| orphans.clone().all(|group| cluster.find_leader(group).is_some()));
    for group in orphans.clone() {
        cluster.make_leader(2, group);
    }
    // Its disk freezes first. It still grants bytes, so their share of the log stops them before the window does.
    cluster.core(1).log_disk().set_latency(250_000_000..251_000_000);
    let mut tokens = Vec::new();
    for _ in 0..200 {
        tokens.extend(orphans.clone().map(|group| cluster.propose(2, group, &[7; 2_000])));
        cluster.run_for(ms(1));
    }
    cluster.hold_between(1, &[2, 3]);
    let latency = cluster.setup.disk_latency.clone();
    cluster.core(1).log_disk().set_latency(latency);
    let reason = |cluster: &mut Cluster, token| match cluster.answer(2, token)?.result {
        Err(Error::Busy { why, .. }) => Some(why),
        Err(Error::NotLeader { .. } | Error::Indeterminate) => None,
        other => panic!("{other:?}"),
    };
    let reasons: Vec<Busy> = tokens.into_iter().filter_map(|token| reason(&mut cluster, token)).collect();
    assert!(!reasons.is_empty() && reasons.iter().all(|why| *why == Busy::GroupUncommitted), "{reasons:?}");
    elect_without_1(&mut cluster, 16);
    let budget = cluster.setup.settings.wal.budget_bytes;
    overwrite(&mut cluster, 16, 5 * budget, "beside many orphans");
    let last = cluster.raft(2, 32).last;
    reunite(cluster, last);
}
