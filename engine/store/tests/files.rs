//! The store on real files.

use std::collections::BTreeMap;
use std::path::Path;

use logdrive::api::{ApplyEntry, DiskMachine, Replies, Shortage};
use logdrive::kv::{AnyCommand, Command, Expiry, Operation, Query, Reply};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvGroup, KvStore, Options, Tree};

use crate::pair::Pair;
use crate::requests::{Random, call, encode, request, set};

pub(crate) fn options(dir: &Path) -> Options {
    let mut options = Options::new(dir.join("store"));
    options.memory_bytes = Options::MEMORY_BYTES_MIN;
    options
}

/// Applies and commits an entry, with its index as the record named `id`.
pub(crate) fn apply(store: &KvStore, group: &mut KvGroup, (id, index): (u8, u64), payload: &[u8]) -> Vec<u8> {
    let mut replies = Replies::default();
    let entry = ApplyEntry { slot: 0, group: GroupId(id.into()), index: LogIndex(index), payload };
    store.apply(group, &[entry], &mut replies).unwrap();
    store.commit(&mut [group], &[(vec![id], Some(index.to_string().into_bytes()))]).unwrap();
    replies.get(0).to_vec()
}

pub(crate) fn get(store: &KvStore, group: &KvGroup, key: &[u8]) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    store.query(group, &request(Query::Get { key }), &mut reply).unwrap();
    if let Reply::Value(value) = Reply::decode(&reply).unwrap() { Some(value.to_vec()) } else { None }
}

/// Writes 2 MiB that do not compress, which is several memtables.
pub(crate) fn fill(store: &KvStore, group: &mut KvGroup, seed: u64) {
    let mut random = Random::new(seed);
    let value: Vec<u8> = (0..8192).map(|_| random.below(256) as u8).collect();
    (0..=255).for_each(|key| drop(apply(store, group, (1, 1), &set(&[key], &value, Expiry::Never))));
}

#[test]
fn concurrent_groups_reopen_consistent_with_their_records() {
    let dir = tempfile::tempdir().unwrap();
    let (store, ids) = (KvStore::new(options(dir.path())), [1, 2, 254, 255]);
    let count = |id: u8| {
        let mut group = store.open(GroupId(id.into())).unwrap();
        for n in 1..=300 {
            let reply = apply(&store, &mut group, (id, n), &encode(Command::Increment { key: b"n", by: 1 }));
            assert_eq!(Reply::decode(&reply), Ok(Reply::Integer(n as i64)));
            apply(&store, &mut group, (id, n), &set(&n.to_be_bytes(), &[0; 1000], Expiry::Never));
            if n == 200 {
                store.sync().unwrap();
            }
        }
    };
    std::thread::scope(|scope| drop(ids.map(|id| scope.spawn(move || count(id)))));
    // This loses the write buffer, as a crash would.
    drop(store);
    let store = KvStore::new(options(dir.path()));
    for id in ids {
        let counter = get(&store, &store.open(GroupId(id.into())).unwrap(), b"n").unwrap();
        assert!(str::from_utf8(&counter).unwrap().parse::<u64>().unwrap() >= 200);
        assert_eq!(store.records(&[id]).unwrap(), [(vec![id], counter)]);
    }
}

#[test]
fn the_size_of_tiny_keys_covers_their_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let store = KvStore::new(options(dir.path()));
    let mut group = store.open(GroupId(1)).unwrap();
    (0..200)
        .for_each(|n| _ = apply(&store, &mut group, (1, u64::from(n) + 1), &set(&[n], b"v", Expiry::Never)));
    let length: usize = store.snapshot(&group).unwrap().map(|piece| piece.unwrap().len()).sum();
    assert!((length..2 * length).contains(&(store.state_bytes(&group) as usize)), "{length}");
}

