//! Torn and damaged files.

use std::error::Error;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use logdrive::api::{ApplyEntry, DiskFault, DiskMachine, Replies};
use logdrive::kv::{AnyCommand, Expiry, Query};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvStore, Options, Tree};
use logdrive_testkit_base::wait::wait_for;

use crate::files::{apply, get, options};
use crate::requests::{Random, encode, request, set};

pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut random = Random::new(seed + 1);
    (0..len).map(|_| random.below(256) as u8).collect()
}

pub(crate) fn files(dir: &Path) -> Vec<PathBuf> {
    dir.read_dir().map_or(Vec::new(), |files| files.map(|file| file.unwrap().path()).collect())
}

/// The files of `dir` that contain `bytes`, and where.
fn find(dir: &Path, bytes: &[u8]) -> Vec<(PathBuf, u64)> {
    let place = |path: PathBuf| {
        let at = std::fs::read(&path).ok()?.windows(bytes.len()).position(|window| window == bytes)?;
        Some((path, at as u64))
    };
    files(dir).into_iter().filter_map(place).collect()
}

pub(crate) fn overwrite(path: &Path, at: u64, bytes: &[u8]) {
    std::fs::File::options().write(true).open(path).unwrap().write_all_at(bytes, at).unwrap();
}

/// Writes eight batches of one row, of which the first four are synced.
fn with_journal(options: &Options) -> Vec<Vec<u8>> {
    let (tree, values) = (Tree::open(options).unwrap(), Vec::from_iter((0..8).map(|n| noise(n, 3000))));
    for (key, value) in (0..).zip(&values) {
        tree.write(&[(&[1, key], Some(value))]).unwrap();
        if key == 3 {
            tree.sync().unwrap();
        }
    }
    values
}

#[test]
fn journal_hole_drops_later_batches_and_is_damage_only_if_synced() {
    // In a batch's first bytes, in its row's header, and in its value.
    for (batch, before_value) in [1, 3, 4, 6].into_iter().flat_map(|batch| [36, 20, 0].map(|at| (batch, at)))
    {
        let dir = tempfile::tempdir().unwrap();
        let options = options(dir.path());
        let values = with_journal(&options);
        let (journal, at) = find(&options.dir.join("tree"), &values[batch]).remove(0);
        overwrite(&journal, at - before_value, &[0; 512]);
        let damaged = std::fs::read(&journal).unwrap();
        for start in 0..2 {
            let store = KvStore::new(options.clone());
            store.sync().unwrap();
            assert_eq!(store.damage_count(), u64::from(batch < 4 && start == 0), "batch {batch}");
        }
        let kept = files(&options.dir.join("damaged")).into_iter().map(|path| std::fs::read(path).unwrap());
        assert!(kept.eq((batch < 4).then_some(damaged)), "batch {batch}");
        let tree = Tree::open(&options).unwrap();
        assert!(
            (0..8)
                .all(|key| tree.get(&[1, key as u8]).unwrap().as_ref()
                    == (key < batch).then_some(&values[key]))
        );
    }
}

#[test]
fn journal_written_by_fjall_opens_intact() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    with_journal(&options);
    let database = fjall::Database::builder(options.dir.join("tree")).open().unwrap();
    let rows = database.keyspace("rows", Default::default).unwrap();
    // It compresses this value in the journal.
    rows.insert([1, 8], [7; 10_000]).unwrap();
    rows.remove([1, 0]).unwrap();
    drop((rows, database));
    let tree = Tree::open(&options).unwrap();
    assert_eq!(
        [0, 7, 8].map(|key| tree.get(&[1, key]).unwrap().map(|value| value.len())),
        [None, Some(3000), Some(10_000)]
    );
    assert!(!options.dir.join("damaged").exists());
}

