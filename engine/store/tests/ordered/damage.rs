//! Damaged tables under ranges that share a space, and the files of the other kind of store.

use std::path::Path;

use logdrive::api::{DiskMachine, DiskResult};
use logdrive_rows::layout::SPACES;
use logdrive_rows::{Store, wire};
use logdrive_shard::GroupId;
use logdrive_store::{KvStore, RowStore};

use super::node::{Node, Row};
use crate::damage::{damage_value, files, is_damage, noise, overwrite, wait_for_table_with};
use crate::files::options;

fn open(dir: &Path) -> Node<RowStore> {
    let mut options = options(dir);
    options.scrub_bytes_per_s = 1 << 40;
    Node::new(options.into())
}

fn row(group: u8, n: u8) -> Row {
    (vec![group, 100 + n], noise(u64::from(group) << 8 | u64::from(n), 300))
}

fn all_rows() -> Vec<Row> {
    (1..=4).flat_map(|group| (0..100).map(move |n| row(group, n))).collect()
}

/// Ranges 1 to 4 in tables, with one value damaged. Returns their snapshots from before.
fn damaged(dir: &Path, value: &[u8]) -> (Node<RowStore>, [Vec<u8>; 5]) {
    let mut node = open(dir);
    // Older values must not show through the hole.
    let older = Vec::from_iter(all_rows().into_iter().map(|(key, _)| (key, b"older")));
    node.propose(1, wire::encode_load(&older));
    let flush = |node: &mut Node<RowStore>| {
        for n in 0..6 {
            node.write(1, b"", None, &[&b"="[..], &[n; 200_000]].concat()).unwrap();
            node.machine.sync().unwrap();
        }
        node.write(1, b"", None, b"-").unwrap();
    };
    flush(&mut node);
    // One commit: a table that began amid range 2 would have range 1's first key in the same block.
    let command = |(key, value): &Row| wire::encode_command(key, 0, None, &[b"=", &value[..]].concat());
    let entries = Vec::from_iter(all_rows().iter().map(|row| node.stamp(command(row))));
    node.apply(1, &entries).unwrap();
    (2..=4).for_each(|child| node.split(child - 1, child, &[child as u8]).unwrap());
    flush(&mut node);
    node.machine.sync().unwrap();
    let states = [1, 1, 2, 3, 4].map(|group| node.snapshot(group).unwrap());
    let tables = wait_for_table_with(&dir.join("store"), value);
    drop(node);
    damage_value(&tables, value);
    (open(dir), states)
}

fn replace(node: &mut Node<RowStore>, group: u64, state: &[u8]) {
    node.machine.discard_damage(GroupId(group), true).unwrap();
    node.install(group, state).unwrap();
}

#[track_caller]
fn assert_whole(node: &mut Node<RowStore>) {
    assert_eq!(node.machine.scrub().unwrap(), []);
    assert!(node.scan(&[0], None, 1_000) == all_rows());
    assert_eq!(node.stored_rows(), 400);
}

#[test]
fn damage_reaches_the_engine_and_costs_only_the_range_that_owns_it() {
    let (dir, (key, value)) = (tempfile::tempdir().unwrap(), row(2, 50));
    let (mut node, states) = damaged(dir.path(), &value);
    assert_eq!((node.machine.scrub().unwrap(), node.machine.store().damage_count()), (vec![GroupId(2)], 1));
    let swallowing = [node.stamp(wire::encode_command(&key, 0, None, b"swallow"))];
    assert!(is_damage(&*node.apply(2, &swallowing).unwrap_err()));
    assert!(is_damage(&*node.get(2, &key).unwrap_err()) && node.snapshot(2).is_err());
    assert_eq!(node.get(2, &row(2, 0).0).unwrap(), row(2, 0).1);
    node.split(2, 5, &row(2, 20).0).unwrap();
    assert_eq!(node.machine.scrub().unwrap(), [GroupId(5)]);
    node.machine.discard_damage(GroupId(5), false).unwrap();
    node.destroy(5);
    replace(&mut node, 2, &states[2]);
    assert_whole(&mut node);
}

