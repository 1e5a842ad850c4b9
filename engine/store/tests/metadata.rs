//! Files that are missing, outdated or wrong in their metadata, before a start and while the store is open.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use logdrive::api::DiskMachine;
use logdrive::kv::{Command, Expiry};
use logdrive_shard::GroupId;
use logdrive_store::{KvStore, Options, Tree};
use logdrive_testkit_base::wait::{retry, wait_for};
use tempfile::TempDir;

use crate::damage::{files, noise, overwrite};
use crate::files::{apply, fill, get, options};
use crate::requests::{encode, set};

const TABLES: &str = "tree/keyspaces/1/tables";
/// The batches of [`history`].
const BATCHES: u8 = 5;

/// A directory and all below it. Directories have no content.
type Image = BTreeMap<PathBuf, Option<Vec<u8>>>;

fn image(path: &Path) -> Image {
    let below = files(path).into_iter().flat_map(|path| image(&path));
    below.chain([(path.to_owned(), fs::read(path).ok())]).collect()
}

fn remove(path: &Path) {
    if path.exists() {
        if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
    }
}

/// Makes `root` what it is in the image.
fn restore(saved: &Image, root: &Path) {
    let now = image(root);
    now.keys().filter(|path| !saved.contains_key(*path)).for_each(|path| remove(path));
    for (path, content) in saved.iter().filter(|(path, _)| path.starts_with(root)) {
        match content {
            None => fs::create_dir_all(path).unwrap(),
            Some(bytes) if now.get(path) != Some(content) => fs::write(path, bytes).unwrap(),
            Some(_) => {}
        }
    }
}

/// In memory if possible, because these tests sync thousands of times.
fn scratch() -> (TempDir, Options) {
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
    let mut options = options(dir.path());
    options.reserve_bytes = Some(0);
    (dir, options)
}

fn journal(options: &Options) -> PathBuf {
    let is_journal = |path: &PathBuf| path.extension() == Some("jnl".as_ref());
    files(&options.dir.join("tree")).into_iter().find(is_journal).unwrap()
}

/// A store with two batches in tables, and one in each of three journals. Returns its image after each batch.
fn history(options: &Options) -> Vec<Image> {
    let write = |n: u8| {
        if n > 3 {
            // As after a rotation whose flush has not finished.
            fs::write(options.dir.join(format!("tree/{}.jnl", n - 1)), "").unwrap();
        }
        let (before, tree) = (image(&options.dir), Tree::open(options).unwrap());
        tree.write(&[(&[1], Some(&[n])), (&[1, n], Some(&[n]))]).unwrap();
        if n < 3 {
            // The store answers with a flush.
            remove(&journal(options));
        }
        tree.sync().unwrap();
        drop(tree);
        if n > 3 {
            let mut written = image(&options.dir);
            written.retain(|path, _| path.ends_with("synced") || path.ends_with(format!("{}.jnl", n - 1)));
            restore(&before.into_iter().chain(written).collect(), &options.dir);
        }
        image(&options.dir)
    };
    (1..=BATCHES).map(write).collect()
}

/// Checks that the store opens as it was after some batch, and returns that. Otherwise a read must fail, or the start must name one
/// of the `culprits` and change nothing.
fn outcome(options: &Options, culprits: &[&Path], case: &str) -> Option<u8> {
    let before = image(&options.dir);
    let tree = match Tree::open(options) {
        Ok(tree) => tree,
        Err(error) => {
            let is_named = culprits.iter().any(|path| error.to_string().contains(path.to_str().unwrap()));
            assert!(is_named && image(&options.dir) == before, "{culprits:?} {case}: {error}");
            return None;
        }
    };
    let last = tree.get(&[1]).ok()?.map_or(0, |value| value[0]);
    for n in 1..=BATCHES {
        assert_eq!(tree.get(&[1, n]).ok()?, (n <= last).then(|| vec![n]), "{culprits:?} {case}");
    }
    Some(last)
}

#[test]
#[ignore = "long"]
fn bit_flip_in_any_byte_never_gives_wrong_rows() {
    let (_dir, options) = scratch();
    let whole = history(&options).pop().unwrap();
    assert_eq!(outcome(&options, &[], "intact"), Some(BATCHES));
    for (path, bytes) in whole.iter().filter_map(|(path, bytes)| Some((path, bytes.as_ref()?))) {
        // The blocks of a table have one checksum each, so a sample will do before its footer.
        let sampled = if path.parent().unwrap().ends_with("tables") { bytes.len() - 200 } else { 0 };
        for at in (0..sampled).step_by(23).chain(sampled..bytes.len()) {
            restore(&whole, &options.dir);
            overwrite(path, at as u64, &[bytes[at] ^ (1 << (at % 8))]);
            let last = outcome(&options, &[path], &format!("at {at}"));
            if path.extension().is_some() {
                assert!(last < Some(BATCHES) && options.dir.join("damaged").exists(), "{path:?} at {at}");
            } else {
                assert!(last.is_none_or(|last| last == BATCHES), "{path:?} at {at}");
            }
        }
    }
}