#[test]
fn a_snapshot_outlasts_writes_destruction_and_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let store = KvStore::new(options(dir.path()));
    let (mut group, longer_than_a_row_key) = (store.open(GroupId(1)).unwrap(), vec![1; 70_000]);
    fill(&store, &mut group, 1);
    apply(&store, &mut group, (1, 1), &set(&longer_than_a_row_key, b"v", Expiry::Never));
    let (digest, stream) = (store.digest(&group).unwrap(), store.snapshot(&group).unwrap());
    fill(&store, &mut group, 2);
    drop(group);
    store.destroy(GroupId(1)).unwrap();
    (0..3).for_each(|_| _ = store.reclaim(u64::MAX).unwrap());
    let mut copy = store.open(GroupId(1)).unwrap();
    assert_eq!(get(&store, &copy, &[0]), None);
    for piece in stream {
        store.load(&mut copy, &piece.unwrap()).unwrap();
        store.commit(&mut [&mut copy], &[]).unwrap();
    }
    store.finish_load(&mut copy).unwrap();
    assert_eq!(store.digest(&copy).unwrap(), digest);
    assert_eq!(get(&store, &copy, &longer_than_a_row_key).unwrap(), b"v");
}

#[test]
fn a_read_finds_the_latest_row_in_any_memtable_or_table() {
    let (dir, mut random, mut model) = (tempfile::tempdir().unwrap(), Random::new(1), BTreeMap::new());
    for start in 0..3u8 {
        let tree = Tree::open(&options(dir.path())).unwrap();
        // A start fills several memtables, and most keys are in none of them.
        for round in 0..40 {
            for (key, value) in model.iter().skip(usize::from(round) % 4).step_by(4) {
                assert_eq!(
                    &tree.get(&[1, *key]).unwrap(),
                    value,
                    "key {key} in round {round} of start {start}"
                );
            }
            let mut row = || {
                let value = (random.below(4) > 0).then(|| [start, round].repeat(4096));
                (random.below(256) as u8, value)
            };
            let batch: BTreeMap<_, _> = (0..8).map(|_| row()).map(|(key, value)| ([1, key], value)).collect();
            let rows: Vec<_> = batch.iter().map(|(key, value)| (&key[..], value.as_deref())).collect();
            tree.write(&rows).unwrap();
            model.extend(batch.into_iter().map(|(key, value)| (key[1], value)));
        }
        tree.sync().unwrap();
    }
}

fn size_of(path: &Path) -> u64 {
    match path.read_dir() {
        Ok(entries) => entries.flatten().map(|entry| size_of(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}

#[test]
fn an_idle_store_returns_the_space_of_deleted_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (store, tables) = (KvStore::new(options(dir.path())), dir.path().join("store/tree/keyspaces"));
    let mut group = store.open(GroupId(1)).unwrap();
    fill(&store, &mut group, 1);
    assert!((0..3).all(|_| !store.reclaim(u64::MAX).unwrap()), "all keys are alive");
    apply(&store, &mut group, (1, 2), &encode(AnyCommand::Clear));
    apply(&store, &mut group, (1, 3), &set(b"kept", b"v", Expiry::Never));
    while store.needs_tidying(&group) {
        store.tidy(&mut group).unwrap();
        store.commit(&mut [&mut group], &[]).unwrap();
    }
    assert!((0..3).all(|_| !store.reclaim(0).unwrap()), "there is no room to compact");
    let has_shrunk = (0..6000).any(|_| {
        store.reclaim(u64::MAX).unwrap();
        std::thread::sleep(std::time::Duration::from_millis(10));
        size_of(&tables) < 512 << 10
    });
    assert!(has_shrunk, "{} bytes", size_of(&tables));
    assert_eq!(get(&store, &group, b"kept").unwrap(), b"v");
}

#[test]
fn store_short_of_space_reclaims_deleted_keys_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (mut options, tables) = (options(dir.path()), dir.path().join("store/tree/keyspaces"));
    options.reserve_bytes = Some(1 << 60);
    let store = KvStore::new(options.clone());
    let mut group = store.open(GroupId(1)).unwrap();
    assert_eq!(store.shortage(), Some(Shortage::Disk));
    fill(&store, &mut group, 1);
    let value = get(&store, &group, &[1]).unwrap();
    for key in (0..=255).step_by(3) {
        apply(&store, &mut group, (1, 2), &encode(Command::Delete { keys: &[&[key]] }));
    }
    store.sync().unwrap();
    let has_shrunk = (0..6000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(10));
        size_of(&tables) + size_of_journals(&options.dir) < 1600 << 10
    });
    assert!(has_shrunk, "{} bytes", size_of(&tables));
    drop((group, store));
    let store = KvStore::new(options);
    let group = store.open(GroupId(1)).unwrap();
    assert!((0..=255).all(|key| get(&store, &group, &[key]).as_ref() == (key % 3 > 0).then_some(&value)));
}

