//! Bytes written, space taken and rows passed.

use std::time::Duration;

use logdrive::api::DiskFault;

use super::*;
use crate::lock::lock;
use crate::tree::purge::REST;
use crate::tree::reclaim::by_promise;
use crate::tree::{DATABASE, journal, now};

const ROW_BYTES: u64 = 2018;

/// Writes a batch with a record, and does all the work that is due.
fn put(tree: &Tree, keys: impl IntoIterator<Item = Vec<u8>>, is_load: bool) {
    let rows = keys.into_iter().zip(0..).map(|(key, n)| (key, Some(noise(n, 2000))));
    write(tree, &Vec::from_iter(rows.chain([(RECORD.to_vec(), Some(vec![1]))])), is_load);
    settle(tree);
}

fn load(tree: &Tree, space: u64, rows: u64) {
    (0..rows / 25).for_each(|batch| put(tree, (0..25).map(|n| key(space, 25 * batch + n)), true));
    tree.empty_journals().unwrap();
}

fn drop_span(tree: &Tree, span: &Span) {
    write(tree, &[Tree::drop_row(span).unwrap()], false);
    assert!(tree.finish_drops().unwrap());
}

/// The size of the files, in rows.
fn stored(dir: &TempDir) -> u64 {
    files(dir.path()).iter().map(|path| path.metadata().unwrap().len()).sum::<u64>() / ROW_BYTES
}

#[test]
fn interleaved_sorted_loads_are_written_once() {
    let dir = scratch();
    let tree = open(&dir);
    for batch in 0..240 {
        put(&tree, (0..20).map(|n| key(1, batch % 3 * 1600 + batch / 3 * 20 + n)), true);
        if batch % 40 == 39 {
            tree.sync().unwrap();
        }
    }
    assert!(tree.written_bytes() < 5600 * ROW_BYTES, "{}", tree.written_bytes() / ROW_BYTES);
    drop(tree);
    assert_eq!(read(&open(&dir), span(1, 0, 9999)).len(), 4800);
}

#[test]
fn small_loads_make_no_small_tables() {
    let dir = scratch();
    let tree = open(&dir);
    for space in 0..1000 {
        put(&tree, [key(space * 7919 % 1000, 0)], true);
        tree.sync().unwrap();
    }
    assert!((1..20).contains(&tree.shared.tables().iter().count()));
}

#[test]
fn random_writes_are_not_cut_into_small_tables() {
    let (dir, mut random) = (scratch(), Random::new(1));
    let tree = open(&dir);
    for _ in 0..16 {
        let rows = (0..120).map(|n| (key(1, random.next_u64()), Some(noise(n, 2000))));
        write(&tree, &Vec::from_iter(rows), false);
        tree.empty_journals().unwrap();
    }
    let tables = tree.shared.tables();
    let of_rows = tables.iter().filter(|table| table.first()[0] == SPACES).count();
    assert!((16..20).contains(&of_rows), "{of_rows} tables in {} layers", tables.layers.len());
}

#[test]
#[ignore = "long"]
fn steady_overwrites_are_written_under_three_times() {
    let (dir, mut random) = (scratch(), Random::new(1));
    let tree = open(&dir);
    load(&tree, 1, 3000);
    let before = tree.written_bytes();
    for _ in 0..480 {
        put(&tree, (0..25).map(|_| key(1, random.next_u64() % 3000)), false);
        assert!(stored(&dir) < 8500);
    }
    let times = (tree.written_bytes() - before) as f64 / (12_000 * ROW_BYTES) as f64;
    assert!(times < 2.4, "{times}");
}

#[test]
fn rows_skip_the_journal_if_half_a_memtable_arrives_between_syncs() {
    for (batches, times) in [(1, 2), (6, 1)] {
        let dir = scratch();
        let tree = open(&dir);
        for batch in 1..=12 {
            put(&tree, (0..25).map(|n| key(1, 12 * n + batch)), false);
            if batch % batches == 0 {
                tree.sync().unwrap();
            }
        }
        let written = tree.written_bytes();
        drop(tree);
        let tree = open(&dir);
        assert_eq!(read(&tree, span(1, 0, 999)).len(), 300);
        tree.empty_journals().unwrap();
        assert_eq!((written + tree.written_bytes()) / (290 * ROW_BYTES), times);
    }
}

/// The files that `work` has checked, and the rows that it has written.
fn cost_of(tree: &Tree, work: impl FnOnce()) -> (usize, u64) {
    let before = tree.written_bytes();
    lock(&tree.shared.watched).stamps.clear();
    work();
    (lock(&tree.shared.watched).stamps.len(), (tree.written_bytes() - before) / ROW_BYTES)
}

