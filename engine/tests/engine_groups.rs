//! Operations on whole groups, with real engines.

use std::collections::BTreeMap;
use std::process::Command;

use futures_lite::future::block_on;
use logdrive::api::{ApplyEntry, BadSnapshot, Error, GroupEvent, GroupState, PerGroup, ReadPolicy, Retry};
use logdrive::core::LEVEL_WITH_GROUPS;
use logdrive::runtime::Engine;
use logdrive_shard::{GroupId, NodeId};

use crate::engine_common::{Cluster, eventually, set};

/// Keys and values of one byte. A split at a key gives that key and all higher ones to the child.
#[derive(Default)]
struct Range {
    values: BTreeMap<u8, u8>,
    /// By first key.
    children: BTreeMap<u8, u64>,
}

impl GroupState for Range {
    const SPLITS: bool = true;

    fn apply(&mut self, entry: &ApplyEntry<'_>, _reply: &mut Vec<u8>) {
        if let [key, value] = *entry.payload {
            self.values.insert(key, value);
        }
    }

    fn query(&self, request: &[u8], reply: &mut Vec<u8>) {
        reply.extend(request.first().and_then(|key| self.values.get(key)));
    }

    fn save(&self, out: &mut Vec<u8>) {
        serde_json::to_writer(out, &(&self.values, &self.children)).unwrap();
    }

    fn load(bytes: &[u8]) -> Result<Range, BadSnapshot> {
        let (values, children) = serde_json::from_slice(bytes)
            .map_err(|_| BadSnapshot::Truncated { bytes: bytes.len() as u64 })?;
        Ok(Range { values, children })
    }

    fn accepts_split(&self, argument: &[u8]) -> bool {
        argument.len() == 1 && self.entry_moved(argument).is_none()
    }

    fn split(&mut self, child: GroupId, argument: &[u8]) -> Option<Range> {
        let upper = Range { values: self.values.split_off(&argument[0]), children: self.children.clone() };
        self.children.insert(argument[0], child.0);
        Some(upper)
    }

    fn entry_moved(&self, payload: &[u8]) -> Option<GroupId> {
        self.children.range(..=payload.first()?).next_back().map(|(_, child)| GroupId(*child))
    }

    fn query_moved(&self, request: &[u8]) -> Option<GroupId> {
        self.entry_moved(request)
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

fn restart_all(cluster: &mut Cluster) {
    cluster.engines.fill_with(|| None);
    for (settings, engine) in cluster.settings.iter_mut().zip(&mut cluster.engines) {
        *engine =
            Some(Engine::start(settings.clone(), |_| PerGroup::<Range>::default(), Vec::new()).unwrap());
        settings.bootstrap = false;
    }
}

#[test]
fn groups_are_created_split_moved_and_removed_on_nodes_with_different_core_counts() {
    let mut cluster = Cluster::new(3, 1, 2);
    (1..=3).for_each(|id| cluster.settings(id).cores = id as u16);
    restart_all(&mut cluster);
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
    restart_all(&mut cluster);
    for (parent, child) in [(configured, first), (created, second)] {
        assert_eq!(read(&cluster, parent, 1), Ok(vec![10]));
        assert_eq!(read(&cluster, parent, 9), Err(Error::Moved { group: child }));
        assert_eq!(read(&cluster, child, 9), Ok(vec![90]));
    }
    let handle = cluster.group(2, created.0);
    call(&cluster, |engine| block_on(engine.remove_group(created))).unwrap();
    eventually("only the members have the groups", || {
        let groups = [1, 2, 3].map(|id| cluster.engine(id).dynamic_groups());
        (groups == [vec![], vec![first, second], vec![first, second]]).then_some(())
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
fn the_directories_of_the_first_release_take_new_groups_and_move_their_own() {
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
    eventually("node 3 discards the group", || (digest() != before).then_some(()));
    call(&cluster, |engine| block_on(engine.move_group(old, &all[2..]))).unwrap();
    eventually("node 3 has the group again", || (digest() == before).then_some(()));
}
