//! Rows read and bytes written by one node, and how well it knows its sizes.

use std::ops::Range;

use logdrive::api::DiskMachine;
use logdrive_rows::layout::SPACES;
use logdrive_rows::{Commit, Store, wire};
use logdrive_shard::GroupId;
use logdrive_store::{Options, RowStore};

use super::node::{Node, Row, Watched};
use super::ranges::{key, rows, with_rows};

fn write_all(node: &mut Node<impl Store>, numbers: Range<usize>, command: &[u8]) {
    let entries =
        Vec::from_iter(numbers.map(|n| node.stamp(wire::encode_command(&key(n), 0, None, command))));
    node.apply(1, &entries).unwrap();
    node.tidy(1);
}

fn split_key(node: &mut Node<impl Store>) -> Option<Vec<u8>> {
    node.ask(1, |machine, range| machine.split_key(range)).unwrap()
}

#[test]
fn loads_splits_and_merges_count_no_rows() {
    let (mut node, store) = with_rows(0);
    for first in (0..8_000).step_by(1_000) {
        node.propose(1, wire::encode_load(&rows(first..first + 1_000)));
        node.tidy(1);
    }
    assert_eq!((split_key(&mut node), { store.watch().read }), (Some(key(4_000)), 0));
    node.split(1, 2, &key(5_000)).unwrap();
    (1..=2).for_each(|group| node.tidy(group));
    assert_eq!([1, 2].map(|group| node.bytes(group)), [5_000 * 128, 3_000 * 128]);
    assert!(std::mem::take(&mut store.watch().read) < 70);
    let state = node.state_in_place(2).unwrap();
    node.absorb(1, 2, &state);
    node.tidy(1);
    assert_eq!((node.bytes(1), { store.watch().read }), (8_000 * 128, 0));
}

#[test]
fn size_does_not_drift_with_overwrites_and_deletes() {
    let (mut node, store) = with_rows(4_000);
    for _ in 0..20 {
        write_all(&mut node, 4_000..4_005, &[b'='; 107]);
        write_all(&mut node, 4_000..4_005, b"-");
    }
    assert_eq!(node.bytes(1), 4_000 * 128);
    write_all(&mut node, 0..5, &[b'='; 20_000]);
    let mut restarted = Node::new(store);
    write_all(&mut restarted, 0..5, &[b'='; 107]);
    assert_eq!(restarted.bytes(1), 4_000 * 128);
}

#[test]
fn errors_of_the_sample_do_not_add_up_even_across_restarts() {
    let (mut node, store) = with_rows(2_200);
    // A load counts these in full, and the sample misses their deletion.
    let missed = (3_000..).filter(|n| !xxhash_rust::xxh3::xxh3_64(&key(*n)).is_multiple_of(16));
    let missed = Vec::from_iter(missed.take(10));
    let loaded = Vec::from_iter(missed.iter().map(|n| (key(*n), vec![7; 3_000])));
    node.propose(1, wire::encode_load(&loaded));
    missed.iter().for_each(|n| write_all(&mut node, *n..n + 1, b"-"));
    assert!(node.bytes(1) > 2_200 * 128);
    for _ in 0..10 {
        node = Node::new(store.clone());
        (0..100).for_each(|_| write_all(&mut node, missed[0]..missed[0] + 1, &[b'='; 3_051]));
    }
    assert_eq!(node.bytes(1), 2_200 * 128 + 3_072);
}

#[test]
fn writes_stop_reading_once_the_large_values_are_gone() {
    let (mut node, store) = with_rows(4_000);
    write_all(&mut node, 0..1, &[b'='; 20_000]);
    write_all(&mut node, 0..1, &[b'='; 107]);
    let mut restarted = Node::new(store.clone());
    restarted.snapshot(1).unwrap();
    restarted.tidy(1);
    store.watch().read = 0;
    write_all(&mut restarted, 0..400, &[b'='; 107]);
    assert!(store.watch().read < 100);
}

#[test]
fn estimated_middle_moves_only_in_large_steps() {
    let (mut node, _) = with_rows(0);
    for (numbers, middle) in [(0..4_000, 2_000), (4_000..4_400, 2_000), (4_400..6_000, 3_000)] {
        node.propose(1, wire::encode_load(&rows(numbers)));
        assert_eq!(split_key(&mut node), Some(key(middle)));
    }
}

#[test]
fn sizes_recover_from_an_estimate_of_dead_rows() {
    for (dead_bytes, is_trusted) in [(500_000, true), (5_000_000, false)] {
        let (mut node, store) = with_rows(4_000);
        let (first, _) = store.range(vec![SPACES]..vec![SPACES + 1]).unwrap().next().unwrap().unwrap();
        let dead = ([&first[..10], b"z"].concat(), Some(vec![0; dead_bytes]));
        store.dead.write(Commit { rows: &[dead], ..Commit::default() }).unwrap();
        node.split(1, 2, b"y").unwrap();
        (1..=2).for_each(|group| node.tidy(group));
        assert_eq!((node.bytes(1) < 4_000 * 128, node.bytes(2)), (is_trusted, 0));
        let streams = [(); 2].map(|()| node.ask(1, |machine, range| machine.snapshot(range)).unwrap());
        for stream in streams {
            stream.for_each(drop);
            node.tidy(1);
            assert_eq!(node.bytes(1), 4_000 * 128);
        }
    }
}