#[test]
fn compaction_purge_and_drop_cost_the_same_beside_ten_times_the_tables() {
    let [few, many] = [6, 60].map(|others| {
        let dir = scratch();
        let tree = open(&dir);
        put(&tree, (0..others * 35).map(|n| key(2 + n / 35, n)), true);
        let add_layer = |keys: std::ops::Range<u64>, value: Option<Vec<u8>>| {
            tree.empty_journals().unwrap();
            write(&tree, &Vec::from_iter(keys.map(|n| (key(1, n), value.clone()))), false);
            tree.empty_journals().unwrap();
        };
        (0..9).for_each(|_| add_layer(0..300, Some(vec![7; 50])));
        assert!(tree.shared.tables().count() > others + 9);
        let compaction = cost_of(&tree, || settle(&tree));
        add_layer(0..200, None);
        assert_eq!(read(&tree, span(1, 0, 300)).len(), 100);
        let purge = cost_of(&tree, || tree.shared.purge(now() + REST).unwrap());
        [compaction, purge, cost_of(&tree, || drop_span(&tree, &span(1, 210, 290)))]
    });
    assert_eq!(few, many);
    assert!(few.iter().all(|(files, _)| *files > 0), "{few:?}");
}

#[test]
fn purge_checks_the_files_by_which_it_judges_rows() {
    let dir = scratch();
    let tree = open(&dir);
    for (keys, value) in [(0..300, Some(vec![7; 50])), (299..300, Some(vec![8])), (0..200, None)] {
        write(&tree, &Vec::from_iter(keys.map(|n| (key(1, n), value.clone()))), false);
        tree.empty_journals().unwrap();
    }
    tree.shared.mend().unwrap();
    let [own, other] = [1, 2].map(|depth| tree.shared.tables().layers[depth].tables[1].path().to_owned());
    std::fs::remove_file(&own).and_then(|()| std::fs::copy(other, &own)).unwrap();
    assert_eq!(read(&tree, span(1, 0, 250)).len(), 50);
    tree.shared.purge(now() + REST).unwrap();
    assert_eq!((tree.damage_count(), read(&tree, span(1, 0, 300)).len()), (1, 100));
}

#[test]
fn compaction_reads_no_table_that_was_replaced_by_another() {
    let dir = scratch();
    let tree = open(&dir);
    for layer in 0..10 {
        write(&tree, &[layer, 99].map(|n| (key(1, n), Some(vec![7]))), false);
        tree.empty_journals().unwrap();
    }
    tree.shared.mend().unwrap();
    let [own, other] = [3, 4].map(|depth| tree.shared.tables().layers[depth].tables[1].path().to_owned());
    std::fs::remove_file(&own).and_then(|()| std::fs::copy(other, &own)).unwrap();
    settle(&tree);
    assert_eq!((tree.shared.tables().layers.len(), tree.damage_count()), (1, 1));
    assert_eq!(read(&tree, span(1, 0, 100)).len(), 11);
}

#[test]
fn reads_compact_the_layers_that_they_have_paid_for() {
    let dir = scratch();
    let layers_after = |tree: &Tree, reads: u64, read: &dyn Fn(u64)| {
        (0..reads).for_each(|n| read(200 + n % 100));
        tree.shared.plan_for_reads();
        settle(tree);
        tree.shared.tables().layers.len()
    };
    let add_layers = |tree: &Tree, count| {
        for n in 0..count {
            put(tree, [key(1, n), key(1, 499 - n)], false);
            tree.empty_journals().unwrap();
        }
    };
    let tree = open(&dir);
    put(&tree, (0..500).map(|n| key(1, n)), true);
    add_layers(&tree, 8);
    let scan = |n| assert_eq!(read(&tree, span(1, n, n + 2)).len(), 2);
    assert_eq!([5, 30, 100, 700].map(|reads| layers_after(&tree, reads, &scan)), [9, 2, 2, 1]);

    add_layers(&tree, 6);
    let get = |tree: &Tree| layers_after(tree, 800, &|n| assert!(tree.get(&key(1, n)).unwrap().is_some()));
    assert_eq!(get(&tree), 7, "filters in memory cost nothing");
    drop(tree);
    assert_eq!(get(&open(&dir)), 2, "a restart loses them");
}

#[test]
fn descending_reads_purge_the_rows_that_they_pass() {
    let dir = scratch();
    let tree = open(&dir);
    let fill = |keys: std::ops::Range<u64>, value: Option<Vec<u8>>| {
        write(&tree, &Vec::from_iter(keys.map(|n| (key(1, n), value.clone()))), false);
        tree.empty_journals().unwrap();
    };
    let from_top = || tree.shared.cursor(span(1, 0, 9999), true);
    fill(0..900, Some(vec![7]));
    fill(500..900, None);
    assert_eq!(from_top().next().unwrap().unwrap().0, key(1, 499));
    fill(100..500, None);
    tree.shared.purge(now() + REST).unwrap();
    assert_eq!((from_top().passed_to_first().dead, from_top().count()), (0, 100));
}

