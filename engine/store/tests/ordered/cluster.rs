//! Ordered rows in real engines, with the catalog.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use futures_lite::future::{block_on, poll_once};
use logdrive::api::{Change, DiskMachine, ReadPolicy};
use logdrive::core::CoreId;
use logdrive::maintenance::{BackupOptions, RecoverOptions, backup, plan_recovery, recover};
use logdrive::runtime::{Engine, NodeSettings, RestoreOptions, restore};
use logdrive::{GroupId, LogIndex, NodeId};
use logdrive_catalog::{
    CATALOG_GROUPS, Catalog, CatalogService, Command, FeedOptions, Options, Policy, RangeClient, WithCatalog,
};
use logdrive_rows::{ErrorKind, RequestId, RowMachine, wire};
use logdrive_store::OrderedStore;
use logdrive_testkit::threads::Cluster;
use logdrive_testkit_base::wait::{eventually, now, patience, until};

use super::node::{Fault, Reply, Row, Shop, Watched};
use crate::files::options;

fn deadline() -> Instant {
    now() + patience()
}

struct Nodes {
    cluster: Cluster,
    policy: Option<Policy>,
    clients: BTreeMap<u32, RangeClient>,
}

impl Nodes {
    fn on_disk(cluster: Cluster, policy: Option<Policy>) -> Nodes {
        let mut nodes = Nodes { cluster, policy, clients: BTreeMap::new() };
        nodes.cluster.ids().for_each(|id| nodes.start_on_disk(id));
        nodes
    }

    /// A single node with the latest backup in `dir`.
    fn restored(dir: &Path) -> Nodes {
        let (mut cluster, mut options) = (Cluster::new(1, 1, 1), RestoreOptions::default());
        options.system_entry = Some(Command::Restored.encode());
        let settings = cluster.settings(1);
        (settings.cluster, settings.bootstrap) = (settings.cluster + 1, false);
        restore(settings, dir, &options, &mut |_, _| {}).unwrap();
        Nodes::on_disk(cluster, None)
    }

    fn start_on_disk(&mut self, id: u32) {
        let options = options(&self.cluster.path().join(format!("rows-{id}")));
        self.start(id, OrderedStore::new(options, Shop::<0>));
    }

    fn start(&mut self, id: u32, machine: impl DiskMachine) {
        let settings: &mut NodeSettings = self.cluster.settings(id);
        let mut options = Options::for_key_ranges(settings);
        options.policy = self.policy.clone();
        let (service, started) = (CatalogService::new(options), settings.clone());
        settings.bootstrap = false;
        let engine =
            Engine::start_on_disk(started, None, WithCatalog::new(machine), vec![service.service()]).unwrap();
        self.clients.insert(id, service.client(engine.client(GroupId(1))).unwrap());
        self.cluster.engines[id as usize - 1] = Some(engine);
    }

    fn client(&self) -> &RangeClient {
        &self.clients[&self.cluster.running().next().unwrap().0]
    }

    fn read(&self, key: &[u8], request: Vec<u8>) -> Vec<u8> {
        block_on(self.client().for_key(key).read_by(ReadPolicy::Linearizable, request, deadline()))
            .unwrap()
            .reply
    }

    fn write(&self, key: &[u8], id: Option<RequestId>, command: &[u8]) -> Reply {
        let payload = wire::encode_command(key, 0, id, command);
        let attempt =
            || block_on(self.client().for_key(key).propose_once_by(payload.clone(), deadline())).ok();
        // The commands of these tests have an id, or can be repeated.
        wire::decode_reply(eventually("a reply", attempt).reply)
    }

    fn new_id(&self) -> RequestId {
        RequestId::from_parts(
            eventually("the time", || wire::decode_time(&self.read(b"", wire::encode_time_query(b""))).ok()),
            7,
        )
    }

    fn scan(&self) -> Vec<Row> {
        let (mut rows, mut next) = (Vec::new(), Some(Vec::new()));
        while let Some(from) = next {
            let page =
                wire::decode_page(&self.read(&from, wire::encode_scan(&from, None, 50, u32::MAX))).unwrap();
            rows.extend(page.rows);
            next = page.next;
        }
        rows
    }