/// One thread does both, so a repair that waited for the readers would never end.
#[test]
fn repair_waits_for_no_reader_and_hides_no_row_from_it() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, states) = damaged(dir.path(), &row(2, 50).1);
    assert_eq!(node.machine.scrub().unwrap(), [GroupId(2)]);
    let (store, keys) = (node.machine.store().clone(), vec![SPACES]..vec![SPACES + 1]);
    let (mut begun, view) = (store.range(keys.clone()).unwrap(), store.freeze(keys.clone()).unwrap());
    let (first_key, first_value) = begun.next().unwrap().unwrap();
    replace(&mut node, 2, &states[2]);
    node.machine.sync().unwrap();
    assert_whole(&mut node);

    let space = first_key.strip_suffix(&row(1, 0).0[..]).unwrap();
    let rows = Vec::from_iter(all_rows().into_iter().map(|(key, value)| ([space, &key].concat(), value)));
    let assert_all_or_error = |next: &mut dyn FnMut() -> DiskResult<Option<Row>>, rows: &[Row]| {
        for expected in rows.iter().map(Some).chain([None]) {
            let Ok(found) = next() else { return };
            assert_eq!(found.as_ref(), expected);
        }
    };
    assert_all_or_error(&mut || begun.next().transpose(), &rows[1..]);
    let mut cursor = view.cursor(keys, false);
    let mut next = || Ok(cursor.advance()?.then(|| (cursor.row().0.to_vec(), cursor.row().1.to_vec())));
    assert_all_or_error(&mut next, &rows);
    assert_eq!(view.get(&first_key).unwrap(), Some(first_value));
    for (key, value) in rows {
        assert!(view.get(&key).ok().is_none_or(|found| found == Some(value)), "{key:?}");
    }
    // The damage that they have met does not count against the repaired range.
    assert_whole(&mut node);
}

#[test]
fn merge_copies_a_damaged_range() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, states) = damaged(dir.path(), &row(2, 50).1);
    node.machine.scrub().unwrap();
    node.absorb(1, 2, &states[2]);
    node.machine.discard_damage(GroupId(2), false).unwrap();
    node.destroy(2);
    assert_whole(&mut node);
}

#[test]
fn range_that_shared_a_dropped_block_serves_and_hands_over_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, states) = damaged(dir.path(), &row(3, 0).1);
    assert_eq!(node.machine.scrub().unwrap(), [2, 3].map(GroupId));
    let [asking, splitting] = [(); 2].map(|()| node.machine.open(GroupId(3)).unwrap());
    replace(&mut node, 2, &states[2]);
    node.ranges.insert(3, asking);
    assert!(is_damage(&*node.get(3, &row(3, 0).0).unwrap_err()));
    node.ranges.insert(3, splitting);
    assert!(is_damage(&*node.split(3, 5, &[3, 0]).unwrap_err()));
    node.machine.sync().unwrap();
    drop(node);
    let mut node = open(dir.path());
    assert_eq!(node.machine.scrub().unwrap(), [GroupId(3)]);
    assert!(is_damage(&*node.get(3, &row(3, 0).0).unwrap_err()));
    replace(&mut node, 3, &states[3]);
    assert_whole(&mut node);
}

#[test]
fn reclaim_returns_the_space_of_a_destroyed_range() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = open(dir.path());
    for n in 0..40 {
        node.propose(1, wire::encode_load(&[([n], noise(n.into(), 50_000))]));
    }
    node.split(1, 2, &[2]).unwrap();
    node.tidy(1);
    node.machine.sync().unwrap();
    let store = node.machine.store().clone();
    assert!(store.written_bytes() > 2_000_000);
    node.destroy(2);
    assert!((0..3).any(|_| store.reclaim(u64::MAX).unwrap()));
    assert_eq!(node.scan(b"", Some(&[2]), 9).len(), 2);
}

#[test]
fn each_kind_of_store_refuses_the_directory_of_the_other() {
    let [of_keys, of_rows] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    KvStore::new(options(of_keys.path())).sync().unwrap();
    drop(damaged(of_rows.path(), &row(2, 50).1));
    let (rows, keys) = (open(of_keys.path()).machine, KvStore::new(options(of_rows.path())));
    for refusal in [rows.verify(true), rows.sync()] {
        assert!(refusal.unwrap_err().to_string().contains("holds the keys of a Redis node"));
    }
    for refusal in [keys.verify(true), keys.sync()] {
        assert!(refusal.unwrap_err().to_string().contains("holds ordered rows"));
    }
}

#[test]
fn damaged_journal_does_not_undo_the_split_of_a_parent_that_has_left() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = open(dir.path());
    node.write(1, b"x", None, b"=kept").unwrap();
    node.split(1, 2, b"m").unwrap();
    node.destroy(1);
    node.machine.sync().unwrap();
    drop(node);
    let mut journals = files(&dir.path().join("store/tree"));
    journals.retain(|path| path.extension().is_some_and(|it| it == "jnl"));
    overwrite(journals.iter().min().unwrap(), 0, &[0xAA; 16]);
    let mut node = open(dir.path());
    assert_eq!(node.get(2, b"x").unwrap(), b"kept");
    assert_eq!(node.machine.store().damage_count(), 1);
}