#[test]
fn dropping_a_span_writes_only_its_edges_and_returns_its_space() {
    for rows in [500, 3000] {
        let dir = scratch();
        let tree = open(&dir);
        load(&tree, 1, rows);
        let before = tree.written_bytes();
        drop_span(&tree, &span(1, 10, rows - 10));
        assert!(tree.written_bytes() - before < 22 * ROW_BYTES && stored(&dir) < 40, "{}", stored(&dir));
        assert!(
            read(&tree, span(1, 0, rows)).into_keys().eq((0..10).chain(rows - 10..rows).map(|n| key(1, n)))
        );
        assert!(read(&tree, vec![0, 1]..vec![1]).is_empty(), "the drop row is gone");
    }
    assert_eq!(Tree::drop_row(&(key(1, 0)..key(2, 0))), None, "later spaces may fall into it");
}

#[test]
fn drop_that_cannot_be_flushed_holds_up_no_earlier_one() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 50);
    write(&tree, &[Tree::drop_row(&span(1, 0, 20)).unwrap()], false);
    // Nothing compacts, so the layers reach their limit.
    while tree.empty_journals().is_ok() {
        write(&tree, &[(RECORD.to_vec(), Some(vec![1]))], false);
    }
    write(&tree, &[Tree::drop_row(&span(1, 20, 50)).unwrap()], false);
    assert!(tree.finish_drops().is_err());
    assert!(read(&tree, span(1, 0, 50)).into_keys().eq((20..50).map(|n| key(1, n))));
}

#[test]
fn view_expires_soon_below_the_reserve_and_the_next_one_later() {
    let dir = scratch();
    let tree =
        Tree::without_threads(&Options { reserve_bytes: Some(1 << 60), ..options(dir.path()) }).unwrap();
    for (space, seconds) in [(1, 30), (2, 60), (3, 120)] {
        load(&tree, space, 100);
        let _view = tree.freeze(&span(space, 0, 100), Vec::new());
        let before = now();
        drop_span(&tree, &span(space, 0, 100));
        tree.shared.expire_views(before + Duration::from_secs(seconds - 1));
        assert!(stored(&dir) > 90);
        tree.shared.expire_views(now() + Duration::from_secs(seconds));
        assert!(stored(&dir) < 20);
    }
}

#[test]
fn reclaiming_begins_under_deletions() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 100);
    load(&tree, 2, 800);
    write(&tree, &Vec::from_iter((0..800).map(|n| (key(2, n), None))), false);
    tree.empty_journals().unwrap();
    let next = tree.shared.table(by_promise(&tree.shared.tables(), 16).pop().unwrap()).unwrap();
    assert!(*next.last() >= *key(2, 0) && next.deletion_count() == 0);
}

#[test]
fn public_tree_has_no_drop_rows() {
    let dir = scratch();
    let tree =
        Tree::without_threads(&Options { reserve_bytes: Some(0), ..Options::new(dir.path()) }).unwrap();
    let rows = [Tree::drop_row(&span(1, 0, 9)).unwrap(), (key(1, 1), Some(vec![1]))];
    write(&tree, &rows, false);
    assert!(!tree.finish_drops().unwrap());
    assert!(rows.iter().all(|(key, value)| tree.get(key).unwrap() == *value));
}

#[test]
fn view_keeps_only_its_own_files_and_expires_with_an_error() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 2000);
    let view = tree.freeze(&span(1, 0, 400), Vec::new());
    drop_span(&tree, &span(1, 0, 2000));
    tree.shared.expire_views(now() + Duration::from_secs(7200));
    assert!((400..700).contains(&stored(&dir)));
    let mut rows = view.range(span(1, 0, 400));
    assert!(rows.by_ref().take(100).map(|row| row.unwrap().0).eq((0..100).map(|n| key(1, n))));
    tree.shared.expire_all_views();
    assert!(stored(&dir) < 20);
    let error = rows.find_map(Result::err).unwrap();
    assert_eq!(error.source().unwrap().downcast_ref(), Some(&DiskFault::Full));
    assert!(rows.next().is_none() && tree.examine_suspects().is_ok() && tree.damage_count() == 0);
}

