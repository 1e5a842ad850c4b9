use std::collections::BTreeMap;

use super::shard::SEARCHED_ROWS_MAX;
use super::*;
use crate::keys::{DATA, SPACES, key_of};

fn open(dir: &tempfile::TempDir) -> BufferedTree {
    BufferedTree::open(&Options { memory_bytes: 0, ..Options::new(dir.path().join("store")) }).unwrap()
}

/// Commits a row as large as a batch.
fn fill(rows: &BufferedTree, key: u8) -> DiskResult<()> {
    rows.write(vec![(vec![1, key], Some(vec![key; rows.shared.batch_bytes]))])
}

#[test]
fn commits_wait_for_a_slow_tree_only_when_two_batches_are_full() {
    let dir = tempfile::tempdir().unwrap();
    let rows = open(&dir);
    // This stands for a slow write.
    lock(&rows.shared.state).is_sealed = true;
    (1..=2).for_each(|key| fill(&rows, key).unwrap());
    std::thread::scope(|scope| {
        let third = scope.spawn(|| fill(&rows, 3).unwrap());
        std::thread::sleep(std::time::Duration::from_millis(50));
        assert!(!third.is_finished());
        assert_eq!(rows.get(&[1, 2]).unwrap().unwrap()[0], 2);
        lock(&rows.shared.state).is_sealed = false;
        rows.shared.changed.notify_all();
    });
    // No sync or scan asks for this.
    drop(rows.shared.wait_while(|_| rows.shared.commits.open_bytes.load(Relaxed) > 0).unwrap());
    drop(rows);
    let rows = open(&dir);
    assert!((1..=3).all(|key| rows.get(&[1, key]).unwrap().unwrap()[0] == key));
}

#[test]
fn store_below_its_floor_takes_large_commits_that_add_no_data() {
    for (format, tag) in [(crate::options::KEY_VALUE_FORMAT, DATA), (ORDERED_FORMAT, SPACES)] {
        let dir = tempfile::tempdir().unwrap();
        let options = Options { shared_bytes: 1 << 60, format, ..Options::new(dir.path().join("store")) };
        let rows = BufferedTree::open(&options).unwrap();
        let row = |tag, key, len| (vec![tag, key], Some(vec![7; len]));
        rows.admit(Commit { records: &[row(1, 1, 200_000)], ..Commit::of(&[]) }, false).unwrap();
        assert_eq!(rows.write(vec![row(DATA, 9, 200_000)]).is_ok(), rows.has_extents);
        assert!(rows.write(vec![row(tag, 1, 200_000)]).is_err());
        rows.commit(vec![row(tag, 1, 200_000)]).unwrap();
        assert!(rows.write(vec![row(tag, 1, 200_001)]).is_err());
        rows.write(vec![row(tag, 1, 199_999)]).unwrap();
        rows.write(vec![row(tag, 2, 150_000), (vec![tag, 1], None)]).unwrap();
        rows.sync().unwrap();
        assert!(rows.find_room(&[], 1 << 58).is_err(), "no disk holds that");
    }
}

#[test]
fn background_write_panic_fails_later_writes_but_not_reads() {
    let dir = tempfile::tempdir().unwrap();
    let rows = open(&dir);
    // The tree panics over an empty key.
    rows.write(vec![(Vec::new(), None)]).unwrap();
    fill(&rows, 1).unwrap();
    let error = (2..=9).find_map(|key| fill(&rows, key).err()).unwrap();
    assert!(error.to_string().contains("an earlier write failed"), "{error}");
    assert!(rows.sync().is_err());
    assert_eq!(rows.get(&[1, 1]).unwrap().unwrap()[0], 1);
}

fn read_all(rows: RowIter) -> Vec<(Vec<u8>, Vec<u8>)> {
    rows.map(Result::unwrap).collect()
}

fn data_key(group: u64, n: u64) -> Vec<u8> {
    [key_of(DATA, GroupId(group)), n.to_be_bytes().to_vec()].concat()
}

#[test]
fn range_reads_see_the_buffer_and_write_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let rows = open(&dir);
    for n in 0..3 * SEARCHED_ROWS_MAX as u64 {
        rows.write(vec![(data_key(1, n), Some(Vec::new())), (data_key(2, n), None)]).unwrap();
        assert_eq!(rows.range(data_key(1, 0)..data_key(1, u64::MAX)).unwrap().count() as u64, n + 1);
    }
    assert_eq!(rows.range(vec![DATA]..vec![DATA + 1]).unwrap().count(), 3 * SEARCHED_ROWS_MAX);
    assert_eq!(rows.tree().written_bytes(), 0);
}

fn ordered_key(n: u64) -> Vec<u8> {
    [key_of(SPACES, GroupId(7)), n.to_be_bytes().to_vec()].concat()
}

