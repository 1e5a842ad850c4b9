//! A member catches up by snapshot under write load, however little room the log has.

use logdrive::api::Error;
use logdrive::core::Slot;
use logdrive_testkit::simulated::{Cluster, Setup, ms};

const SLOT: Slot = Slot(0);
const VALUE: usize = 20_000;
/// 3 MB/s.
const BETWEEN_WRITES_US: u64 = 6_667;

/// A state of 8 MB, a log of 32 MiB, and 1 MiB/s for snapshots. Everything else is the default.
fn setup() -> Setup {
    let mut setup = Setup { groups: 4, preferred: false, keeps: 400, ..Setup::default() };
    setup.settings.wal.segment_bytes = 2 << 20;
    setup.settings.wal.budget_bytes = 32 << 20;
    let snapshots = &mut setup.settings.snapshots;
    (snapshots.every_entries, snapshots.every_bytes) = (10_000, 64 << 20);
    snapshots.transfer_bytes_per_s = 1 << 20;
    snapshots.files.space_reserve_bytes = 0;
    setup
}

/// Writes to a group at a steady rate until `is_over`. Returns how many writes were refused for lack of
/// space.
fn write_until(cluster: &mut Cluster, seconds_max: u64, is_over: impl Fn(&mut Cluster) -> bool) -> usize {
    let end = cluster.now + ms(seconds_max * 1_000).as_nanos() as u64;
    let mut tokens = Vec::new();
    while !is_over(cluster) {
        assert!(cluster.now < end, "it is not over after {seconds_max} s");
        if let Some(leader) = cluster.find_leader(1) {
            tokens.push((leader, cluster.propose(leader, 1, &[7; VALUE])));
        }
        cluster.run_for(std::time::Duration::from_micros(BETWEEN_WRITES_US));
    }
    let mut is_refused = |(node, token): &(u32, u64)| {
        let answer = cluster.answer(*node, *token);
        answer
            .is_some_and(|answer| matches!(answer.result, Err(Error::OutOfSpace { .. } | Error::Busy { .. })))
    };
    tokens.iter().map(|asked| usize::from(is_refused(asked))).sum()
}

#[test]
#[ignore = "long"]
fn transfer_slower_than_writes_completes_with_small_log() {
    let mut cluster = Cluster::elected(setup());
    let [leader, away, _] = cluster.roles(1);
    let others: Vec<u32> = (1..=3).filter(|&node| node != away).collect();
    cluster.partition(&[&others, &[away]]);
    let until = cluster.now + ms(12_000).as_nanos() as u64;
    write_until(&mut cluster, 60, |cluster| cluster.now > until);
    let lags = |cluster: &mut Cluster| {
        let leader = cluster.find_leader(1).unwrap_or(leader);
        let last = cluster.raft(leader, 1).last;
        last.0 - cluster.core(away).applied(SLOT).0
    };
    assert!(lags(&mut cluster) > 1_000);
    cluster.heal();
    let begun = cluster.now;
    let refused = write_until(&mut cluster, 30, |cluster| lags(cluster) < 20);
    let counters = cluster.core(leader).transfer_counters();
    assert_eq!(refused, 0, "{counters:?}");
    assert!(cluster.now - begun < ms(15_000).as_nanos() as u64, "{counters:?}");
    assert_eq!((counters.failed, counters.superseded), (0, 0), "{counters:?}");
}
