//! What deleting a span costs, and what the feature level and a recovery mean for spans and whole ranges.

use std::ops::Range;
use std::sync::atomic::Ordering;

use logdrive::api::{DiskMachine, KeyRange};
use logdrive_rows::layout::{EXTENTS, SPACES, claimed_by};
use logdrive_rows::wire::spans::{Bounds, CUT, SpanWrite};
use logdrive_rows::{Commit, ErrorKind, Machine, MemoryStore, RequestId, Rows, RowsMut, Store, wire};
use logdrive_shard::GroupId;
use logdrive_store::RowStore;

use super::node::{Node, Reply};
use super::ranges::{key, rows, with_rows};
use crate::files::options;

fn delete(node: &mut Node<impl Store, impl Machine>, numbers: Range<usize>, id: Option<RequestId>) -> Reply {
    let bounds = Bounds { from: &key(numbers.start), end: Some(&key(numbers.end)) };
    wire::decode_reply(node.propose(1, SpanWrite { bounds, version: 0, id, command: None }.encode()).0)
}

/// In both lanes of the first range.
fn extents(node: &Node<impl Store>) -> usize {
    let (_, row) =
        node.machine.store().range(vec![EXTENTS]..vec![EXTENTS + 1]).unwrap().next().unwrap().unwrap();
    claimed_by(&row).unwrap().len()
}

fn set_level(node: &Node<impl Store, impl Machine>, level: u16) {
    node.machine.settings().declaration.unwrap().gate.level().store(level, Ordering::Release);
}

#[test]
fn delete_costs_the_same_for_any_number_of_rows() {
    for count in [2_000, 8_000] {
        let (mut node, store) = with_rows(count);
        *store.watch() = Default::default();
        delete(&mut node, 1..count - 1, None).unwrap();
        let watch = std::mem::take(&mut *store.watch());
        assert_eq!((watch.read, watch.written, node.bytes(1)), (1_025, 0, 2 * 128));
    }
}

#[test]
fn count_after_a_delete_stays_due_through_a_restart() {
    let (mut node, store) = with_rows(6_000);
    // So many dead rows leave the delete without an estimate.
    let (first, _) = store.range(vec![SPACES]..vec![SPACES + 1]).unwrap().next().unwrap().unwrap();
    store.dead.write(Commit { rows: &[(first, Some(vec![0; 5_000_000]))], ..Commit::default() }).unwrap();
    delete(&mut node, 1_000..3_000, None).unwrap();
    let mut restarted = Node::new(store);
    assert_eq!(restarted.bytes(1), 6_000 * 128);
    restarted.tidy(1);
    assert_eq!(restarted.bytes(1), 4_000 * 128);
}

#[test]
fn dropped_span_keeps_its_ids_and_new_rows_through_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Node::new(RowStore::from(options(dir.path())));
    let id = Some(RequestId::from_parts(node.time, 1));
    node.propose(1, wire::encode_load(&rows(0..3_000)));
    node.write(1, &key(7), id, b"=once").unwrap();
    delete(&mut node, 1..2_999, None).unwrap();
    node.propose(1, wire::encode_load(&rows(9..10)));
    node.tidy(1);
    node.machine.sync().unwrap();
    drop(node);
    let mut node = Node::new(RowStore::from(options(dir.path())));
    node.write(1, &key(7), id, b"=once").unwrap();
    assert_eq!(node.scan(b"", None, 100), [rows(0..1), rows(9..10), rows(2_999..3_000)].concat());
}