#[test]
fn deletions_alone_and_in_pairs_never_give_wrong_rows() {
    let (_dir, options) = scratch();
    let whole = history(&options).pop().unwrap();
    let paths: Vec<_> = whole.keys().skip(2).collect();
    for (first, second) in (0..paths.len()).flat_map(|a| (0..=a).map(move |b| (a, b))) {
        restore(&whole, &options.dir);
        let pair = [first, second].map(|at| paths[at].as_path());
        pair.into_iter().for_each(remove);
        // Without the mark, the last journal might never have existed.
        let is_unknowable = pair[0].ends_with("synced") && pair[1].ends_with("4.jnl");
        let expected = BATCHES - u8::from(is_unknowable);
        assert!(outcome(&options, &pair, "deleted").is_none_or(|last| last == expected), "{pair:?}");
    }
}

#[test]
fn short_or_older_files_never_give_wrong_rows() {
    let (_dir, options) = scratch();
    let mut older = history(&options);
    let whole = older.pop().unwrap();
    for (path, content) in &whole {
        for bytes in content.iter().flat_map(|bytes| [&[], &bytes[..bytes.len() / 2]]) {
            restore(&whole, &options.dir);
            fs::write(path, bytes).unwrap();
            outcome(&options, &[path], "cut short");
        }
        for older in older.iter().filter(|older| older.contains_key(path)) {
            restore(&whole, &options.dir);
            restore(older, path);
            outcome(&options, &[path], "older");
        }
    }
}

#[test]
fn stray_entries_are_refused_by_name() {
    let (_dir, options) = scratch();
    history(&options);
    for stray in ["9.jnl", "keyspaces/1.old", "keyspaces/2", "keyspaces/1/tables/copy"] {
        let path = options.dir.join("tree").join(stray);
        fs::create_dir(&path).unwrap();
        assert_eq!(outcome(&options, &[&path], "stray"), None);
        remove(&path);
    }
}

#[test]
fn store_that_loses_its_first_batch_starts_empty() {
    let (_dir, options) = scratch();
    Tree::open(&options).unwrap().sync().unwrap();
    fs::write(journal(&options), "").unwrap();
    Tree::open(&options).unwrap().write(&[(&[1], Some(&[1])), (&[1, 1], Some(&[1]))]).unwrap();
    assert_eq!(outcome(&options, &[], "emptied"), Some(1));
}

#[test]
fn table_from_before_its_rewrite_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = options(dir.path());
    // All rows fit in one table, which no compaction merges with the few others.
    options.memory_bytes = 64 << 20;
    let store = KvStore::new(options.clone());
    let mut group = store.open(GroupId(1)).unwrap();
    fill(&store, &mut group, 1);
    remove(&journal(&options));
    store.sync().unwrap();
    (0..200).for_each(|key| {
        drop(apply(&store, &mut group, (1, 2), &encode(Command::Delete { keys: &[&[key]] })))
    });
    store.sync().unwrap();
    drop((group, store));
    let (older, table) = (image(&options.dir), files(&options.dir.join(TABLES)).remove(0));
    options.reserve_bytes = Some(1 << 60);
    let tree = Tree::open(&options).unwrap();
    wait_for("a rewrite", || (!table.exists()).then_some(()));
    drop(tree);
    let (newer, content) = (image(&options.dir), older[&table].clone().unwrap());
    let table =
        files(&options.dir.join(TABLES)).into_iter().max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    fs::write(&table, content).unwrap();
    assert_eq!(outcome(&options, &[&table], "older"), None);
    // A build that knows no inventory leaves this behind.
    restore(&newer, &table);
    restore(&older, &options.dir.join("tree/inventory"));
    Tree::open(&options).unwrap();
}

#[test]
fn older_table_with_the_same_id_is_refused() {
    let [(_older_dir, older), (_dir, options)] = [scratch(), scratch()];
    [&older, &options].into_iter().for_each(with_keys);
    let table = files(&options.dir.join(TABLES)).remove(0);
    fs::copy(older.dir.join(table.strip_prefix(&options.dir).unwrap()), &table).unwrap();
    assert_eq!(outcome(&options, &[&table], "older"), None);
}

