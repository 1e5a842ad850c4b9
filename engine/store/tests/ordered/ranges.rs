//! What splits, merges, loads and writes cost, and what they refuse.

use logdrive::api::{DiskFault, DiskMachine, Holdings};
use logdrive_rows::wire::{self, Loaded};
use logdrive_rows::{ErrorKind, Machine, RequestId, Rows, RowsMut};
use logdrive_shard::GroupId;

use super::node::{Node, Reply, Row, Shop, Watched};

pub(super) fn key(n: usize) -> Vec<u8> {
    format!("{n:06}").into()
}

/// Each takes 128 bytes.
pub(super) fn rows(numbers: std::ops::Range<usize>) -> Vec<Row> {
    numbers.map(|n| (key(n), vec![n as u8; 106])).collect()
}

pub(super) fn with_rows(count: usize) -> (Node<Watched>, Watched) {
    let store = Watched::default();
    let mut node = Node::new(store.clone());
    node.propose(1, wire::encode_load(&rows(0..count)));
    node.tidy(1);
    *store.watch() = Default::default();
    (node, store)
}

#[test]
fn splits_and_merges_neither_write_nor_read_rows() {
    let (mut node, store) = with_rows(8_000);
    let middle = node.ask(1, |machine, range| machine.split_key(range)).unwrap().unwrap();
    assert!((key(3_800)..key(4_200)).contains(&middle));
    node.split(1, 2, &middle).unwrap();
    node.split(2, 3, &key(7_000)).unwrap();
    assert_eq!({ store.watch().read }, 0);
    (1..=3).for_each(|group| node.tidy(group));
    assert_eq!((node.bytes(1) + node.bytes(2), node.bytes(3)), (7_000 * 128, 1_000 * 128));
    node.merge(2, 3);
    node.merge(1, 2);
    assert_eq!({ store.watch().written }, 0);
    assert_eq!(node.scan(b"", None, 1_000), rows(0..8_000));
}

#[test]
fn range_that_is_absorbed_through_the_log_keeps_its_rows() {
    let (mut node, store) = with_rows(10);
    node.split(1, 2, &key(5)).unwrap();
    let state = node.snapshot(2).unwrap();
    node.absorb(1, 2, &state);
    node.write(1, &key(7), None, b"=later").unwrap();
    let mut restarted = Node::new(store);
    assert_eq!(restarted.snapshot(2).unwrap(), state);
    restarted.destroy(2);
    assert_eq!(restarted.stored_rows(), 10);
}

#[test]
fn range_that_is_absorbed_in_place_points_left() {
    let (mut node, store) = with_rows(10);
    node.split(1, 2, &key(5)).unwrap();
    let state = node.state_in_place(2).unwrap();
    node.absorb(1, 2, &state);
    node.write(1, &key(7), None, b"=later").unwrap();
    for mut node in [node, Node::new(store)] {
        let request = wire::encode_query(&key(7), 0, b"");
        assert_eq!(node.ask(2, |machine, range| machine.query_moved(range, &request)), Some(GroupId(1)));
        assert!(node.get(2, &key(7)).is_err());
        assert_eq!(
            node.ask(2, |machine, range| machine.holdings(range)),
            Holdings::Absorbed { has_snapshot: false }
        );
        assert!(node.split(2, 3, &key(8)).is_err());
    }
}

#[test]
fn restarted_absorbed_range_has_a_snapshot_that_only_points_left() {
    let [(mut node, store), (mut lagging, lagging_store)] = [10; 2].map(with_rows);
    [&mut node, &mut lagging].into_iter().for_each(|node| node.split(1, 2, &key(5)).unwrap());
    let (state, in_place) = (node.snapshot(2).unwrap(), node.state_in_place(2).unwrap());
    node.absorb(1, 2, &in_place);
    let pointer = Node::new(store).snapshot(2).unwrap();
    assert!(!lagging.ask(1, |machine, range| machine.accepts_merge(range, GroupId(2), &pointer)));
    lagging.install(2, &pointer).unwrap();
    assert_eq!(lagging.snapshot(2).unwrap(), pointer);
    let mut lagging = Node::new(lagging_store);
    assert_eq!(lagging.snapshot(2).unwrap(), pointer);
    lagging.absorb(1, 2, &state);
    lagging.destroy(2);
    assert_eq!((lagging.scan(b"", None, 3), lagging.stored_rows()), (rows(0..10), 10));
}