#[test]
fn count_finds_the_bound_behind_a_large_partition() {
    let mut node = Node::new(Watched::default());
    let row = |(key, value): Row| ([b"a/", &key[..]].concat(), value);
    node.propose(1, wire::encode_load(&Vec::from_iter(rows(0..4_000).into_iter().map(row))));
    node.write(1, b"b/1", None, b"=").unwrap();
    assert_eq!(split_key(&mut node), None);
    node.tidy(1);
    assert_eq!(split_key(&mut node).unwrap(), b"b/");
}

fn on_disk(dir: &tempfile::TempDir) -> (Node<RowStore>, RowStore) {
    let mut options = Options::new(dir.path().join("store"));
    options.memory_bytes = 32 << 20;
    let store = RowStore::from(options);
    (Node::new(store.clone()), store)
}

/// Each takes 1,000 bytes that do not compress.
fn noise(numbers: Range<usize>) -> Vec<Row> {
    let row = |n| {
        let mut random = logdrive_shard::Random::new(n as u64);
        (key(n), [(); 124].map(|()| random.next_u64().to_le_bytes()).concat())
    };
    numbers.map(row).collect()
}

fn load_noise(node: &mut Node<RowStore>, count: usize) {
    noise(0..count).chunks(500).for_each(|rows| _ = node.propose(1, wire::encode_load(rows)));
    node.machine.sync().unwrap();
}

#[test]
#[ignore = "long"]
fn loads_and_snapshots_are_written_once() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [(mut sender, first), (mut receiver, second)] = dirs.each_ref().map(on_disk);
    load_noise(&mut sender, 16_000);
    assert!((key(7_000)..key(9_000)).contains(&split_key(&mut sender).unwrap()));
    let state = sender.snapshot(1).unwrap();
    receiver.install(1, &state).unwrap();
    second.sync().unwrap();
    let written = [first, second].map(|store| store.written_bytes());
    assert!(written.iter().all(|bytes| *bytes < 16_000 * 1_300), "{written:?}");
    drop(receiver);
    assert!(on_disk(&dirs[1]).0.snapshot(1).unwrap() == state);
}

#[test]
#[ignore = "long"]
fn range_that_leaves_is_dropped_and_can_return() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, store) = on_disk(&dir);
    load_noise(&mut node, 6_000);
    node.split(1, 2, &key(1_000)).unwrap();
    node.split(2, 3, &key(3_000)).unwrap();
    // This node has no replica of the child.
    node.call(3, |machine, range| machine.split(range, GroupId(4), &key(4_000))).unwrap();
    node.call(3, |machine, range| machine.tidy(range)).unwrap();
    assert!(!node.ask(3, |machine, range| machine.needs_tidying(range)), "one step frees any number of rows");
    let state = node.snapshot(2).unwrap();
    node.install(2, &state).unwrap();
    store.sync().unwrap();
    drop((node, store));
    let (mut node, store) = on_disk(&dir);
    store.sync().unwrap();
    store.reclaim(u64::MAX).unwrap();
    assert_eq!(node.stored_rows(), 4_000);
    assert!(node.scan(b"", Some(&key(4_000)), 1_000) == noise(0..4_000));
}

#[test]
fn summaries_and_records_are_written_once_per_batch() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, store) = on_disk(&dir);
    for n in 0..500 {
        node.records.push((b"head".to_vec(), Some(vec![n as u8; 48])));
        node.write(1, &key(n), None, b"=").unwrap();
    }
    store.sync().unwrap();
    assert!(store.written_bytes() < 500 * 48, "{}", store.written_bytes());
}

#[test]
fn frozen_range_keeps_its_rows_and_bounds_beside_later_commits() {
    let dir = tempfile::tempdir().unwrap();
    let (mut node, store) = on_disk(&dir);
    node.propose(1, wire::encode_load(&rows(0..200)));
    store.sync().unwrap();
    node.propose(1, wire::encode_load(&rows(200..400)));
    let frozen = node.ask(1, |machine, range| machine.view(range)).unwrap();
    let reader = Node::new(store.clone()).machine;
    let check = || {
        let (mut page, mut row) = (Vec::new(), Vec::new());
        reader.query_view(0, &*frozen, &wire::encode_scan(b"", None, 1_000, u32::MAX), &mut page).unwrap();
        reader.query_view(0, &*frozen, &wire::encode_query(&key(399), 0, b""), &mut row).unwrap();
        assert_eq!(wire::decode_page(&page).unwrap().rows, rows(0..400));
        assert_eq!(wire::decode_reply(row).unwrap(), rows(399..400)[0].1);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (0..5).for_each(|_| check()));
        write_all(&mut node, 0..500, b"=later");
        node.split(1, 2, &key(100)).unwrap();
        node.destroy(2);
    });
    check();
    frozen.revoke();
    let refused = reader.query_view(0, &*frozen, &wire::encode_get(&key(1)), &mut Vec::new());
    assert!(refused.unwrap_err().to_string().contains("for too long"));
}
