//! Settings change while a core runs. A new value takes effect at once, and ends the trouble that an old one has caused.

use logdrive::core::Tuning;
use logdrive::snapshot::Compression;
use logdrive_shard::{Moment, Random};
use logdrive_testkit::simulated::{Cluster, Setup, ms, payload};

use crate::core_snapshots::{SLOT, setup};

/// Gives a node the settings of the setup, with a change.
pub(crate) fn retune(cluster: &mut Cluster, node: u32, change: impl FnOnce(&mut Tuning)) {
    let (mut tuning, now) = (Tuning::of(&cluster.setup.settings), Moment(cluster.now));
    change(&mut tuning);
    cluster.core(node).retune(now, &tuning);
    cluster.turn(node);
}

fn write_until_refused(cluster: &mut Cluster) {
    assert!((0..1_000).any(|_| cluster.write_at(1, 1, &[7; 16_000]).result.is_err()));
}

#[test]
fn batches_and_triggers_follow_up_and_down() {
    let mut cluster = Cluster::elected(setup());
    for is_small in [true, false, true] {
        retune(&mut cluster, 1, |it| {
            (it.wal.batch_bytes_max, it.snapshots.every_entries) =
                if is_small { (4096, 8) } else { (256 << 10, 5_000) };
        });
        let counts = |cluster: &mut Cluster| {
            cluster.run_for(ms(500));
            (cluster.core(1).wal().stats().batches_full, cluster.core(1).snapshot_counters().written)
        };
        let before = counts(&mut cluster);
        let tokens = Vec::from_iter((0..20).map(|_| cluster.propose(1, 1, &[7; 500])));
        cluster.all_succeed(1, tokens);
        let after = counts(&mut cluster);
        assert_eq!([after.0 > before.0, after.1 > before.1], [is_small; 2]);
    }
}

#[test]
fn higher_limit_or_rate_reopens_a_group_that_waits_for_its_snapshot() {
    let mut setup = setup();
    setup.settings.snapshots.files.snapshot_bytes_per_s = 1;
    setup.settings.snapshots.group_log_bytes_max = 128 << 10;
    let remedies: [fn(&mut Tuning); 2] =
        [|it| it.snapshots.group_log_bytes_max = 1 << 20, |it| it.snapshots.files.snapshot_bytes_per_s = 0];
    for remedy in remedies {
        let mut cluster = Cluster::elected(setup.clone());
        write_until_refused(&mut cluster);
        cluster.run_for(ms(1_000));
        assert!(cluster.write_at(1, 1, b"early").result.is_err());
        retune(&mut cluster, 1, remedy);
        cluster.run_for(ms(1_000));
        cluster.must_write(1, b"again");
    }
}

#[test]
fn first_trigger_frees_a_full_log() {
    let mut setup = setup();
    (setup.settings.snapshots.every_entries, setup.settings.wal.budget_bytes) = (0, 6 << 20);
    let mut cluster = Cluster::elected(setup);
    write_until_refused(&mut cluster);
    cluster.run_for(ms(10_000));
    assert_eq!(cluster.core(1).snapshot_status(SLOT).index.0, 0);
    retune(&mut cluster, 1, |it| it.snapshots.every_entries = 10_000);
    cluster.run_for(ms(5_000));
    cluster.must_write(1, &[7; 16_000]);
}

#[test]
fn scrub_ends_the_pauses_of_its_old_pace() {
    let mut cluster = Cluster::elected(setup());
    retune(&mut cluster, 1, |it| (it.wal.scrub_interval_s, it.wal.scrub_bytes_per_s) = (1, 1));
    cluster.run_for(ms(3_000));
    let stats = cluster.core(1).wal().stats();
    assert!(stats.scrub_bytes > 0 && stats.scrub_passes == 0, "{stats:?}");
    retune(&mut cluster, 1, |_| {});
    cluster.run_until(ms(3_000), |cluster| cluster.core(1).wal().stats().scrub_passes == 1);
}

fn draw(tuning: &mut Tuning, random: &mut Random) {
    let mut one_of = |values: [u32; 3]| values[random.below(3) as usize];
    let (wal, snapshots) = (&mut tuning.wal, &mut tuning.snapshots);
    wal.writes_in_flight = one_of([1, 4, 64]);
    wal.batch_bytes_max = one_of([4096, 32 << 10, 128 << 10]);
    wal.batch_bytes_min = one_of([0, 4096, wal.batch_bytes_max]);
    wal.scrub_interval_s = 1;
    wal.scrub_bytes_per_s = one_of([0, 4096, 1 << 20]).into();
    snapshots.every_entries = one_of([0, 5, 50]).into();
    snapshots.keep_trailing_entries = one_of([0, 3, 100]).into();
    snapshots.at_once = one_of([1, 2, 64]);
    snapshots.transfers_max = one_of([1, 2, 64]);
    snapshots.transfer_bytes_per_s = one_of([0, 1, 1 << 20]).into();
    snapshots.transfer_window_bytes = one_of([16 << 10, 64 << 10, 1 << 20]);
    snapshots.files.snapshot_bytes_per_s = one_of([0, 1, 1 << 20]).into();
    snapshots.files.snapshots_kept = one_of([0, 1, 3]);
    snapshots.files.compression = if one_of([0, 0, 1]) == 0 { Compression::Lz4 } else { Compression::Off };
}

#[test]
#[ignore = "long"]
fn random_changes_fail_no_write_and_survive_power_losses() {
    for seed in 1..=6 {
        let mut setup = Setup { nodes: 3, groups: 3, seed, ..setup() };
        setup.settings.balance_leaders = false;
        (setup.settings.wal.segment_bytes, setup.settings.wal.budget_bytes) = (256 << 10, 4 << 20);
        let (mut cluster, mut random) = (Cluster::settled(setup), Random::new(seed));
        (1..=3).for_each(|group| cluster.make_leader(1, group));
        let entry = |n: u64| [&payload(n)[..], &[n as u8; 600]].concat();
        for round in 0..80 {
            match round % 20 {
                2 => cluster.power_loss(3),
                10 => cluster.start(3),
                _ => {}
            }
            let tokens =
                Vec::from_iter((0..12).map(|n| cluster.propose(1, 1 + n % 3, &entry(4 * round + n / 3))));
            for node in cluster.running() {
                cluster.run_for(ms(1) * random.below(10) as u32 / 20);
                retune(&mut cluster, node, |it| draw(it, &mut random));
            }
            cluster.all_succeed(1, tokens);
            cluster.run_for(ms(random.below(30)));
        }
        (1..=3).for_each(|node| retune(&mut cluster, node, |_| {}));
        cluster.settle();
        assert!(cluster.core(1).transfer_counters().begun > 0, "seed {seed}");
        (1..=3).for_each(|node| cluster.power_cycle_node(node));
        cluster.elect_and_settle();
        for at in 0..9 {
            let found = cluster.payloads(1 + at / 3, u64::from(1 + at % 3));
            assert!(found.into_iter().eq((0..320).map(entry)), "seed {seed}");
        }
    }
}