#[test]
fn long_bounds_are_invalid() {
    let (mut node, _) = with_rows(0);
    let (long, longest) = (b"a/".repeat(40_000), vec![b'a'; wire::KEY_BYTES_MAX]);
    for request in [
        wire::encode_scan(&long, None, 1, 1),
        wire::encode_scan(b"", Some(&long), 1, 1),
        wire::encode_query(&long, 0, b"time"),
    ] {
        assert_eq!(
            wire::decode_reply(node.query(1, &request).unwrap()).unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
    assert_eq!(
        node.write(1, b"a/", None, &[b"?", &long[..]].concat()).unwrap_err().kind(),
        ErrorKind::Invalid
    );
    node.write(1, &longest, None, b"=").unwrap();
    assert_eq!(node.scan(b"", None, 1), [(longest, Vec::new())]);
}

#[test]
fn machine_says_which_commands_are_costly() {
    let machine = Node::new(Watched::default()).machine;
    let is_costly = |command| machine.is_costly(&wire::encode_command(b"a/", 0, None, command));
    assert_eq!([&b"clear"[..], b"+"].map(is_costly), [true, false]);
}

/// Its short commands write or reply a lot, and it declares none as costly.
struct Inflating;

impl Machine for Inflating {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Reply {
        let bytes = vec![0; 256 << 10];
        if command == b"reply" { Ok(bytes) } else { rows.put(key, &bytes).map(|()| Vec::new()) }
    }

    fn query(&self, key: &[u8], _: &[u8], rows: &Rows<'_>) -> Reply {
        Ok(rows.get(key)?.unwrap_or_default())
    }
}

#[test]
fn batch_that_outgrows_its_memory_must_go_one_command_at_a_time() {
    for (command, keys, fits) in [("put", 300, false), ("reply", 1, false), ("put", 2, true)] {
        let mut node = Node::of(Watched::default(), Inflating);
        let payloads = (0..300).map(|n| wire::encode_command(&key(n % keys), 0, None, command.as_bytes()));
        let entries = Vec::from_iter(payloads.map(|payload| node.stamp(payload)));
        let error = node.apply(1, &entries).err();
        assert_eq!(error.is_none(), fits, "{command} on {keys} keys");
        if let Some(error) = error {
            assert!(error.to_string().contains("is_costly"), "{error}");
            assert!(node.get(1, &key(0)).unwrap().is_empty());
            entries.chunks(1).for_each(|entry| assert_eq!(node.apply(1, entry).unwrap().len(), 1));
        }
    }
}

#[test]
fn large_range_reads_little_to_write_and_keeps_its_size() {
    let (mut node, store) = with_rows(8_000);
    let mut write = |numbers: std::ops::Range<usize>, command: &[u8]| {
        let entries =
            Vec::from_iter(numbers.map(|n| node.stamp(wire::encode_command(&key(n), 0, None, command))));
        node.apply(1, &entries).unwrap();
        node.tidy(1);
        node.bytes(1)
    };
    assert_eq!(write(0..8_000, &[b'='; 107]), 8_000 * 128);
    assert!(store.watch().read < 800);
    assert!((10_500 * 128..11_500 * 128).contains(&write(8_000..11_000, &[b'='; 107])));
    assert_eq!(write(0..11_000, b"-"), 0);
}

#[test]
fn no_split_divides_a_partition() {
    let mut node = Node::new(Watched::default());
    let split_key = |node: &mut Node<_>| node.ask(1, |machine, range| machine.split_key(range)).unwrap();
    (0..50).for_each(|n| _ = node.write(1, format!("b/{n}").as_bytes(), None, b"=row"));
    assert_eq!(split_key(&mut node), None);
    node.write(1, b"a/1", None, b"=row").unwrap();
    assert_eq!(split_key(&mut node).unwrap(), b"b/");
    let accepted = ["b", "b/", "b/2", "b0"]
        .map(|key| node.ask(1, |machine, range| machine.accepts_split(range, key.as_bytes())));
    assert_eq!(accepted, [true, true, false, true]);
}

#[test]
fn load_stores_all_rows_or_none() {
    let mut node = Node::new(Watched::default());
    node.split(1, 2, &key(6)).unwrap();
    let mut load = |group, rows: &[Row]| {
        let (reply, has_effect) = node.propose(group, wire::encode_load(rows));
        (wire::decode_loaded(&reply).map_err(|error| error.kind()), has_effect)
    };
    let all = rows(0..10);
    assert_eq!(load(1, &all), (Ok(Loaded::Cut(6)), false));
    assert_eq!([load(1, &all[..4]), load(1, &all[..6]), load(2, &all[6..])], [(Ok(Loaded::All), true); 3]);
    assert_eq!(load(2, &all[6..]), (Ok(Loaded::All), false));
    let (new, other) = ((b"000006x".to_vec(), vec![]), (key(7), vec![]));
    assert_eq!(load(2, &[new.clone(), other.clone()]), (Err(ErrorKind::Rejected), false));
    assert_eq!(load(2, &[other, new]), (Err(ErrorKind::Invalid), false));
    assert_eq!(node.scan(b"", None, 4), all);
}

#[test]
fn truncated_requests_get_replies_and_snapshots_get_errors() {
    let (mut node, _) = with_rows(2);
    let id = Some(RequestId::from_parts(node.time, 1));
    for payload in [wire::encode_command(b"key", 0, id, b""), wire::encode_load(&rows(5..6))] {
        for end in (0..payload.len()).filter(|end| *end != 10) {
            let (reply, has_effect) = node.propose(1, payload[..end].to_vec());
            assert_eq!(
                (wire::decode_reply(reply).unwrap_err().kind(), has_effect),
                (ErrorKind::Invalid, false)
            );
        }
    }
    let request = wire::encode_scan(b"key", None, 1, 1);
    for end in 0..request.len() {
        assert_eq!(
            wire::decode_page(&node.query(1, &request[..end]).unwrap()).unwrap_err().kind(),
            ErrorKind::Invalid
        );
    }
    assert_eq!(node.write(1, &[7; 40_000], id, b"+").unwrap_err().kind(), ErrorKind::Invalid);
    node.write(1, b"key", id, b"+").unwrap();
    let state = node.snapshot(1).unwrap();
    for at in 0..state.len() {
        assert!(node.install(1, &state[..at]).is_err());
        let mut altered = state.clone();
        altered[at] ^= 0x80;
        // A value may be anything, but nothing may panic or stay behind.
        _ = node.install(1, &altered);
    }
    node.destroy(1);
    assert_eq!(node.stored_rows(), 0);
}

#[test]
fn later_version_is_refused_by_a_leader_and_stops_a_follower() {
    let (mut old, mut new) = (Node::new(Watched::default()), Node::of(Watched::default(), Shop::<1>));
    let payload = wire::encode_command(b"key", 1, None, b"+");
    let refused = [old.stamp(payload.clone())];
    for replies in [old.apply(1, &refused), new.apply(1, &refused)] {
        assert_eq!(
            wire::decode_reply(replies.unwrap().get(0).to_vec()).unwrap_err().kind(),
            ErrorKind::Unavailable
        );
    }
    assert_eq!(old.snapshot(1).unwrap(), new.snapshot(1).unwrap());
    let query = old.query(1, &wire::encode_query(b"key", 1, b"")).unwrap();
    assert_eq!(wire::decode_reply(query).unwrap_err().kind(), ErrorKind::Unavailable);

    let accepted = [new.stamp(payload)];
    new.apply(1, &accepted).unwrap();
    let downgraded = Node::new(new.machine.store().clone()).get(1, b"key");
    for error in
        [old.apply(1, &accepted).err(), old.install(1, &new.snapshot(1).unwrap()).err(), downgraded.err()]
    {
        assert!(error.unwrap().to_string().contains("upgrade this node"));
    }
}

#[test]
fn full_store_takes_only_deletes() {
    let (mut node, store) = with_rows(2);
    store.watch().is_full = true;
    let [put, delete] = [b"+", b"-"].map(|command| wire::encode_command(&key(0), 0, None, command));
    let load = wire::encode_load(&rows(5..6));
    assert_eq!([&put, &delete, &load].map(|payload| node.machine.may_grow(payload)), [true, false, true]);
    assert_eq!(node.apply(1, &[(9, put)]).unwrap_err().downcast_ref(), Some(&DiskFault::Full));
    node.apply(1, &[(9, delete)]).unwrap();
    assert_eq!(node.scan(b"", None, 9), rows(1..2));
}

#[test]
fn query_that_reads_the_time_asks_for_an_entry() {
    let (mut node, _) = with_rows(1);
    let applied = node.time;
    let mut is_early = |time, query: &[u8]| {
        let request = wire::encode_query(b"key", 0, query);
        node.ask(1, |machine, range| machine.query_at(time, range, &request, &mut Vec::new())).unwrap()
    };
    assert_eq!(
        [is_early(applied + 1, b"time"), is_early(applied, b"time"), is_early(applied + 1, b"")],
        [true, false, false]
    );
    node.time += 5;
    assert_eq!(
        wire::decode_time(&node.query(1, &wire::encode_time_query(b"")).unwrap()).unwrap(),
        applied + 5
    );
}

#[test]
fn later_kind_of_entry_stops_a_follower_but_no_client_can_append_one() {
    let mut node = Node::new(Watched::default());
    let entry = |kind| [&[1][..], &[u8::MAX; 8], &[kind], &[u8::MAX; 4], b"more"].concat();
    for kind in 0..=u8::MAX {
        let (reply, has_effect) = node.propose(1, entry(kind));
        let error = wire::decode_reply(reply).err().map(|error| error.kind());
        let expected = match kind {
            0 | 3 => Some(ErrorKind::Unavailable),
            4 | 5 => None,
            _ => Some(ErrorKind::Invalid),
        };
        assert_eq!((error, has_effect), (expected, false), "kind {kind}");
    }
    // Only a leader that knows the kind leaves the place of the time as it is.
    let stopped = node.apply(1, &[(node.index + 1, entry(3))]).unwrap_err();
    assert!(stopped.to_string().contains("upgrade this node"), "{stopped}");
    assert!(wire::decode_changes(&entry(3)).is_err());
}