#[test]
fn tables_that_a_reclaim_has_shrunk_are_joined() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 4000);
    let (loaded, written) = (tree.shared.tables().count(), tree.written_bytes());
    tree.join_small_tables(u64::MAX, false).unwrap();
    assert!(tree.written_bytes() - written < 100 * ROW_BYTES, "the load stays as it is");

    write(&tree, &Vec::from_iter((0..4000).filter(|n| n % 10 > 0).map(|n| (key(1, n), None))), false);
    assert_eq!(tree.reclaim(u64::MAX).unwrap(), Some(true));
    let shrunk = tree.shared.tables().count();
    tree.join_small_tables(0, true).unwrap();
    assert_eq!(tree.shared.tables().count(), shrunk, "there is no room");
    tree.join_small_tables(u64::MAX, true).unwrap();
    let joined = tree.shared.tables().count();
    assert!(joined + 5 < shrunk, "{loaded}, {shrunk} and {joined} tables");
    drop(tree);
    let rows = (0..4000).step_by(10).map(|n| (key(1, n), noise(n % 25, 2000)));
    assert!(read(&open(&dir), span(1, 0, 4000)).into_iter().eq(rows));
}

#[test]
fn space_is_reclaimed_beside_an_open_iterator() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 1000);
    load(&tree, 2, 100);
    let reader = tree.range(span(2, 0, 100));
    write(&tree, &Vec::from_iter((0..1000).map(|n| (key(1, n), None))), false);
    assert_eq!(tree.reclaim(u64::MAX).unwrap(), Some(true));
    assert!(stored(&dir) < 150);
    assert_eq!(reader.map(Result::unwrap).count(), 100);
}

#[test]
#[ignore = "long"]
fn pop_passes_a_bounded_number_of_rows_after_any_history() {
    // The jobs die in memory, or long after they have reached tables.
    for backlog in [1, 100] {
        let (dir, queue) = (scratch(), span(1, 0, u64::MAX));
        let tree = open(&dir);
        let passed = || tree.shared.range(queue.clone()).passed_to_first().dead;
        let pop = |count| {
            let jobs =
                Vec::from_iter(tree.range(queue.clone()).take(count).map(|row| (row.unwrap().0, None)));
            write(&tree, &jobs, false);
            jobs[0].0.clone()
        };
        for round in 0..backlog + 150 {
            write(
                &tree,
                &Vec::from_iter((0..100).map(|n| (key(1, 100 * round + n), Some(vec![7; 20])))),
                false,
            );
            if round >= backlog {
                assert_eq!(pop(100), key(1, 100 * (round - backlog)));
                tree.shared.purge(now()).unwrap();
                assert!(round % 10 > 0 || passed() < 5000, "{} in round {round}", passed());
            }
            settle(&tree);
        }
        pop(usize::MAX);
        tree.shared.purge(now() + REST).unwrap();
        assert_eq!(passed(), 0, "after a rest");
    }
}

#[test]
fn indexes_and_memtables_give_the_size_and_middle_of_a_span() {
    let dir = scratch();
    let tree = open(&dir);
    load(&tree, 1, 1500);
    put(&tree, (1500..1600).map(|n| key(1, n)), false);
    let tree = tree.freeze(&(key(1, 0)..key(3, 0)), Vec::new());
    for (from, end) in [(0, 1600), (310, 350), (1400, 1600), (1520, 1580)] {
        let (keys, middle) = (span(1, from, end), u64::midpoint(from, end));
        assert!((tree.span_bytes(&keys).unwrap() / ROW_BYTES).abs_diff(end - from) <= 4 + (end - from) / 50);
        assert!(span(1, middle - 12, middle + 12).contains(&tree.span_middle(&keys).unwrap().unwrap()));
    }
    assert_eq!(
        (tree.span_bytes(&span(2, 0, 9)).unwrap(), tree.span_middle(&span(2, 0, 9)).unwrap()),
        (0, None)
    );
}

#[test]
fn kill_while_a_torn_journal_is_replaced_is_no_damage() {
    let dir = scratch();
    let tree = open(&dir);
    write(&tree, &[(key(1, 1), Some(vec![1]))], false);
    tree.empty_journals().unwrap();
    let (torn, _) = lock(&tree.shared.journal).written().unwrap();
    std::fs::write(&torn, [journal::START, 7]).unwrap();
    // This ends the replacement before it has deleted anything.
    let obstacle = journal::path(&dir.path().join(DATABASE), 0);
    std::fs::create_dir(&obstacle).unwrap();
    lock(&tree.shared.journal).replace().unwrap_err();
    std::fs::remove_dir(obstacle).unwrap();
    drop(tree);
    assert!(torn.exists());
    let tree = open(&dir);
    assert_eq!((tree.damage_count(), read(&tree, span(1, 0, 9)).len()), (0, 1));
}