    fn await_ranges(&self, holds: impl Fn(usize) -> bool) -> Vec<u64> {
        let list =
            || block_on(self.client().list_by(b"", deadline())).ok().filter(|ranges| holds(ranges.len()));
        eventually("the ranges", list).iter().map(|range| range.group).collect()
    }

    fn split_at(&self, key: &[u8]) {
        self.await_ranges(|count| count == 1);
        self.request(logdrive_catalog::Change::SplitAt { group: 1, key: key.into() });
        self.await_ranges(|count| count == 2);
    }

    /// An earlier operation may not have ended yet.
    fn request(&self, change: logdrive_catalog::Change) {
        eventually("the request", || {
            let mut request = block_on(self.client().catalog_by(deadline())).unwrap().request(1);
            request.changes.push(change.clone());
            block_on(self.client().submit_by(&Command::Request(request), deadline())).unwrap().ok()
        });
    }

    fn await_equal(&self, group: u64) {
        let digest = |id| block_on(self.cluster.engine(id).group(GroupId(group)).ok()?.digest()).ok();
        until("equal replicas", || digest(1).is_some_and(|first| [2, 3].map(digest) == [Some(first); 2]));
    }

    /// Checks that `id` is known to have run, that another id of that time is in doubt, and that a new one is accepted.
    #[track_caller]
    fn assert_refounded(&self, key: &[u8], id: RequestId) {
        assert_eq!(self.write(key, Some(id), b"+").unwrap(), b"+");
        let other = Some(RequestId::from_parts(id.time_ms(), 8));
        assert_eq!(self.write(key, other, b"+").unwrap_err().kind(), ErrorKind::Unknown);
        let time = || wire::decode_time(&self.read(key, wire::encode_time_query(key))).ok();
        self.write(key, Some(RequestId::from_parts(eventually("the time", time), 9)), b"=+").unwrap();
    }
}

#[test]
#[ignore = "long"]
fn policy_splits_and_merges_rows_that_survive_a_crash_a_restore_and_a_recovery() {
    let mut policy = Policy::default();
    (policy.range_bytes_max, policy.range_load_max) = (40_000, u64::MAX);
    (policy.interval, policy.merge_after) = (Duration::from_millis(100), Duration::from_millis(200));
    let mut nodes = Nodes::on_disk(Cluster::new(3, 1, 1), Some(policy));
    let mut rows = Vec::from_iter((0..24).map(|n| (vec![b'a' + n], vec![n; 4_000])));
    let id = nodes.new_id();
    assert_eq!(nodes.write(b"z", Some(id), b"+").unwrap(), b"+");
    let load = nodes.client().for_key(b"a").propose_once_by(wire::encode_load(&rows), deadline());
    assert_eq!(wire::decode_loaded(&block_on(load).unwrap().reply).unwrap(), wire::Loaded::All);
    rows.push((b"z".to_vec(), b"+".to_vec()));
    nodes.await_ranges(|count| count >= 3);
    nodes.cluster.crash(2);
    assert_eq!(nodes.write(b"z", Some(id), b"+").unwrap(), b"+");
    nodes.start_on_disk(2);
    assert!(nodes.scan() == rows);

    let dir = tempfile::tempdir().unwrap();
    let mut transport = nodes.cluster.engine(1).transport();
    backup(&mut transport, dir.path(), &BackupOptions::default(), &mut |_| ControlFlow::Continue(()))
        .unwrap();
    let restored = Nodes::restored(dir.path());
    restored.assert_refounded(b"z", id);
    assert!(restored.scan() == rows);
    drop(restored);

    let deleted = rows.extract_if(.., |(key, _)| key[0] % 10 != 2);
    deleted.for_each(|(key, _)| _ = nodes.write(&key, None, b"-").unwrap());
    nodes.await_ranges(|count| count == 1);
    nodes.await_equal(1);
    (1..=2).for_each(|id| nodes.cluster.crash(id));
    let (mut transport, mut options) =
        (nodes.cluster.engine(3).transport(), RecoverOptions::new(&[NodeId(1), NodeId(2)]));
    options.split_argument = nodes.client().split_argument();
    let plan = eventually("a plan", || plan_recovery(&mut transport, &options).ok());
    let recovered = recover(&mut transport, &options, &plan).unwrap();
    assert_eq!(nodes.client().mend_by(&options, &recovered, deadline()).unwrap(), []);
    nodes.assert_refounded(b"z", id);
    assert!(nodes.scan() == rows);
}

