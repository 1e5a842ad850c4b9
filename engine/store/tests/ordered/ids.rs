//! Request ids.

use logdrive::api::{DiskMachine, KeyRange};
use logdrive_rows::{ErrorKind, MemoryStore, RequestId, wire};
use logdrive_shard::GroupId;

use super::node::Node;

const UNKNOWN: Result<usize, ErrorKind> = Err(ErrorKind::Unknown);

fn id(node: &Node<MemoryStore>) -> RequestId {
    RequestId::from_parts(node.time, node.index.into())
}

/// Counts up under an id, and returns the count in the reply.
fn add(node: &mut Node<MemoryStore>, key: &[u8], id: RequestId) -> Result<usize, ErrorKind> {
    let group = node.locate(key);
    node.write(group, key, Some(id), b"+").map(|reply| reply.len()).map_err(|error| error.kind())
}

#[test]
fn id_runs_once_through_splits_merges_and_snapshots() {
    let mut node = Node::new(MemoryStore::default());
    let (id, keys) = (id(&node), [&b"m"[..], b"m\0", b"m\0\0", b"m\x01"]);
    let repeat = |node: &mut Node<_>| assert_eq!(keys.map(|key| add(node, key, id)), [Ok(1); 4]);
    repeat(&mut node);
    for key in keys {
        node.split(1, 2, key).unwrap();
        repeat(&mut node);
        let state = node.snapshot(2).unwrap();
        node.install(2, &state).unwrap();
        repeat(&mut node);
        node.merge(1, 2);
        repeat(&mut node);
    }
    assert_eq!(node.scan(b"", None, 9), keys.map(|key| (key.to_vec(), b"+".to_vec())));
}

#[test]
fn id_keeps_its_rejection_and_its_command() {
    let mut node = Node::new(MemoryStore::default());
    let (first, second) = (id(&node), RequestId::from_parts(node.time, 9));
    let mut propose = |id, command: &[u8]| {
        let (reply, has_effect) = node.propose(1, wire::encode_command(b"key", 0, Some(id), command));
        (wire::decode_reply(reply).err().map(|error| error.kind()), has_effect)
    };
    assert_eq!([propose(first, b"+"), propose(first, b"+")], [(None, true), (None, false)]);
    assert_eq!([propose(second, b"bad"), propose(second, b"bad")], [(Some(ErrorKind::Rejected), false); 2]);
    assert_eq!([propose(first, b"-"), propose(second, b"-")], [(Some(ErrorKind::Invalid), false); 2]);
}

#[test]
fn evicted_id_is_unknown_in_every_later_range() {
    let mut node = Node::new(MemoryStore::default());
    node.split(1, 2, b"m").unwrap();
    let (old, began) = (id(&node), node.time);
    assert_eq!(add(&mut node, b"x", RequestId::from_parts(began + RequestId::AHEAD_MS_MAX, 0)), UNKNOWN);
    assert_eq!(add(&mut node, b"x", old), Ok(1));
    node.time += RequestId::LIFETIME_MS;
    assert_eq!(add(&mut node, b"x", old), Ok(1));

    node.time = node.ask(2, |machine, range| machine.next_expiry(range)).unwrap();
    node.propose(2, node.machine.time_entry().to_vec());
    let state = node.snapshot(2).unwrap();
    node.tidy(2);
    assert_eq!((node.stored_rows(), node.snapshot(2).unwrap()), (1, state));
    assert_eq!(node.ask(2, |machine, range| machine.next_expiry(range)), None);

    // The lower range has not seen this time, and the clocks are then set back.
    node.merge(1, 2);
    node.time = began;
    node.propose(1, node.machine.correction_entry().to_vec());
    assert_eq!(node.ask(1, |machine, range| machine.applied_time(range)), began);
    node.split(1, 3, b"t").unwrap();
    assert_eq!(add(&mut node, b"x", old), UNKNOWN);
    assert_eq!(node.get(3, b"x").unwrap(), b"+");
}

#[test]
fn refounding_makes_absent_ids_unknown() {
    let mut node = Node::new(MemoryStore::default());
    node.split(1, 2, b"m").unwrap();
    let kept = id(&node);
    assert_eq!(add(&mut node, b"x", kept), Ok(1));
    node.time += 60_000;
    let lost = RequestId::from_parts(node.time + RequestId::AHEAD_MS_MAX - 1, 0);
    node.call(2, |machine, range| machine.refound(range)).unwrap();
    let state = node.snapshot(2).unwrap();
    node.install(2, &state).unwrap();
    node.merge(1, 2);
    node.split(1, 3, b"t").unwrap();
    assert_eq!([kept, lost].map(|id| add(&mut node, b"x", id)), [Ok(1), UNKNOWN]);
    node.time += RequestId::AHEAD_MS_MAX;
    assert_eq!([lost, id(&node)].map(|id| add(&mut node, b"x", id)), [UNKNOWN, Ok(2)]);
}

#[test]
fn id_from_the_time_query_is_accepted_right_after_a_refounding() {
    let mut node = Node::new(MemoryStore::default());
    let ask_time = |node: &mut Node<_>| {
        let (time, mut reply) = (node.time, Vec::new());
        let request = wire::encode_time_query(b"x");
        let is_early = node.ask(1, |machine, range| machine.query_at(time, range, &request, &mut reply));
        (wire::decode_time(&reply).map_err(|error| error.kind()), is_early.unwrap())
    };
    node.call(1, |machine, range| machine.refound(range)).unwrap();
    // The engine then commits a time, and repeats the query.
    assert_eq!(ask_time(&mut node), (Err(ErrorKind::Unavailable), true));
    node.propose(1, node.machine.time_entry().to_vec());
    assert_eq!(ask_time(&mut node), (Err(ErrorKind::Unavailable), false));
    node.time += 1;
    let new = RequestId::from_parts(ask_time(&mut node).0.unwrap(), 0);
    assert_eq!([id(&node), new].map(|id| add(&mut node, b"x", id)), [UNKNOWN, Ok(1)]);
}

#[test]
fn reclaimed_range_is_empty_and_knows_no_earlier_id() {
    let mut node = Node::new(MemoryStore::default());
    let old = id(&node);
    assert_eq!([b"a", b"x"].map(|key| add(&mut node, key, old)), [Ok(1); 2]);
    node.split(1, 2, b"m").unwrap();
    node.split(1, 3, &KeyRange::reclaim_argument(b"m", GroupId(2), None).unwrap()).unwrap();
    assert_eq!([b"a", b"x"].map(|key| add(&mut node, key, old)), [Ok(1), UNKNOWN]);
    assert_eq!((node.get(3, b"x").unwrap(), node.get(2, b"x").unwrap()), (vec![], b"+".to_vec()));
}

#[test]
fn merge_with_idle_refounded_range_keeps_new_ids_usable() {
    let mut node = Node::new(MemoryStore::default());
    node.split(1, 2, b"m").unwrap();
    let old = id(&node);
    node.call(2, |machine, range| machine.refound(range)).unwrap();
    // The leader appends the time to a range whose expiry is due.
    assert!(node.ask(2, |machine, range| machine.next_expiry(range)).is_some_and(|due| due <= node.time));
    node.propose(2, node.machine.time_entry().to_vec());
    assert_eq!(node.ask(2, |machine, range| machine.next_expiry(range)), None);

    node.time += RequestId::AHEAD_MS_MAX;
    let new = id(&node);
    node.merge(1, 2);
    assert_eq!([add(&mut node, b"a", new), add(&mut node, b"x", old)], [Ok(1), UNKNOWN]);
}
