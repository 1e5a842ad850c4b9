//! Random writes, loads, drops and background work, with crashes, failed changes and runs of fjall in between.

use std::fs::{self, File};

use logdrive::kv::stored::RowIter;

use super::*;
use crate::lock::lock;
use crate::tree::list::List;
use crate::tree::purge::REST;
use crate::tree::rewrite::entries_of;
use crate::tree::{journal, now};

const SPACES_USED: u64 = 3;
const KEYS: u64 = 400;

#[derive(Clone, Default)]
struct Model {
    rows: Rows,
    dropped: Vec<Span>,
    /// Each batch, and the span that it drops. Its record has its number.
    batches: Vec<(Vec<RecordWrite>, Option<Span>)>,
    synced: usize,
}

impl Model {
    fn apply(&mut self, rows: Vec<RecordWrite>, dropped: Option<Span>) {
        for (key, value) in rows.iter().filter(|(key, _)| key[0] > 0).cloned() {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
        dropped.iter().for_each(|span| self.rows.retain(|key, _| !span.contains(key)));
        self.dropped.extend(dropped.clone());
        self.batches.push((rows, dropped));
    }

    fn is_dropped(&self, key: &Vec<u8>) -> bool {
        self.dropped.iter().any(|span| span.contains(key))
    }

    fn write(&mut self, tree: &Tree, random: &mut Random) {
        let mut below = |end| random.next_u64() % end;
        // A quarter of the drops take the lowest space, and a new one follows.
        let lowest = self.dropped.len() as u64 / 4;
        let (space, from, kind) = (lowest + below(SPACES_USED), below(KEYS), below(30));
        let value = |seed| Some(noise(seed, 16).repeat(seed as usize % 400));
        let mut rows: Vec<_> = match kind {
            0..8 => (from..from + below(80)).map(|n| (key(space, n), value(below(1 << 40)))).collect(),
            8..12 => (from..from + below(120)).map(|n| (key(space, n), None)).collect(),
            _ => (0..below(30))
                .map(|n| (key(lowest + n % 2, below(KEYS)), value(below(1 << 40)).filter(|_| n % 5 > 0)))
                .collect(),
        };
        let whole = (self.dropped.len() % 4 == 3).then(|| span(lowest, 0, u64::MAX));
        let dropped = (kind == 29).then(|| whole.unwrap_or(span(space, from, from + below(100))));
        rows.retain(|(key, _)| !self.is_dropped(key));
        rows.extend(dropped.as_ref().and_then(Tree::drop_row));
        rows.push((RECORD.to_vec(), Some((self.batches.len() + 1).to_be_bytes().to_vec())));
        write(tree, &rows, kind < 8);
        self.apply(rows, dropped);
    }

    /// Goes back to the batch that the tree's record names.
    fn rewind(&mut self, tree: &Tree) {
        let count = tree.get(&RECORD).unwrap().map_or(0, |it| usize::from_be_bytes(it.try_into().unwrap()));
        assert!(count >= self.synced, "{count} batches of {} synced ones", self.synced);
        if count < self.batches.len() {
            std::mem::take(self)
                .batches
                .into_iter()
                .take(count)
                .for_each(|(rows, span)| self.apply(rows, span));
        }
        self.synced = count;
    }

    #[track_caller]
    fn check(&self, mut found: Rows) {
        found.retain(|key, _| !self.is_dropped(key));
        let wrong = found.keys().chain(self.rows.keys()).find(|key| found.get(*key) != self.rows.get(*key));
        assert_eq!(wrong, None, "after {} batches", self.batches.len());
    }
}

fn all() -> Span {
    vec![1]..vec![SPACES + 1]
}

/// A power cut takes any part of the journal that was not synced. Damage takes more.
fn cut_journal(dir: &Path, random: &mut Random, is_damage: bool) {
    let (number, synced) = journal::read_mark(dir);
    let file = File::options().write(true).open(journal::path(dir, number)).unwrap();
    let kept = if is_damage { 0 } else { synced };
    file.set_len(kept + random.next_u64() % (file.metadata().unwrap().len() - kept + 1)).unwrap();
}

/// Released builds read, flush and compact the files through fjall.
fn run_fjall(dir: &Path, model: &Model, compacts: bool) {
    let database = fjall::Database::builder(dir).worker_threads_unchecked(0).open().unwrap();
    let rows = database.keyspace("rows", Default::default).unwrap();
    if compacts {
        use fjall::AbstractTree;
        rows.tree.flush(&rows.tree.get_flush_lock(), u64::MAX).unwrap();
        let strategy =
            fjall::compaction::Leveled::default().with_table_target_size(50_000).with_l0_threshold(1);
        // It handles an empty level below a full one, but a debug assertion forbids that.
        let has_no_gap = || (1..7).map(|level| rows.tree.level_table_count(level) > Some(0)).is_sorted();
        (0..4)
            .take_while(|_| has_no_gap())
            .for_each(|_| rows.tree.compact(std::sync::Arc::new(strategy.clone()), u64::MAX).unwrap());
    }
    let found = rows.range(all()).map(|row| row.into_inner().unwrap());
    model.check(found.map(|(key, value)| (key.to_vec(), value.to_vec())).collect());
    // Its scans go by sequence numbers, but its point reads by the order of the list.
    assert!(model.rows.iter().all(|(key, value)| rows.get(key).unwrap().as_deref() == Some(&value[..])));
}

/// Lets changes of the list fail before or at their rename.
fn fail_changes(tree: &Tree, dir: &Path, name: &str) {
    let (path, aside) = (dir.join("keyspaces/1").join(name), dir.join("aside"));
    let (was_there, number) = (fs::rename(&path, &aside).is_ok(), tree.shared.tables().number);
    fs::create_dir(&path).unwrap();
    let count_tables = || files(&dir.join("keyspaces/1/tables")).len();
    let before = count_tables();
    drop((tree.shared.flush(), tree.shared.compact()));
    assert_eq!(count_tables(), before, "a failed attempt leaves no table");
    assert_eq!(tree.shared.tables().number, number);
    fs::remove_dir(&path).unwrap();
    if was_there {
        fs::rename(aside, path).unwrap();
    }
}

/// Returns how many crashes fell inside a compaction.
fn run(seed: u64) -> usize {
    let (dir, mut random, mut model) = (scratch(), Random::new(seed), Model::default());
    let (mut tree, database, mut interrupted) = (open(&dir), dir.path().join("tree"), 0);
    let mut view: Option<(RowIter, Model)> = None;
    for _ in 0..500 {
        match random.next_u64() % 100 {
            0..52 => model.write(&tree, &mut random),
            52..60 => model.synced = tree.sync().map(|()| model.batches.len()).unwrap(),
            60..68 => model.synced = tree.empty_journals().map(|()| model.batches.len()).unwrap(),
            68..84 => {
                let number = tree.shared.tables().number;
                tree.shared.compact().unwrap();
                if tree.shared.tables().number != number {
                    model.check(read(&tree, all()));
                }
            }
            84..87 => _ = tree.shared.drop_spans(random.next_u64().is_multiple_of(2)).unwrap(),
            87 => {
                tree.reclaim(u64::MAX).and_then(|_| tree.join_small_tables(u64::MAX, true)).unwrap();
                model.check(read(&tree, all()));
            }
            88 | 89 => tree.shared.purge(now() + REST).unwrap(),
            kind @ (90 | 91) => fail_changes(&tree, &database, if kind == 90 { ".tmp" } else { "current" }),
            92..95 => {
                let frozen =
                    Model { rows: model.rows.clone(), dropped: model.dropped.clone(), ..Model::default() };
                if let Some((rows, then)) = view.replace((tree.range(all()), frozen)) {
                    then.check(rows.map(Result::unwrap).collect());
                }
                let keys = model.batches.iter().flat_map(|(rows, _)| rows.first()).map(|(key, _)| key);
                let mut keys = keys.filter(|key| key[0] > 0 && !model.is_dropped(key));
                assert!(keys.all(|key| tree.get(key).unwrap().as_ref() == model.rows.get(key)));
            }
            kind => {
                interrupted += lock(&tree.shared.compactions).len();
                drop((tree, view.take()));
                cut_journal(&database, &mut random, kind == 95);
                model.synced *= usize::from(kind != 95);
                if kind > 97 {
                    model.rewind(&open(&dir));
                    run_fjall(&database, &model, kind == 99);
                }
                tree = open(&dir);
                model.rewind(&tree);
                model.check(read(&tree, all()));
            }
        }
    }
    drop(view);
    model.write(&tree, &mut random);
    tree.empty_journals().and_then(|()| tree.finish_drops()).unwrap();
    assert!(read(&tree, all()) == model.rows, "no dropped row is left");
    assert_eq!(files(&database.join("keyspaces/1/tables")).len(), tree.shared.tables().iter().count());
    interrupted
}

#[test]
#[ignore = "long"]
fn tree_matches_a_model_through_crashes_and_rollbacks() {
    let seeds = std::env::var("LOGDRIVE_TREE_SEEDS").map_or(2, |count| count.parse().unwrap());
    assert!((1..=seeds).inspect(|seed| println!("seed {seed}")).map(run).sum::<usize>() > 0);
}

#[test]
#[ignore = "long"]
fn tree_with_its_threads_matches_a_model() {
    let (dir, mut random, mut model) = (scratch(), Random::new(7), Model::default());
    for reserve_bytes in [0, 1 << 60, 0].map(Some) {
        let tree = Tree::open(&Options { reserve_bytes, ..options(dir.path()) }).unwrap();
        model.rewind(&tree);
        std::thread::scope(|scope| {
            for batch in 0..200 {
                model.write(&tree, &mut random);
                if batch % 3 == 0 {
                    scope.spawn(|| tree.sync().unwrap());
                    model.synced = model.batches.len();
                }
                if batch % 20 == 0 {
                    model.check(read(&tree, all()));
                }
            }
        });
    }
}

#[test]
fn lost_journal_does_not_take_back_the_batch_of_a_finished_drop() {
    let dir = scratch();
    let tree = open(&dir);
    write(&tree, &[(key(1, 1), Some(vec![1])), (RECORD.to_vec(), Some(vec![1]))], false);
    tree.empty_journals().unwrap();
    write(&tree, &[Tree::drop_row(&span(1, 0, 9)).unwrap(), (RECORD.to_vec(), None)], false);
    assert!(tree.finish_drops().unwrap());
    let (journal, _) = lock(&tree.shared.journal).written().unwrap();
    drop(tree);
    fs::write(journal, "").unwrap();
    assert_eq!(read(&open(&dir), all()), Rows::new());
}

/// The files of a store, by their paths in it.
type Image = BTreeMap<PathBuf, Vec<u8>>;

const CURRENT: &str = "tree/keyspaces/1/current";

fn image_of(dir: &TempDir) -> Image {
    let entry = |path: PathBuf| (path.strip_prefix(dir.path()).unwrap().to_owned(), fs::read(&path).unwrap());
    files(dir.path()).into_iter().map(entry).collect()
}

/// A start finds all synced batches, can change the list again, and keeps no needless table.
fn check_start(image: &Image, model: &Model) {
    let (dir, mut model) = (scratch(), model.clone());
    for (path, bytes) in image {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).and_then(|()| fs::write(&path, bytes)).unwrap();
    }
    let tree = open(&dir);
    model.rewind(&tree);
    check_next_change(&dir, &tree, &mut model);
}

