//! Crashes at every step between the data, its index and the log, and random faults from seeds.

use logdrive_shard::Random;
use logdrive_testkit::simulated::Simulated;
use logdrive_testkit::simulated::groups::{move_to, split};
use logdrive_testkit_base::sweep::{is_full, sweep};

use super::*;

/// Runs `act` again and again, with a crash of `victim` one step later each time. The store keeps none of its unsynced writes, one, or all.
/// A short sweep tries these in turn, one at each step.
fn crash_at_every_step(
    victim: u32,
    prepare: impl Fn() -> (Cluster, Client),
    act: impl Fn(&mut Cluster, &mut Client),
) {
    for step in 1.. {
        let crashes = [(0, false), (1, false), (usize::MAX, false), (0, true)];
        for &(survivors, keeps_power) in if is_full() { &crashes } else { &crashes[step as usize % 4..][..1] }
        {
            println!("step {step}, {survivors} survivors, keeps power: {keeps_power}");
            let (mut cluster, mut client) = prepare();
            let mut store = cluster.store(victim);
            (store.fuse, store.survivors, store.keeps_power) = (Some(step), survivors, keeps_power);
            drop(store);
            act(&mut cluster, &mut client);
            if cluster.store(victim).fuse.take().is_some() {
                return assert!(step > 10, "only {step} steps");
            }
            cluster.converge(1);
            client.verify(&mut cluster);
        }
    }
}

/// One node, so that nothing can hide a loss.
fn alone() -> (Cluster, Client) {
    let mut cluster = started(on_disk(1));
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, [1, 8, 9]);
    (cluster, client)
}

#[test]
fn while_entries_are_applied_synced_and_cut() {
    crash_at_every_step(1, alone, |cluster, client| {
        for _ in 0..3 {
            client.write(cluster, [1, 2]);
            cluster.run_for(ms(15));
            client.repeat(cluster, 2);
        }
    });
}

#[test]
fn while_a_group_splits() {
    crash_at_every_step(1, alone, |cluster, client| {
        cluster.insist_on(1, split(10, 5));
        client.repeat(cluster, 9);
        client.write(cluster, [1, 8]);
        cluster.run_for(ms(50));
    });
}

#[test]
fn while_a_group_is_removed() {
    let prepare = || {
        let (mut cluster, client) = alone();
        cluster.insist_on(1, split(10, 20));
        (20..26).for_each(|key| cluster.put(10, key));
        cluster.run_for(ms(50));
        cluster.core(1).log_disk().set_latency(5 * MS..6 * MS);
        (cluster, client)
    };
    crash_at_every_step(1, prepare, |cluster, _| {
        for _ in 0..4 {
            cluster.begin(1, 10, GroupOperation::Remove);
            cluster.run_for(ms(500));
        }
        assert!(cluster.hosts(10).is_empty() && !cluster.has_stored(1, 10), "{}", cluster.describe(10));
    });
}

#[test]
#[ignore = "long"]
fn while_a_snapshot_is_made_or_installed() {
    let prepare = || {
        let (mut cluster, client) = with_member_behind(with_short_logs(3));
        cluster.start(3);
        (cluster, client)
    };
    for victim in [2, 3] {
        crash_at_every_step(victim, prepare, |cluster, _| {
            let last = cluster.replica_status(1, 1).unwrap().applied;
            cluster.run_until(ms(20_000), |cluster| {
                let status = cluster.replica_status(3, 1).unwrap();
                assert!(!status.raft.lost.is_any());
                status.applied >= last
            });
            let boot = cluster.node(3).boot;
            cluster.run_for(ms(1_200));
            assert!(
                cluster.node(3).boot == boot || cluster.core(3).snapshot_counters().installed == 0,
                "an installed snapshot was lost"
            );
        });
    }
}

#[test]
fn sync_does_not_cover_later_commits() {
    let (mut cluster, mut client) = alone();
    cluster.workers(1).stalled.insert(0);
    cluster.run_for(ms(50));
    client.write(&mut cluster, [1]);
    cluster.workers(1).stalled.clear();
    cluster.run_for(ms(10));
    cluster.power_cycle();
    client.verify(&mut cluster);
}

#[test]
fn unsynced_data_from_killed_process_survives_later_power_loss() {
    let (mut cluster, client) = alone();
    cluster.restart(1);
    cluster.ask(1, |port, token| Event::Snapshot { port, token, slot: by_id(1) });
    cluster.run_for(ms(10));
    cluster.power_cycle();
    client.verify(&mut cluster);
}

#[test]
#[ignore = "long"]
fn random_faults_lose_and_repeat_nothing() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    let first = number("LOGDRIVE_SEED", 1);
    for seed in first..first + number("LOGDRIVE_SEEDS", sweep(12).max(3)) {
        println!("seed {seed}");
        run_with_faults(seed);
    }
}

fn run_with_faults(seed: u64) {
    let mut random = Random::new(seed);
    let mut below = |end: u64| random.next_u64() % end;
    let mut cluster =
        started(Setup { seed, ..if seed.is_multiple_of(3) { on_disk(4) } else { with_short_logs(4) } });
    let mut client = Client::new(&mut cluster, 1);
    let mut groups = vec![1];
    for round in 0..40 {
        let (node, group) = (1 + below(4) as u32, groups[below(groups.len() as u64) as usize]);
        cluster.store(node).survivors = below(4) as usize;
        match (below(10), cluster.leading(group)) {
            (0 | 1, _) => cluster.store(node).fuse = Some(5 + below(60)),
            (2, _) => {
                (1..=4).for_each(|node| cluster.store(node).fuse = None);
                cluster.power_cycle();
            }
            (3, _) => {
                cluster.store(node).fuse = None;
                cluster.kill(node);
            }
            (4, _) => cluster.workers(node).latency = 1 + below(30 * MS),
            (5 | 6, Some(leader)) => {
                _ = cluster.begin(
                    leader,
                    group,
                    move_to(&Vec::from_iter((1..=4).filter(|other| *other != node))),
                )
            }
            (7, Some(leader)) => _ = cluster.begin(leader, group, split(10 + round, 1 + below(15) as u8)),
            (8, _) => cluster
                .store(node)
                .failures
                .extend([(b"stream".to_vec(), 1), (vec![b'#', 0, round as u8], 1)]),
            _ => cluster.store(node).keeps_power ^= true,
        }
        for _ in 0..below(12) {
            // Writes outside the session, which nothing waits for.
            cluster.leading(1).map(|leader| cluster.propose(leader, 1, &[b'#', 0, round as u8]));
            client.write(&mut cluster, [1 + below(15) as u8]);
        }
        cluster.run_for(ms(below(80)));
        if !cluster.is_up(node) {
            cluster.start(node);
        }
        if below(8) == 0 {
            client.verify(&mut cluster);
        }
        let born = Vec::from_iter(
            (10..50).filter(|group| !groups.contains(group) && cluster.leading(*group).is_some()),
        );
        groups.extend(born);
    }
    for node in 1..=4 {
        cluster.store(node).fuse = None;
        cluster.workers(node).latency = MS;
    }
    groups.into_iter().for_each(|group| cluster.converge(group));
    client.verify(&mut cluster);
}
