//! Snapshots on real files. Nodes recover from them after a crash and after a clean stop.

use futures_lite::future::block_on;
use logdrive_shard::LogIndex;
use logdrive_testkit::threads::{Cluster, log_to_stderr};
use logdrive_testkit_base::wait::eventually;

/// The number of snapshot files under the cluster's directory.
fn files(cluster: &Cluster) -> usize {
    let (mut dirs, mut found) = (vec![cluster.path().to_owned()], 0);
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            found += usize::from(path.extension().is_some_and(|extension| extension == "snapshot"));
            dirs.extend(path.is_dir().then_some(path));
        }
    }
    found
}

#[test]
#[ignore = "long"]
fn crashed_node_recovers_from_snapshots_and_compacted_log() {
    log_to_stderr();
    let mut cluster = Cluster::new(3, 1, 4);
    for id in 1..=3 {
        let snapshots = &mut cluster.settings(id).core.snapshots;
        (snapshots.every_entries, snapshots.keep_trailing_entries) = (64, 8);
        cluster.start_node(id);
    }
    cluster.await_leaders();
    for n in 0..200 {
        cluster.set_in_each(1..=4, &format!("key {}", n % 50), &format!("value {n}"));
    }
    cluster.await_equal();
    for group in 1..=4 {
        let taken = block_on(cluster.group(2, group).snapshot()).unwrap();
        assert!(taken > LogIndex(100));
        let status = || Some(block_on(cluster.group(2, group).status()).unwrap().snapshot);
        let status = eventually("the log is cut", || status().filter(|s| s.log_first > LogIndex(50)));
        assert!(status.index >= taken && status.file_bytes > 0);
    }
    assert!(files(&cluster) >= 4);
    cluster.crash(2);
    cluster.shutdown(3);
    cluster.start_node(2);
    cluster.start_node(3);
    cluster.await_leaders();
    for group in 1..=4 {
        assert_eq!(cluster.get(group, "key 49").as_deref(), Some("value 199"));
        cluster.set(group, "after", "that");
    }
    cluster.await_equal();
    for group in 1..=4 {
        let status = block_on(cluster.group(2, group).status()).unwrap().snapshot;
        assert!(status.log_first > LogIndex(50), "{status:?}");
    }
}

mod oversized {
    use futures_lite::future::block_on;
    use logdrive::api::{ApplyEntry, BadSnapshot, BytesLoading, GroupState, PerGroup};
    use logdrive::runtime::Engine;
    use logdrive_testkit::threads::Cluster;
    use logdrive_testkit_base::wait::eventually;

    /// Appends payloads, and replies with its length. It loads at most `LOADS` bytes.
    #[derive(Default)]
    struct Growing<const LOADS: usize>(Vec<u8>);

    impl<const LOADS: usize> GroupState for Growing<LOADS> {
        fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
            self.0.extend(entry.payload);
            self.query(&[], reply);
        }
        fn query(&self, _: &[u8], reply: &mut Vec<u8>) {
            reply.extend(self.0.len().to_string().bytes());
        }
        fn save(&self, out: &mut Vec<u8>) {
            out.extend(&self.0);
        }
        fn load(bytes: &[u8]) -> Result<Self, BadSnapshot> {
            BytesLoading::new(LOADS).push(bytes).map(|()| Growing(bytes.to_vec()))
        }
    }

    fn restart<const LOADS: usize>(cluster: &mut Cluster) {
        cluster.engines[0].take().into_iter().for_each(|engine| engine.shutdown().unwrap());
        let machine = |_| PerGroup::<Growing<LOADS>>::default();
        cluster.engines[0] = Some(Engine::start(cluster.settings(1).clone(), machine, Vec::new()).unwrap());
    }

    #[test]
    fn state_over_bytes_max_loads_and_machine_limit_is_reported() {
        let mut cluster = Cluster::new(1, 1, 1);
        cluster.settings(1).core.snapshots.keep_trailing_entries = 0;
        restart::<{ usize::MAX }>(&mut cluster);
        // The log must have recycled the first entries.
        for _ in 0..3 {
            (0..20).for_each(|_| _ = cluster.propose(1, &[7; 200_000]));
            block_on(cluster.group(1, 1).snapshot()).unwrap();
        }
        restart::<1234>(&mut cluster);
        let failure =
            eventually("a reason", || block_on(cluster.group(1, 1).status()).ok()?.snapshot.failure);
        assert!(failure.contains("limit of 1234"), "{failure}");
        restart::<{ usize::MAX }>(&mut cluster);
        assert_eq!(cluster.propose(1, b"!"), b"12000001");
    }
}
