//! Valid limits work, and invalid ones are refused at startup.

use logdrive::api::{CoreSettings, Error, LimitError, PAYLOAD_BYTES_MAX};
use logdrive::core::{Core, CoreId, CoreOptions, Disks, ErasedDisk, ErasedMachine, OpenError};
use logdrive_shard::{Moment, NodeId};
use logdrive_testkit::simulated::{Cluster, Journal, Setup};
use logdrive_wal::{SimDisk, SimOptions};

fn large(payload_bytes: u32) -> Setup {
    let mut setup = Setup { groups: 1, disk_bytes: 1 << 30, ..Setup::default() };
    setup.settings.wal.segment_bytes = 32 << 20;
    setup.settings.wal.budget_bytes = 256 << 20;
    // The log's limit follows the proposal limit.
    setup.settings.wal.payload_bytes_max = CoreSettings::default().wal.payload_bytes_max;
    setup.settings.payload_bytes_max = payload_bytes;
    setup
}

#[test]
fn maximum_payload_commits_on_all_nodes() {
    let mut cluster = Cluster::elected(large(PAYLOAD_BYTES_MAX));
    let payload = vec![7; PAYLOAD_BYTES_MAX as usize];
    let (small, large) = (cluster.write(1, b"small"), cluster.write(1, &payload));
    assert!(small.result.is_ok() && large.result.is_ok(), "{:?}, {:?}", small.result, large.result);
    cluster.settle();
    let leader = cluster.leader(1);
    let token = cluster.propose(leader, 1, &vec![7; PAYLOAD_BYTES_MAX as usize + 1]);
    let error =
        Error::PayloadTooLarge { bytes: 1 + u64::from(PAYLOAD_BYTES_MAX), limit: PAYLOAD_BYTES_MAX.into() };
    assert_eq!(cluster.wait(leader, token).result, Err(error));
}

/// Existing entries exceed the new limit, but still reach a lagging follower along with other entries.
#[test]
#[ignore = "long"]
fn entries_from_before_the_limit_was_lowered_reach_a_follower() {
    let mut cluster = Cluster::elected(large(8 << 20));
    let [_, late, _] = cluster.roles(1);
    cluster.kill(late);
    for n in 1..=3 {
        cluster.must_write(1, &vec![n; 8 << 20]);
    }
    cluster.kill_each((1..=3).filter(|&node| node != late));
    cluster.setup.settings.payload_bytes_max = 1 << 20;
    cluster.setup.settings.wal.payload_bytes_max = 8 << 20;
    cluster.start_each(1..=3);
    cluster.elect();
    cluster.replicate(1, b"small");
}

fn refusal(change: impl FnOnce(&mut CoreSettings)) -> OpenError {
    let mut settings = Setup::default().settings;
    change(&mut settings);
    let (node, core, groups) = (NodeId(1), CoreId(0), Vec::new());
    let options = CoreOptions { node, core, cluster: 7, boot: 1, seed: 1, groups, settings };
    let disk = |seed| ErasedDisk::new(SimDisk::new(SimOptions { seed, capacity_bytes: 256 << 20 }));
    let disks = Disks { log: disk(1), snapshots: disk(2) };
    let machine = ErasedMachine::new(Journal::default());
    match Core::open(Moment(0), options, disks, machine, &mut |_, _| {}) {
        Ok(_) => panic!("it was not refused"),
        Err(error) => error,
    }
}

#[test]
fn unworkable_limits_are_refused_with_suggested_value() {
    let error = refusal(|settings| settings.payload_bytes_max = PAYLOAD_BYTES_MAX + 1);
    let (name, value, max) =
        ("payload_bytes_max", 1 + u64::from(PAYLOAD_BYTES_MAX), PAYLOAD_BYTES_MAX.into());
    assert!(
        matches!(error, OpenError::Limit(e) if e == LimitError::TooLarge { name, value, max }),
        "{error}"
    );
    assert!(error.to_string().contains(&PAYLOAD_BYTES_MAX.to_string()), "{error}");
    let error = refusal(|settings| settings.shard.append_bytes_max = 16 << 20);
    assert!(error.to_string().contains("append_bytes_max"), "{error}");
    let error = refusal(|settings| settings.peer_inflight_bytes_max = 1);
    assert!(error.to_string().contains("peer_inflight_bytes_max"), "{error}");
    // Both limits are set explicitly, and one would have no effect.
    let error = refusal(|settings| settings.payload_bytes_max = 2 << 20);
    let (payload, log) = (2 << 20, 128 << 10);
    assert!(matches!(error, OpenError::Limit(e) if e == LimitError::OverLog { payload, log }), "{error}");
}