#[test]
fn rows_of_one_space_have_several_locks_and_match_a_model() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options { format: ORDERED_FORMAT, ..Options::new(dir.path().join("store")) };
    let (rows, mut model) = (BufferedTree::with_stripes(&options, 4).unwrap(), Model::new());
    for step in 0..24 {
        let row =
            |n: u64| (ordered_key(step * 20 + n * 37 % 900), (n % 5 != step % 5).then(|| vec![step as u8]));
        rows.write((0..400).map(row).collect()).unwrap();
        apply(&mut model, (0..400).map(row).collect());
        let keys = ordered_key(step * 50)..ordered_key(step * 50 + 400);
        let found = read_all(rows.range(keys.clone()).unwrap());
        assert!(found.iter().map(|(key, value)| (key, value)).eq(model.range(keys)), "step {step}");
        assert!(
            (0..1400)
                .step_by(7)
                .map(ordered_key)
                .all(|key| rows.get(&key).unwrap().as_ref() == model.get(&key))
        );
        if step % 3 == 2 {
            rows.flush().unwrap();
        }
    }
    let shard = rows.shared.shards.read(shards::of_key(&ordered_key(0)));
    assert_eq!([0, 1400].map(|n| shard.stripe_of(&ordered_key(n))), [0, 3]);
    let _held = shard.lock(0);
    std::thread::scope(|scope| _ = scope.spawn(|| rows.write(vec![(ordered_key(1400), None)]).unwrap()));
}

#[test]
fn load_looks_for_its_span_without_copying_earlier_loads() {
    let (shard, mut runs) = (Shard::default(), Vec::new());
    for first in (0..12).map(|load| load * 5 % 12 * 200) {
        shard.collect(&(ordered_key(first)..ordered_key(first + 200)), &mut runs);
        (first..first + 200)
            .for_each(|n| _ = shard.lock(0).put(HashedKey::new(&ordered_key(n)), Some(b"row"), true));
    }
    assert!(runs.is_empty());
    shard.collect(&(ordered_key(5)..ordered_key(6)), &mut runs);
    assert!(runs::get(runs.iter(), HashedKey::new(&ordered_key(5))).is_some());
}

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

/// The commit of a step: some rows of two groups, which may be in different shards. Both get the step's number as row 0.
fn commit_of(thread: u64, step: u64) -> Vec<RecordWrite> {
    let mut rows = BTreeMap::new();
    for group in [thread, thread + 100] {
        for row in 0..4 {
            let random = (step << 16 | group << 4 | row).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 24;
            let value =
                (!random.is_multiple_of(5)).then(|| step.to_be_bytes().repeat((random >> 8) as usize % 40));
            rows.insert(data_key(group, 1 + (random >> 16) % 300), value);
        }
        rows.insert(data_key(group, 0), Some(step.to_be_bytes().to_vec()));
    }
    rows.into_iter().collect()
}

fn apply(model: &mut Model, commit: Vec<RecordWrite>) {
    for (key, value) in commit {
        match value {
            Some(value) => model.insert(key, value),
            None => model.remove(&key),
        };
    }
}

/// Commits, and compares reads with a model. Some ranges are read long after they were frozen.
fn write_and_check(rows: &BufferedTree, thread: u64, steps: Range<u64>, model: &mut Model) {
    let mut frozen = None;
    for step in steps {
        rows.write(commit_of(thread, step)).unwrap();
        apply(model, commit_of(thread, step));
        let key = data_key(thread, step * 7 % 300);
        assert_eq!(rows.get(&key).unwrap().as_ref(), model.get(&key), "step {step}");
        // Some threads leave their shards unsorted for long.
        if step % (1 + 20 * (thread - 1)) == 0 {
            let keys = key..data_key(thread, step * 7 % 300 + 20);
            let expected =
                Vec::from_iter(model.range(keys.clone()).map(|(key, value)| (key.clone(), value.clone())));
            assert_eq!(read_all(rows.range(keys.clone()).unwrap()), expected, "step {step}");
            if step % 200 < 5
                && let Some((earlier, expected)) = frozen.replace((rows.range(keys).unwrap(), expected))
            {
                assert_eq!(read_all(earlier), expected, "step {step}");
            }
        }
        if step % 500 == 100 * thread {
            rows.sync().unwrap();
        }
    }
}

#[test]
#[ignore = "long"]
fn concurrent_commits_and_reads_match_models_across_crashes() {
    const STEPS: u64 = 1500;
    let dir = tempfile::tempdir().unwrap();
    let mut synced = 0;
    for _start in 0..3 {
        let rows = &open(&dir);
        let run = |thread| {
            let last = rows.get(&data_key(thread, 0)).unwrap();
            let last = last.map_or(0, |step| u64::from_be_bytes(step.try_into().unwrap()));
            assert!(last >= synced);
            let mut model = Model::new();
            (1..=last).for_each(|step| apply(&mut model, commit_of(thread, step)));
            let of_group =
                |group| read_all(rows.range(data_key(group, 0)..data_key(group, u64::MAX)).unwrap());
            assert_eq!(Model::from_iter([thread, thread + 100].into_iter().flat_map(of_group)), model);
            write_and_check(rows, thread, last + 1..last + 1 + STEPS, &mut model);
        };
        std::thread::scope(|scope| drop([1, 2, 3, 4].map(|thread| scope.spawn(move || run(thread)))));
        synced += STEPS - 500;
        assert!(rows.tree().written_bytes() > 4 << 20, "many memtables were flushed");
    }
}