fn check_next_change(dir: &TempDir, tree: &Tree, model: &mut Model) {
    model.check(read(tree, all()));
    model.write(tree, &mut Random::new(1));
    tree.empty_journals().unwrap();
    assert_eq!(files(&dir.path().join("tree/keyspaces/1/tables")).len(), tree.shared.tables().iter().count());
}

/// Starts from each state that a crash can leave on the way from `image` to `after`, which has all batches in tables.
fn check_each_state(mut image: Image, after: &Image, model: &mut Model) {
    let (current, temporary) = (PathBuf::from(CURRENT), Path::new(CURRENT).with_file_name(".tmp"));
    let pointer = &after[&current];
    let mut old = Vec::from_iter(image.keys().filter(|path| !after.contains_key(*path)).cloned());
    // The tables sort before the list.
    let new = Vec::from_iter(after.iter().filter(|(path, _)| !image.contains_key(*path)));
    assert!(!old.is_empty() && !new.is_empty());
    for (path, bytes) in new.into_iter().chain([(&temporary, pointer)]) {
        for len in [bytes.len() / 2, bytes.len()] {
            image.insert(path.clone(), bytes[..len].to_vec());
            check_start(&image, model);
        }
    }
    image.insert(current, pointer.clone());
    model.synced = model.batches.len();
    // Journals go in the order of their numbers.
    old.sort_by_key(|path| path.as_os_str().len());
    for path in [temporary].iter().chain(&old) {
        image.remove(path);
        check_start(&image, model);
    }
}

