//! Operations on whole groups, with real engines.

use std::process::Command;

use futures_lite::future::block_on;
use logdrive::api::{
    ApplyEntry, BadSnapshot, Error, GroupEvent, PerGroup, ReadPolicy, Replies, Retry, StateMachine,
};
use logdrive::core::LEVEL_WITH_GROUPS;
use logdrive::kv::KvMachine;
use logdrive::runtime::Engine;
use logdrive_shard::{GroupId, LogIndex, NodeId};
use logdrive_testkit::threads::{Cluster, set};
use logdrive_testkit_base::wait::{eventually, until};

#[path = "../examples/groups/range.rs"]
pub(crate) mod range;

/// The key-value machine of the released fixture, with one possible split: the keys `key:1500` and above go to the child.
#[derive(Default)]
struct SplitKv(KvMachine);

fn upper_keys() -> impl Iterator<Item = String> {
    (1500..3000).map(|n| format!("key:{n}"))
}

impl StateMachine for SplitKv {
    type View = <KvMachine as StateMachine>::View;
    type Loading = <KvMachine as StateMachine>::Loading;

    fn open(&mut self, groups: &[GroupId]) {
        self.0.open(groups)
    }

    fn forget(&mut self, slot: u32) {
        self.0.forget(slot)
    }

    fn apply(&mut self, entries: &[ApplyEntry<'_>], replies: &mut Replies) {
        self.0.apply(entries, replies)
    }

    fn query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>) {
        self.0.query(slot, request, reply)
    }

    fn digest(&self, slot: u32) -> u64 {
        self.0.digest(slot)
    }

    fn freeze(&mut self, slot: u32) -> Self::View {
        self.0.freeze(slot)
    }

    fn write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        self.0.write_view(view, bytes_max, out)
    }

    fn release(&mut self, view: Self::View) {
        self.0.release(view)
    }

    fn begin_load(&mut self, slot: u32) -> Self::Loading {
        self.0.begin_load(slot)
    }

    fn load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), BadSnapshot> {
        self.0.load_part(loading, bytes)
    }

    fn finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), BadSnapshot> {
        self.0.finish_load(slot, loading)
    }

    fn supports_dynamic_groups(&self) -> bool {
        self.0.supports_dynamic_groups()
    }

    fn add_group(&mut self, slot: u32, group: GroupId) {
        self.0.add_group(slot, group)
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn split(&mut self, slot: u32, group: GroupId, _argument: &[u8]) -> Option<Vec<u8>> {
        let apply = |machine: &mut KvMachine, payload: &[u8]| {
            machine.apply(&[ApplyEntry { slot, group, index: LogIndex(1), payload }], &mut Replies::default())
        };
        let mut child = KvMachine::new();
        child.add_group(slot, group);
        for key in upper_keys() {
            if let Some(value) = self.0.get(slot, key.as_bytes()) {
                apply(&mut child, &set(&key, str::from_utf8(value).ok()?));
                apply(&mut self.0, &set(&key, "moved"));
            }
        }
        let (mut view, mut bytes) = (child.freeze(slot), Vec::new());
        while !child.write_view(&mut view, 1 << 16, &mut bytes) {}
        Some(bytes)
    }
}

/// Makes an idempotent call on one node after another, until one gives a final answer.
#[track_caller]
fn call<T>(cluster: &Cluster, call: impl Fn(&Engine) -> Result<T, Error>) -> Result<T, Error> {
    let is_final = |error: &Error| {
        error.retry() == Retry::Never && !matches!(error, Error::NoSuchGroup | Error::NeedsLevel { .. })
    };
    eventually("a final answer", || {
        cluster
            .running()
            .map(|(_, engine)| call(engine))
            .find(|result| result.as_ref().err().is_none_or(is_final))
    })
}

fn write(cluster: &Cluster, group: GroupId, payload: &[u8]) {
    call(cluster, |engine| block_on(engine.group(group)?.propose(payload.to_vec()))).unwrap();
}

fn read(cluster: &Cluster, group: GroupId, key: u8) -> Result<Vec<u8>, Error> {
    call(cluster, |engine| block_on(engine.group(group)?.read(ReadPolicy::Linearizable, vec![key])))
}

pub(crate) fn restart_all<M: StateMachine + Default>(cluster: &mut Cluster) {
    cluster.engines.fill_with(|| None);
    for (settings, engine) in cluster.settings.iter_mut().zip(&mut cluster.engines) {
        *engine = Some(Engine::start(settings.clone(), |_| M::default(), Vec::new()).unwrap());
        settings.bootstrap = false;
    }
}