#[test]
fn unmounted_store_is_refused_until_a_new_one_is_asked_for() {
    let (dir, options) = scratch();
    let verify = |has_run| KvStore::new(options.clone()).verify(has_run).map_err(|error| error.to_string());
    verify(true).unwrap();
    std::os::unix::fs::symlink(dir.path().join("drive"), &options.dir).unwrap();
    assert!(verify(true).unwrap_err().contains("link") && Tree::open(&options).is_err());
    fs::create_dir(dir.path().join("drive")).unwrap();
    verify(false).unwrap();
    assert!(verify(true).unwrap_err().contains("tree.new") && files(&options.dir).is_empty());
    fs::create_dir(options.dir.join("tree.new")).unwrap();
    verify(true).unwrap();
    Tree::open(&options).unwrap();
    assert_eq!(files(&options.dir), [options.dir.join("tree")]);
}

/// Gives groups 1 and 2 a key in each of two tables and in the journal.
fn with_keys(options: &Options) {
    let store = KvStore::new(options.clone());
    for key in 0..3 {
        for id in 1..=2 {
            let mut group = store.open(GroupId(id.into())).unwrap();
            apply(&store, &mut group, (id, 1), &set(&[key], &noise(key.into(), 9), Expiry::Never));
        }
        if key < 2 {
            remove(&journal(options));
        }
        store.sync().unwrap();
    }
}

fn opened(options: &Options) -> KvStore {
    let store = KvStore::new(options.clone());
    (1..=2).for_each(|id| drop(store.open(GroupId(id)).unwrap()));
    store
}

fn has_keys(store: &KvStore) -> bool {
    let group = store.open(GroupId(1)).unwrap();
    (0..3).all(|key| get(store, &group, &[key]) == Some(noise(key.into(), 9)))
}

#[test]
fn open_store_writes_lost_files_again() {
    let (dir, options) = scratch();
    with_keys(&options);
    let whole = image(&options.dir);
    for ((path, content), how) in
        whole.iter().flat_map(|file| ["deleted", "replaced", "flipped"].map(|how| (file, how)))
    {
        restore(&whole, &options.dir);
        let store = opened(&options);
        match (how, content.as_deref()) {
            ("deleted", _) => retry("the deletion", || match path.is_dir() {
                true => fs::remove_dir_all(path),
                false => {
                    fs::remove_file(path).or_else(|error| if path.exists() { Err(error) } else { Ok(()) })
                }
            }),
            ("replaced", Some(_)) => {
                fs::write(dir.path().join("other"), "other").unwrap();
                fs::rename(dir.path().join("other"), path).unwrap();
            }
            ("flipped", Some(bytes @ [_, _, ..])) if !path.starts_with(options.dir.join(TABLES)) => {
                let mut bytes = bytes.to_vec();
                bytes[1] ^= 1;
                fs::write(path, bytes).unwrap();
            }
            _ => continue,
        }
        assert_eq!(store.scrub().unwrap(), [], "{path:?} {how}");
        assert!(path.extension().is_none() || store.damage_count() > 0, "{path:?} {how}");
        drop(store);
        let store = opened(&options);
        assert!(has_keys(&store) && store.damage_count() == 0, "{path:?} {how}");
    }
}

#[test]
fn moved_store_vouches_for_nothing_until_it_is_back() {
    let (dir, options) = scratch();
    with_keys(&options);
    let (store, away) = (opened(&options), dir.path().join("away"));
    fs::rename(&options.dir, &away).unwrap();
    assert!(store.sync().unwrap_err().to_string().contains("moved"));
    assert!(store.recover().is_err() && store.discard_damage(GroupId(1), true).is_err());
    assert_eq!(store.scrub().unwrap(), [1, 2].map(GroupId));
    assert!(!options.dir.exists());
    fs::rename(&away, &options.dir).unwrap();
    store.recover().and_then(|()| store.sync()).unwrap();
    assert_eq!(store.scrub().unwrap(), []);
    drop(store);
    assert!(has_keys(&opened(&options)));
}

#[test]
fn groups_of_overwritten_tables_can_be_refilled() {
    let [(_dir, options), (_other_dir, other)] = [scratch(), scratch()];
    [&options, &other].into_iter().for_each(with_keys);
    let (store, tables) = (opened(&options), files(&other.dir.join(TABLES)));
    assert_eq!(tables.len(), 2);
    for table in tables {
        fs::copy(&table, options.dir.join(table.strip_prefix(&other.dir).unwrap())).unwrap();
    }
    assert_eq!(store.scrub().unwrap(), [1, 2].map(GroupId));
    store.discard_damage(GroupId(1), true).unwrap();
    drop(store);
    let store = KvStore::new(options);
    assert!(store.open(GroupId(2)).is_err());
    store.discard_damage(GroupId(2), true).unwrap();
    assert_eq!(store.scrub().unwrap(), []);
}