#[test]
fn policy_cuts_a_long_key_short_if_entries_are_small() {
    let mut policy = Policy::default();
    (policy.range_bytes_max, policy.range_load_max) = (10_000, u64::MAX);
    policy.interval = Duration::from_millis(100);
    let mut cluster = Cluster::new(1, 1, 1);
    cluster.settings(1).core.payload_bytes_max = 8 << 10;
    let nodes = Nodes::on_disk(cluster, Some(policy));
    for n in 0..40 {
        nodes.write(format!("{n:0300}").as_bytes(), None, b"=row").unwrap();
    }
    nodes.await_ranges(|count| count == 2);
}

#[test]
fn backup_chain_across_a_merge_in_place_restores() {
    let mut nodes = Nodes::on_disk(Cluster::new(1, 1, 1), None);
    let (dir, id) = (tempfile::tempdir().unwrap(), nodes.new_id());
    let take_backup = |nodes: &Nodes| {
        let mut transport = nodes.cluster.engine(1).transport();
        backup(&mut transport, dir.path(), &BackupOptions::default(), &mut |_| ControlFlow::Continue(()))
            .unwrap();
    };
    nodes.split_at(b"m");
    nodes.write(b"z", Some(id), b"+").unwrap();
    take_backup(&nodes);
    nodes.write(b"x", None, b"=row").unwrap();
    nodes.request(logdrive_catalog::Change::Merge {
        group: 1,
        upper: nodes.await_ranges(|count| count == 2)[1],
    });
    nodes.await_ranges(|count| count == 1);
    let catalog = nodes.cluster.engine(1).client(GroupId(CATALOG_GROUPS.start));
    let catalog = block_on(catalog.read_by(ReadPolicy::Linearizable, Vec::new(), deadline())).unwrap();
    assert!(Catalog::decode(&catalog.reply).unwrap().groups[&1].merges_in_place);
    take_backup(&nodes);
    nodes.cluster.shutdown(1);
    let restored = Nodes::restored(dir.path());
    assert_eq!(restored.scan(), [(b"x".to_vec(), b"row".to_vec()), (b"z".to_vec(), b"+".to_vec())]);
    restored.assert_refounded(b"z", id);
}

#[test]
#[ignore = "long"]
fn recovery_ends_a_held_merged_range_after_a_restart() {
    let mut nodes = Nodes::on_disk(Cluster::new(3, 1, 1), None);
    nodes.split_at(b"m");
    let upper = nodes.await_ranges(|count| count == 2)[1];
    let options = FeedOptions::new("mirror", b"", None);
    block_on(nodes.client().feed_by(options, |_, _| true, None, deadline())).unwrap();
    nodes.write(b"x", None, b"=row").unwrap();
    nodes.await_equal(upper);
    nodes.request(logdrive_catalog::Change::Merge { group: 1, upper });
    nodes.await_ranges(|count| count == 1);
    nodes.await_equal(1);
    (1..=2).for_each(|id| nodes.cluster.crash(id));
    nodes.cluster.shutdown(3);
    nodes.start_on_disk(3);
    let (mut transport, options) =
        (nodes.cluster.engine(3).transport(), RecoverOptions::new(&[NodeId(1), NodeId(2)]));
    let plan = eventually("a plan", || plan_recovery(&mut transport, &options).ok());
    let recovered = recover(&mut transport, &options, &plan).unwrap();
    assert_eq!((recovered.set_aside, recovered.without_survivor), (vec![], vec![]));
    assert_eq!(nodes.scan(), [(b"x".to_vec(), b"row".to_vec())]);
}