#[test]
fn store_below_its_floor_deletes_spans_whatever_their_extents_take() {
    let (dir, long) = (tempfile::tempdir().unwrap(), |n| vec![n; 4_000]);
    let mut node = Node::new(RowStore::from(options(dir.path())));
    (0..24).for_each(|n| _ = node.write(1, &long(n), None, b"=row").unwrap());
    node.machine.sync().unwrap();
    drop(node);
    let mut full = options(dir.path());
    (full.reserve_bytes, full.shared_bytes) = (None, 1 << 60);
    let mut node = Node::new(RowStore::from(full));
    node.machine.set_tombstones_max(0);
    for n in (0..24).step_by(2) {
        let bounds = Bounds { from: &long(n), end: Some(&long(n + 1)) };
        node.propose(1, SpanWrite { bounds, version: 0, id: None, command: None }.encode());
        node.tidy(1);
    }
    assert!(node.machine.headroom_bytes() == 0 && extents(&node) > 24);
    assert!(node.scan(b"", None, 100).into_iter().map(|row| row.0).eq((1..24).step_by(2).map(long)));
}

#[test]
fn many_deletes_leave_few_extents() {
    let (mut node, _) = with_rows(200);
    node.machine.set_tombstones_max(0);
    (0..200).step_by(2).for_each(|at| _ = delete(&mut node, at..at + 1, None).unwrap());
    node.tidy(1);
    assert_eq!((extents(&node), node.stored_rows()), (64 + 1, 100));
    assert_eq!(node.scan(b"", None, 1_000), Vec::from_iter(rows(1..200).into_iter().step_by(2)));
}

#[test]
fn late_copy_of_a_cut_entry_does_not_run_after_a_merge() {
    let (mut node, _) = with_rows(10);
    let id = Some(RequestId::from_parts(node.time, 1));
    node.split(1, 2, &key(5)).unwrap();
    assert_eq!(delete(&mut node, 0..9, id).unwrap_err().to_string(), CUT);
    node.merge(1, 2);
    assert_eq!(delete(&mut node, 0..9, id).unwrap_err().to_string(), CUT);
    assert_eq!(node.scan(b"", None, 100), rows(0..10));
}

#[test]
fn verdict_on_a_long_bound_is_the_same_at_any_level() {
    let mut node = Node::new(MemoryStore::default());
    for level in [7, 8] {
        set_level(&node, level);
        let verdicts = [240, 241, 256, 4097]
            .map(|len| node.ask(1, |machine, range| machine.accepts_split(range, &vec![b'k'; len])));
        assert_eq!(verdicts, [true, true, true, false]);
    }
}

#[test]
fn nothing_new_is_stored_below_level_8() {
    let (mut node, mut layer) = (Node::new(MemoryStore::default()), Node::of(MemoryStore::default(), Layer));
    set_level(&node, 7);
    set_level(&layer, 7);
    node.machine.set_tombstones_max(0);
    [b"a/1", b"a/2"].into_iter().for_each(|key| _ = node.write(1, key, None, b"reset").unwrap());
    assert_eq!((extents(&node), node.stored_rows()), (2, 1));
    assert_eq!(delete(&mut node, 0..1, None).unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(layer.write(1, b"", None, b"").unwrap_err().kind(), ErrorKind::Unavailable);
}

/// It answers with its doubt.
pub(super) struct Layer;

impl Machine for Layer {
    const WHOLE_RANGE: bool = true;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        self.query(key, command, rows)
    }

    fn query(&self, _: &[u8], _: &[u8], rows: &Rows<'_>) -> Reply {
        Ok(rows.doubt(3)?.into_iter().flat_map(u64::to_le_bytes).collect())
    }
}

#[test]
fn emptied_range_is_in_doubt_and_each_recovery_has_its_own_id() {
    let mut node = Node::of(MemoryStore::default(), Layer);
    node.split(1, 2, b"m").unwrap();
    node.destroy(2);
    node.split(1, 3, &KeyRange::reclaim_argument(b"m", GroupId(2), None).unwrap()).unwrap();
    assert_eq!([node.get(1, b"a").unwrap().len(), node.get(3, b"m").unwrap().len()], [0, 8]);
    let state = node.snapshot(3).unwrap();
    let [first, second] = [1, 2].map(|delay| {
        node.install(3, &state).unwrap();
        node.ranges.clear();
        node.time += delay;
        node.write(3, b"m", None, b"").unwrap()
    });
    assert_ne!(first, second);
}