#[test]
fn group_operations_work_across_different_core_counts() {
    let mut cluster = Cluster::new(3, 1, 2);
    (1..=3).for_each(|id| cluster.settings(id).cores = id as u16);
    restart_all::<PerGroup<range::Range>>(&mut cluster);
    let [configured, created, first, second] = [2, 10, 11, 12].map(GroupId);
    assert_eq!(
        block_on(cluster.engine(1).create_group(created, &[NodeId(9)])),
        Err(Error::NoSuchNode { node: NodeId(9) })
    );
    call(&cluster, |engine| block_on(engine.create_group(created, &[NodeId(1), NodeId(2)]))).unwrap();
    for (parent, child) in [(configured, first), (created, second)] {
        write(&cluster, parent, &[1, 10]);
        write(&cluster, parent, &[9, 90]);
        call(&cluster, |engine| block_on(engine.split_group(parent, child, &[5]))).unwrap();
        call(&cluster, |engine| block_on(engine.move_group(child, &[NodeId(2), NodeId(3)]))).unwrap();
    }
    restart_all::<PerGroup<range::Range>>(&mut cluster);
    for (parent, child) in [(configured, first), (created, second)] {
        assert_eq!(read(&cluster, parent, 1), Ok(vec![10]));
        assert_eq!(read(&cluster, parent, 9), Err(Error::Moved { group: child }));
        assert_eq!(read(&cluster, child, 9), Ok(vec![90]));
    }
    let handle = cluster.group(2, created.0);
    call(&cluster, |engine| block_on(engine.remove_group(created))).unwrap();
    until("only the members have the groups", || {
        let groups = [1, 2, 3].map(|id| cluster.engine(id).dynamic_groups());
        groups == [vec![], vec![first, second], vec![first, second]]
    });
    assert_eq!(block_on(handle.propose(vec![1, 1])), Err(Error::NoSuchGroup));
    assert_eq!(block_on(handle.status()).err(), Some(Error::NoSuchGroup));
    assert_eq!(block_on(handle.campaign()), Err(Error::NoSuchGroup));
}

#[test]
fn a_subscriber_sees_a_group_come_and_go() {
    let mut cluster = Cluster::start(1, 2, 1);
    let (group, events) = (GroupId(7), cluster.engine(1).events());
    call(&cluster, |engine| block_on(engine.create_group(group, &[NodeId(1)]))).unwrap();
    let counters = || block_on(cluster.group(1, 7).counters()).unwrap();
    let before = counters();
    write(&cluster, group, &set("key", "value"));
    assert!(counters().write_bytes > before.write_bytes);
    call(&cluster, |engine| block_on(engine.remove_group(group))).unwrap();
    cluster.shutdown(1);
    let mut events = futures_lite::stream::block_on(events);
    for expected in [
        GroupEvent::Added { group },
        GroupEvent::Leader { group, leader: NodeId(1) },
        GroupEvent::Dropped { group, is_removed: true },
    ] {
        assert!(events.any(|event| event == expected), "{expected:?}");
    }
}

#[test]
#[ignore = "long"]
fn first_release_directories_support_create_move_and_split() {
    let mut cluster = Cluster::new(3, 1, 8);
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/tests/fixtures/cluster-251487c.tar.gz");
    assert!(Command::new("tar").args(["xzf", fixture, "-C"]).arg(cluster.path()).status().unwrap().success());
    for id in 1..=3 {
        let settings = cluster.settings(id);
        (settings.cluster, settings.bootstrap, settings.core.wal.segment_bytes) = (251_487, false, 4 << 20);
        cluster.start_node(id);
    }
    let (old, new, all) = (GroupId(3), GroupId(9), [1, 2, 3].map(NodeId));
    assert_eq!(
        block_on(cluster.engine(1).create_group(new, &all)),
        Err(Error::NeedsLevel { level: LEVEL_WITH_GROUPS })
    );
    eventually("the upgrade", || cluster.engine(1).upgrade(&[]).ok());
    call(&cluster, |engine| block_on(engine.create_group(new, &all))).unwrap();
    write(&cluster, new, &set("key", "value"));
    assert_eq!(cluster.get(new.0, "key").as_deref(), Some("value"));

    cluster.await_equal();
    let digest = || block_on(cluster.group(3, old.0).digest()).unwrap().digest;
    let before = digest();
    call(&cluster, |engine| block_on(engine.move_group(old, &all[..2]))).unwrap();
    until("node 3 discards the group", || digest() != before);
    call(&cluster, |engine| block_on(engine.move_group(old, &all[2..]))).unwrap();
    until("node 3 has the group again", || digest() == before);

    let (parent, child) = (GroupId(4), GroupId(10));
    let values: Vec<_> =
        upper_keys().take(100).filter_map(|key| Some((cluster.get(parent.0, &key)?, key))).collect();
    assert!(!values.is_empty());
    restart_all::<SplitKv>(&mut cluster);
    call(&cluster, |engine| block_on(engine.split_group(parent, child, &[]))).unwrap();
    restart_all::<SplitKv>(&mut cluster);
    for (value, key) in values {
        assert_eq!(
            (cluster.get(parent.0, &key).as_deref(), cluster.get(child.0, &key)),
            (Some("moved"), Some(value))
        );
    }
}