#[test]
#[ignore = "long"]
fn node_that_missed_a_split_catches_up_from_snapshots() {
    let mut cluster = Cluster::new(3, 1, 1);
    for snapshots in cluster.settings.iter_mut().map(|settings| &mut settings.core.snapshots) {
        (snapshots.group_log_bytes_max, snapshots.keep_trailing_entries) = (16 << 10, 1);
    }
    let mut nodes = Nodes::on_disk(cluster, None);
    let write =
        |nodes: &Nodes, command: &[u8]| [b"a", b"x"].map(|key| nodes.write(key, None, command).unwrap());
    write(&nodes, b"=old");
    nodes.await_ranges(|count| count == 1);
    nodes.await_equal(1);
    nodes.cluster.shutdown(3);
    nodes.split_at(b"m");
    let groups = nodes.await_ranges(|count| count == 2);
    let status = |nodes: &Nodes, id, group| block_on(nodes.cluster.group(id, group).status()).unwrap();
    let split_by = status(&nodes, 1, 1).raft.last.max(status(&nodes, 2, 1).raft.last);
    until("the logs to be cut", || {
        write(&nodes, &[b'='; 1_000]);
        [1, 2].iter().all(|id| {
            groups.iter().all(|group| status(&nodes, *id, *group).snapshot.log_first > split_by.plus(5))
        })
    });
    nodes.start_on_disk(3);
    groups.iter().for_each(|group| nodes.await_equal(*group));
}

fn single(store: &Watched) -> Nodes {
    let mut nodes = Nodes { cluster: Cluster::new(1, 1, 1), policy: None, clients: BTreeMap::new() };
    nodes.start(1, RowMachine::<Shop, Watched>::new(store.clone(), Shop));
    nodes
}

#[test]
fn split_in_place_keeps_the_only_copy_when_the_store_fails() {
    for fault in [None, Some(Fault::Commit), Some(Fault::Sync), Some(Fault::LossySync)] {
        let store = Watched::default();
        let mut nodes = single(&store);
        let rows = [b"a", b"x"].map(|key| (key.to_vec(), b"row".to_vec()));
        rows.iter().for_each(|(key, _)| _ = nodes.write(key, None, b"=row").unwrap());
        // Rows that the fault loses would be written again, and count as copied.
        logdrive_rows::Store::sync(&store).unwrap();
        store.watch().fault = fault;
        nodes.split_at(b"m");
        assert_eq!(nodes.scan(), rows, "{fault:?}");
        nodes.cluster.crash(1);
        store.inner.crash();
        nodes.start(1, RowMachine::<Shop, Watched>::new(store.clone(), Shop));
        assert_eq!(nodes.scan(), rows, "{fault:?}");
        let watch = store.watch();
        assert_eq!((watch.fault, watch.written), (None, 2), "{fault:?}");
    }
}

#[test]
fn cached_row_outlives_no_move_between_cores() {
    let nodes = Nodes::on_disk(Cluster::new(1, 2, 1), None);
    nodes.split_at(b"m");
    let (group, mut value) = (GroupId(nodes.await_ranges(|count| count == 2)[1]), None);
    let get = || wire::decode_get(nodes.read(b"x", wire::encode_get(b"x"))).unwrap();
    // The range returns to each core after a write on the other.
    for turn in 0..4_u8 {
        let core = CoreId((turn % 2).into());
        eventually("the move", || block_on(nodes.cluster.engine(1).move_to_core(group, core)).ok());
        assert_eq!(get(), value);
        nodes.write(b"x", None, &[b'=', turn]).unwrap();
        value = Some(vec![turn]);
        assert_eq!(get(), value);
    }
}

#[test]
fn feed_leaves_out_rejected_commands_and_repeated_ids() {
    let store = Watched::default();
    let mut nodes = single(&store);
    let id = Some(nodes.new_id());
    for (id, command) in [(id, &b"+"[..]), (None, b"bad"), (id, b"+"), (None, b"-")] {
        _ = nodes.write(b"key", id, command);
    }
    // These go without a session.
    for command in [&b"bad"[..], b"=end"] {
        let payload = wire::encode_command(b"key", 0, None, command);
        block_on(nodes.client().for_key(b"key").propose_by(payload, deadline())).unwrap();
    }
    for _ in 0..2 {
        let mut feed = nodes.cluster.group(1, 1).changes(LogIndex(1));
        for expected in [&b"+"[..], b"-", b"=end"] {
            let change = eventually("a change", || block_on(poll_once(feed.recv()))).unwrap();
            let Change::Write { payload, .. } = change else { panic!("{change:?}") };
            let (time, changes) = wire::decode_changes(&payload).unwrap();
            assert!(
                time > 0 && matches!(changes[..], [wire::Change::Command(it)] if it.body == expected),
                "{changes:?}"
            );
        }
        nodes.cluster.shutdown(1);
        nodes.start(1, RowMachine::<Shop, Watched>::new(store.clone(), Shop));
    }
}