#[test]
fn store_below_its_floor_still_loads_a_large_collection() {
    let (mut source, elements) = (Pair::new(), [&[7; 1 << 20][..]; 10]);
    source.apply(vec![call(Operation::RPush, &[&[&b"list"[..]], &elements[..]].concat())]);
    let snapshot = source.snapshot();
    // Three quarters of the shared room lie below the floor for writes, and half of it below that for loading.
    for (shared_halves, has_room) in [(3, true), (8, false)] {
        let dir = tempfile::tempdir().unwrap();
        let (system, mut options) = (rustix::fs::statvfs(dir.path()).unwrap(), options(dir.path()));
        options.shared_bytes = system.f_bavail * system.f_frsize / 2 * shared_halves;
        let store = KvStore::new(options);
        store.set_level(7);
        let mut group = store.open(GroupId(1)).unwrap();
        let load = |piece| store.load(&mut group, piece).and_then(|_| store.commit(&mut [&mut group], &[]));
        let loaded = snapshot.chunks(1 << 20).try_for_each(load);
        assert_eq!(loaded.is_ok(), has_room, "{loaded:?}");
        let mut other = store.open(GroupId(2)).unwrap();
        let payload = set(b"key", elements[0], Expiry::Never);
        let entry = ApplyEntry { slot: 0, group: GroupId(2), index: LogIndex(1), payload: &payload };
        let applied = store.apply(&mut other, &[entry], &mut Replies::default());
        assert!(applied.and_then(|()| store.commit(&mut [&mut other], &[])).is_err());
    }
}

fn size_of_journals(store: &Path) -> u64 {
    let files = store.join("tree").read_dir().unwrap().flatten().map(|file| file.path());
    files.filter(|path| path.is_file()).map(|path| size_of(&path)).sum()
}

#[test]
fn table_rewrite_during_writes_does_not_change_reads() {
    let (dir, mut random, mut model) = (tempfile::tempdir().unwrap(), Random::new(2), BTreeMap::new());
    for start in 0..2 {
        let mut options = options(dir.path());
        options.reserve_bytes = Some(1 << 60);
        let store = KvStore::new(options);
        let mut group = store.open(GroupId(1)).unwrap();
        for round in 0..12 {
            for _ in 0..150 {
                let key = [random.below(200) as u8];
                if random.below(3) == 0 || round % 6 == 5 {
                    apply(&store, &mut group, (1, 1), &encode(Command::Delete { keys: &[&key] }));
                    model.remove(&key);
                } else {
                    let value: Vec<_> = (0..2000).map(|_| random.below(256) as u8).collect();
                    apply(&store, &mut group, (1, 1), &set(&key, &value, Expiry::Never));
                    model.insert(key, value);
                }
            }
            store.sync().unwrap();
            (0..2).for_each(|_| _ = store.reclaim(u64::MAX).unwrap());
            let is_equal = |key| get(&store, &group, &[key]).as_ref() == model.get(&[key]);
            assert!((0..200).all(is_equal), "round {round} of start {start}");
            // A snapshot reads ranges, which find their rows in another way.
            let bytes: usize = store.snapshot(&group).unwrap().map(|piece| piece.unwrap().len()).sum();
            assert_eq!(bytes / 2000, model.len(), "round {round} of start {start}");
        }
    }
}

#[test]
fn interrupted_creation_is_retried_and_newer_format_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("store/tree.new")).unwrap();
    std::fs::write(dir.path().join("store/tree.new/0.jnl"), "torn").unwrap();
    let tree = Tree::open(&options(dir.path())).unwrap();
    let error = || KvStore::new(options(dir.path())).records(&[]).unwrap_err().to_string();
    assert!(error().contains("another process"));
    tree.write(&[(&[0], Some(&[2]))]).and_then(|()| tree.sync()).unwrap();
    drop(tree);
    assert!(error().contains("has format 2, but this build reads format 1"));
}