#[test]
#[ignore = "long"]
fn crash_inside_a_flush_or_a_compaction_loses_nothing() {
    let (dir, mut random, mut model) = (scratch(), Random::new(5), Model::default());
    let (tree, mut steps) = (open(&dir), 0);
    while steps == 0 {
        (0..2).for_each(|_| model.write(&tree, &mut random));
        tree.shared.seal_at_once(&mut lock(&tree.shared.journal)).unwrap();
        let mut before = image_of(&dir);
        tree.shared.flush().unwrap();
        loop {
            let after = image_of(&dir);
            if before != after {
                check_each_state(before, &after, &mut model);
            }
            if tree.shared.compact().unwrap() != Progress::Stepped {
                break;
            }
            (before, steps) = (after, steps + 1);
        }
    }
}

#[test]
fn change_in_doubt_keeps_the_tables_of_both_lists_until_the_next() {
    let (dir, mut random, mut model) = (scratch(), Random::new(5), Model::default());
    let tree = open(&dir);
    (0..3).for_each(|_| model.write(&tree, &mut random));
    model.synced = tree.empty_journals().map(|()| model.batches.len()).unwrap();
    let earlier = fs::read(dir.path().join(CURRENT)).unwrap();
    let table = tree.shared.tables().layers[0].tables[0].clone();
    let copies = tree.shared.rewrite(&table, entries_of(&table), None).unwrap();
    drop(table);
    let changed = tree.shared.change_with(
        |layers| drop(layers[0].tables.splice(..1, copies)),
        |keyspace| List::switch(keyspace).and(Err(std::io::Error::other("the sync has failed"))),
    );
    assert!(changed.is_err());
    let mut image = image_of(&dir);
    check_start(&image, &model);
    assert_ne!(image.insert(CURRENT.into(), earlier.clone()), Some(earlier));
    check_start(&image, &model);
    check_next_change(&dir, &tree, &mut model);
}

