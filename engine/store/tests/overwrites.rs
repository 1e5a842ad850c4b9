//! Writes that replace a string without reading it.

use logdrive::api::{ApplyEntry, DiskMachine, Replies, StateMachine};
use logdrive::kv::{AnyCommand, Command, Expiry, KvMachine, Operation, Query};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::KvStore;
use logdrive_testkit_base::heap;

use crate::files::options;
use crate::pair::Pair;
use crate::requests::{Random, call, encode, request, set};

#[test]
fn known_strings_are_replaced_deleted_and_expired_without_a_read() {
    let mut pair = Pair::new();
    pair.apply((0..3).map(|key| set(&[key], &[7; 200], Expiry::At(900))).collect());
    pair.rows.forgets_outlines.set(false);
    pair.rows.read.take();
    pair.apply(vec![set(&[0], b"short", Expiry::Never), encode(Command::Delete { keys: &[&[1]] })]);
    pair.time = 1000;
    pair.apply(vec![set(&[0], b"longer", Expiry::At(2000))]);
    pair.tidy();
    assert_eq!((pair.rows.read.get(), pair.stored.bytes()), (0, 7));
    assert_eq!(pair.rows.rows.borrow().len(), 3, "the summary, a key and its expiry");
}

/// Changes a few keys between strings of any length and expiry, lists and nothing.
fn random_write(random: &mut Random) -> Vec<u8> {
    let key = vec![random.below(40) as u8; random.pick(&[1, 1, 1, 300])];
    let expiry = random.pick(&[Expiry::Never, Expiry::After(30), Expiry::After(1 << 50), Expiry::Keep]);
    match random.below(200) {
        0 => encode(AnyCommand::Clear),
        1..20 => encode(Command::Delete { keys: &[&key] }),
        20..40 => call(Operation::RPush, &[&key, &[1; 1500]]),
        40..60 => encode(AnyCommand::Append { key: &key, value: b"more" }),
        _ => set(&key, &vec![2; random.pick(&[0, 1, 100, 3000])], expiry),
    }
}

fn compare_with_memory(store: &KvStore, id: GroupId) {
    let (mut memory, mut group, mut random) = (KvMachine::new(), store.open(id).unwrap(), Random::new(id.0));
    memory.open(&[id]);
    for index in 1..=1500_u64 {
        let mut payload = random_write(&mut random);
        if let Some(at) = store.time_at(&payload) {
            payload[at..at + 8].copy_from_slice(&index.to_le_bytes());
        }
        let entries = [ApplyEntry { slot: 0, group: id, index: LogIndex(index), payload: &payload }];
        let (mut expected, mut found) = (Replies::default(), Replies::default());
        memory.apply(&entries, &mut expected);
        store
            .apply(&mut group, &entries, &mut found)
            .and_then(|()| store.commit(&mut [&mut group], &[]))
            .unwrap();
        assert_eq!(found.get(0), expected.get(0), "entry {index}");
        if index % 50 == 0 {
            while memory.tidy() {}
            while store.needs_tidying(&group) {
                store.tidy(&mut group).and_then(|()| store.commit(&mut [&mut group], &[])).unwrap();
            }
            for query in [Query::Count, Query::Digest].map(request) {
                let (mut expected, mut found) = (Vec::new(), Vec::new());
                memory.query(0, &query, &mut expected);
                store.query(&group, &query, &mut found).unwrap();
                assert_eq!(found, expected, "entry {index}");
            }
        }
    }
    let keys = Vec::from_iter((0..40).flat_map(|key| [vec![key], vec![key; 300]]));
    let payload = encode(Command::Delete { keys: &Vec::from_iter(keys.iter().map(Vec::as_slice)) });
    crate::files::apply(store, &mut group, (id.0 as u8, 1501), &payload);
    assert_eq!(store.state_bytes(&group), 0);
}

#[test]
fn concurrent_overwrites_keep_counts_sizes_and_expiries_exact() {
    let dir = tempfile::tempdir().unwrap();
    let store = &KvStore::new(options(dir.path()));
    store.set_level(logdrive::node::LEVEL_MAX);
    std::thread::scope(|scope| {
        drop([1, 2, 3].map(|id| scope.spawn(move || compare_with_memory(store, GroupId(id)))))
    });
}

#[test]
fn overwrite_allocates_little() {
    let dir = tempfile::tempdir().unwrap();
    let store = KvStore::new(options(dir.path()));
    let (mut group, payload) = (store.open(GroupId(1)).unwrap(), set(b"key", &[7; 128], Expiry::Never));
    let (mut replies, records) = (Replies::default(), [(vec![1], Some(vec![1]))]);
    let mut overwrite = || {
        let before = heap::allocations();
        let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload: &payload };
        store
            .apply(&mut group, &[entry], &mut replies)
            .and_then(|()| store.commit(&mut [&mut group], &records))
            .unwrap();
        heap::allocations() - before
    };
    let fewest = (0..10).map(|_| overwrite()).min().unwrap();
    assert!(fewest <= 11, "{fewest}");
}