/// Groups 1 to 4 in tables, with 100 keys each. Returns the directory of the tables.
pub(crate) fn with_tables(options: &Options, value_bytes: usize) -> PathBuf {
    let store = KvStore::new(options.clone());
    for id in 1..=4 {
        let mut group = store.open(GroupId(id.into())).unwrap();
        for key in 0..100 {
            let value = noise(u64::from(id) << 8 | u64::from(key), value_bytes);
            apply(&store, &mut group, (id, 1), &set(&[key], &value, Expiry::Never));
        }
    }
    store.sync().unwrap();
    // This pushes the groups out of the memtable.
    let mut filler = store.open(GroupId(9)).unwrap();
    for n in 0..6 {
        apply(&store, &mut filler, (9, 1), &set(b"filler", &[n; 200_000], Expiry::Never));
        store.sync().unwrap();
    }
    let tables = wait_for_table_with(&options.dir, &noise(4 << 8 | 99, value_bytes));
    (0..2).for_each(|_| _ = store.reclaim(u64::MAX).unwrap());
    tables
}

/// Returns the directory of the tables. A store that closes earlier may leave the flush to its next start.
pub(crate) fn wait_for_table_with(store: &Path, value: &[u8]) -> PathBuf {
    let tables = store.join("tree/keyspaces/1/tables");
    wait_for("a flush", || find(&tables, &value[2..18]).pop());
    tables
}

pub(crate) fn damage_value(tables: &Path, value: &[u8]) {
    let places = find(tables, &value[2..18]);
    assert!(!places.is_empty());
    places.iter().for_each(|(path, at)| overwrite(path, *at, &[value[2] ^ 1]));
}

pub(crate) fn is_damage(error: &(dyn Error + 'static)) -> bool {
    error.source().and_then(|source| source.downcast_ref()) == Some(&DiskFault::Damaged)
}

fn scrub(options: &Options) -> (KvStore, Vec<GroupId>) {
    let mut options = options.clone();
    options.scrub_bytes_per_s = 1 << 40;
    let store = KvStore::new(options);
    let damaged = store.scrub().unwrap();
    (store, damaged)
}

#[test]
fn bit_flip_is_found_without_a_read_and_affects_only_its_group() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let tables = with_tables(&options, 2000);
    assert_eq!(scrub(&options).1, []);
    damage_value(&tables, &noise(2 << 8 | 50, 2000));
    let (store, damaged) = scrub(&options);
    assert_eq!((&damaged[..], store.damage_count()), (&[GroupId(2)][..], 1));
    let group = store.open(GroupId(2)).unwrap();
    let read = |key| store.query(&group, &request(Query::Get { key: &[key] }), &mut Vec::new());
    assert!(is_damage(&*read(50).unwrap_err()));
    assert!((0..100).filter(|key| read(*key).is_ok()).count() > 90, "the rest is still served");
    drop(group);
    store.discard_damage(GroupId(2), true).unwrap();
    drop(store);
    let (store, damaged) = scrub(&options);
    assert_eq!((damaged, store.damage_count()), (Vec::new(), 0));
    for (id, key) in (1..=4).flat_map(|id| (0..100).map(move |key| (id, key))) {
        let expected = (id != 2).then(|| noise(id << 8 | u64::from(key), 2000));
        assert_eq!(get(&store, &store.open(GroupId(id)).unwrap(), &[key]), expected);
    }
}

/// Damages the block in which group 2 begins.
fn damage_shared_block(options: &Options) {
    let tables = with_tables(options, 40);
    let values = (0..100).map(|key| noise(2 << 8 | key, 40));
    let first = values.filter_map(|value| Some((find(&tables, &value[2..18]).pop()?.1, value))).min();
    damage_value(&tables, &first.unwrap().1);
}

#[test]
fn removing_a_group_keeps_a_damaged_block_that_another_shares() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    damage_shared_block(&options);
    let (store, damaged) = scrub(&options);
    assert_eq!(damaged, [1, 2].map(GroupId));
    store.discard_damage(GroupId(1), false).unwrap();
    let group = store.open(GroupId(2)).unwrap();
    let read = |key| store.query(&group, &request(Query::Get { key: &[key] }), &mut Vec::new());
    assert!((0..100).any(|key| read(key).is_ok()));
    store.discard_damage(GroupId(2), true).unwrap();
    assert_eq!((store.scrub().unwrap(), files(&options.dir.join("damaged"))), (vec![], vec![]));
}