/// The start is refused, a read fails, or the rows are those of some batch: the last one, unless a journal was hit.
#[test]
#[ignore = "long"]
fn damage_to_any_file_of_ordered_rows_gives_no_wrong_row() {
    let (dir, mut random, mut model) = (scratch(), Random::new(3), Model::default());
    let tree = open(&dir);
    while model.dropped.is_empty() || lock(&tree.shared.compactions).is_empty() {
        tree.empty_journals().and_then(|()| tree.shared.compact()).unwrap();
        (0..2).for_each(|_| model.write(&tree, &mut random));
    }
    tree.sync().unwrap();
    drop(tree);
    let whole = Vec::from_iter(files(dir.path()).into_iter().map(|path| (fs::read(&path).unwrap(), path)));
    for ((bytes, path), how) in
        whole.iter().filter(|(bytes, _)| !bytes.is_empty()).flat_map(|it| [0, 1, 2, 3].map(|how| (it, how)))
    {
        files(dir.path()).iter().for_each(|path| fs::remove_file(path).unwrap());
        whole.iter().for_each(|(bytes, path)| fs::write(path, bytes).unwrap());
        // A table's index and footer are at its end.
        let at = bytes.len()
            - 1
            - random.next_u64() as usize % if how == 3 { bytes.len().min(2000) } else { bytes.len() };
        match how {
            0 => fs::remove_file(path).unwrap(),
            1 => fs::write(path, &bytes[..at]).unwrap(),
            _ => fs::write(path, [&bytes[..at], &[bytes[at] ^ 4], &bytes[at + 1..]].concat()).unwrap(),
        }
        let tree = match Tree::without_threads(&options(dir.path())) {
            Ok(tree) => tree,
            Err(error) if error.to_string().contains(path.to_str().unwrap()) => continue,
            Err(error) => panic!("{path:?}: {error}"),
        };
        drop((tree.finish_drops(), tree.shared.compact()));
        let Ok(found) = tree.range(all()).collect() else {
            assert!(tree.examine_suspects().is_ok() && !tree.holes().is_empty(), "{path:?} at {at}");
            continue;
        };
        let mut then = model.clone();
        then.synced = if path.extension().is_some() { 0 } else { then.batches.len() };
        then.rewind(&tree);
        then.check(found);
    }
}