#[test]
fn open_handle_of_a_lost_group_cannot_write() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    damage_shared_block(&options);
    let (store, _) = scrub(&options);
    let mut group = store.open(GroupId(2)).unwrap();
    store.discard_damage(GroupId(1), true).unwrap();
    let payload = encode(AnyCommand::Clear);
    let entry = ApplyEntry { slot: 0, group: GroupId(2), index: LogIndex(2), payload: &payload };
    store.apply(&mut group, &[entry], &mut Replies::default()).unwrap();
    store.commit(&mut [&mut group], &[]).and_then(|()| store.sync()).unwrap();
    drop((group, store));
    let summary = Tree::open(&options).unwrap().get(&[&[1][..], &2_u64.to_be_bytes()].concat());
    assert_eq!(summary.unwrap(), Some(Vec::new()), "no build opens the group");
}

#[test]
#[ignore = "long"]
fn store_opens_after_many_flushes_with_a_damaged_table() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    // No compaction starts without knowing its tables.
    options.reserve_bytes = Some(1 << 60);
    damage_value(&with_tables(&options, 2000), &noise(2 << 8 | 50, 2000));
    let (store, _) = scrub(&options);
    let mut group = store.open(GroupId(9)).unwrap();
    let value = |n: u16| [&n.to_be_bytes()[..], &[0; 600_000]].concat();
    let write = |n: &u16| {
        let payload = set(&n.to_be_bytes(), &value(*n), Expiry::Never);
        let entry = ApplyEntry { slot: 0, group: GroupId(9), index: LogIndex(2), payload: &payload };
        store.apply(&mut group, &[entry], &mut Replies::default()).unwrap();
        store.commit(&mut [&mut group], &[]).and_then(|()| store.sync()).is_ok()
    };
    let written = (0..300).take_while(write).count() as u16;
    assert!(written > 150, "{written}");
    drop((group, store));
    let (store, _) = scrub(&options);
    let group = store.open(GroupId(9)).unwrap();
    assert!((0..written).all(|n| get(&store, &group, &n.to_be_bytes()) == Some(value(n))));
    assert_eq!(store.scrub().unwrap(), [GroupId(2)]);
    let has_resumed = (0..600).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(100));
        let _ = store.recover();
        store.discard_damage(GroupId(2), true).is_ok() && store.sync().is_ok()
    });
    assert!(has_resumed && store.scrub().unwrap().is_empty());
}

#[test]
fn shared_damaged_block_fails_its_groups_until_all_are_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    damage_shared_block(&options);
    let (store, _) = scrub(&options);
    (1..=4).for_each(|id| drop(store.open(GroupId(id))));
    let damaged = store.scrub().unwrap();
    assert!(damaged.len() > 1 && damaged.contains(&GroupId(2)), "{damaged:?}");
    drop(store);
    for (done, group) in damaged.iter().enumerate() {
        let (store, _) = scrub(&options);
        assert_eq!(files(&options.dir.join("damaged")).len(), done.min(1));
        if done > 0 {
            assert!(is_damage(&*store.open(*group).err().unwrap()));
        }
        (1..=4).for_each(|id| drop(store.open(GroupId(id))));
        store.discard_damage(*group, true).unwrap();
        assert_eq!(store.state_bytes(&store.open(*group).unwrap()), 0);
        assert_eq!(store.scrub().unwrap(), damaged[done + 1..]);
    }
    assert_eq!(files(&options.dir.join("damaged")).len(), 0);
}

#[test]
fn start_gives_up_every_group_of_an_unreadable_table() {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path());
    let record = |id: u64, part: u8| [&[0, 0][..], &id.to_be_bytes(), &[part]].concat();
    let write = |part, value: &dyn Fn(u64) -> Vec<u8>| {
        let store = KvStore::new(options.clone());
        store
            .commit(&mut [], &Vec::from_iter((11..=14).map(|id| (record(id, part), Some(value(id))))))
            .unwrap();
        store.sync().unwrap();
    };
    write(0, &|id| noise(id, 40));
    let tables = with_tables(&options, 40);
    // Only these later rows still name the groups, and a scan of the whole tree does not reach them.
    write(1, &|_| vec![1]);
    damage_value(&tables, &noise(12, 40));
    assert_eq!(KvStore::new(options).records(&[0, 0]).unwrap(), []);
}
