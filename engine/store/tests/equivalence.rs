//! A stored group behaves as a group in memory, and does work in proportion to the request.

use logdrive::kv::stored::StoredGroup;
use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, Draft, Expiry, Operation, Query, Scanned};
use logdrive::node::LEVEL_WITH_LIMITS;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::pair::Pair;
use crate::requests::{Random, call, encode, request, set};

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    #[ignore = "long"]
    fn any_history_gives_the_same_replies_and_digests(seeds in prop::collection::vec(any::<u64>().no_shrink(), 1..400)) {
        let mut pair = Pair::at_level(LEVEL_WITH_LIMITS - (seeds[0] % 2) as u16);
        seeds.into_iter().for_each(|seed| step(&mut pair, &mut Random::new(seed)));
        pair.query(0, &request(Query::Digest));
        let (all, _) = pair.ask(0, &request(AnyQuery::Scan { from: 0, looks: 1000, pattern: b"", type_name: b"" }));
        let keys: Vec<_> = Scanned::decode(&all).unwrap().keys.flatten().collect();
        pair.apply(vec![encode(Command::Delete { keys: &keys })]);
        pair.tidy();
        // A WATCH drops the marks that are old.
        pair.time += 3_600_000;
        pair.apply(vec![encode(AnyCommand::Watch { keys: &[] })]);
        prop_assert_eq!((pair.rows.rows.borrow().len(), pair.stored.bytes()), (1, 0), "only the summary is left");
    }
}

fn step(pair: &mut Pair, random: &mut Random) {
    pair.rows.fails_in.set(random.below(60));
    let time = pair.time + random.pick(&[0, 30]);
    match random.below(100) {
        0 => pair.split(random.below(2) == 0),
        1 => pair.exchange(random.pick(&[61, 4096, 1 << 20])),
        2 if random.below(2) == 0 => pair.level = LEVEL_WITH_LIMITS,
        3 if random.below(2) == 0 => pair.split_and_merge(),
        2..5 => pair.reopen(),
        5..10 => pair.tidy(),
        10..14 => pair.query(0, &request(Query::Digest)),
        14..18 => {
            let keys = [&random.key(b'l')[..], &random.key(b'l')];
            let script = |mut draft: Draft<'_>| {
                let mut reply = Vec::new();
                let rotate = AnyCommand::Call { operation: Operation::RPopLPush, arguments: &keys };
                draft.command(&keys, &encode(rotate), &mut reply);
                let versions: Vec<u64> = draft.watched().map(|(_, version)| version).collect();
                (reply, versions, draft.saw_expired(), draft.time())
            };
            let found = pair.run(|stored, rows| stored.draft(rows, time, &keys[..1], script));
            assert_eq!(found, script(pair.memory.draft(0, time)));
        }
        18..20 => {
            pair.time = pair.time.saturating_sub(random.pick(&[0, 20, 200]));
            pair.apply(vec![StoredGroup::CORRECTION_ENTRY.to_vec()]);
        }
        20..45 => pair.query(time, &random.query()),
        _ => drop(pair.apply((0..random.pick(&[1, 1, 3, 10])).map(|_| random.entry()).collect())),
    }
}

fn with_keys(count: u32, expiry: Expiry) -> Pair {
    let mut pair = Pair::new();
    pair.apply((0..count).map(|n| set(&n.to_be_bytes(), &[7; 200], expiry)).collect());
    pair
}

#[test]
fn a_write_to_a_cached_chain_touches_few_rows() {
    let mut pair = Pair::at_level(LEVEL_WITH_LIMITS - 1);
    let call = |operation, arguments: &[&[u8]]| vec![call(operation, arguments)];
    let text = &[b'x'; 200][..];
    pair.apply(call(Operation::RPush, &[text; 5000]));
    assert!(pair.rows.written.take() > 400);
    for _ in 0..30 {
        for batch in [
            call(Operation::RPush, &[text; 2]),
            call(Operation::LPop, &[text]),
            call(Operation::LSet, &[text, b"2500", b"y"]),
        ] {
            pair.rows.read.take();
            pair.apply(batch);
            assert!(pair.rows.written.take() <= 5);
            assert_eq!(pair.rows.read.get(), 1);
        }
    }
    pair.exchange(4096);
}

#[test]
fn a_batch_larger_than_the_working_set_sees_its_own_writes() {
    let (mut pair, value) = (Pair::new(), &vec![1; 1 << 20][..]);
    let push =
        |n: u8| encode(AnyCommand::Call { operation: Operation::RPush, arguments: &[&[n % 3], value] });
    pair.apply((0..6).map(push).collect());
    pair.apply((0..6).map(push).chain([encode(Command::Delete { keys: &[&[1]] }), push(1)]).collect());
    pair.query(0, &request(Query::Digest));
}

#[test]
fn expired_and_flushed_keys_are_deleted_in_steps() {
    for last in [StoredGroup::TIME_ENTRY.to_vec(), encode(AnyCommand::Clear)] {
        let mut pair = with_keys(2000, Expiry::At(5000));
        assert_eq!((pair.stored.next_expiry(), pair.stored.needs_tidying()), (Some(5000), false));
        pair.time = 5000;
        pair.apply(vec![last, set(&[0; 4], b"again", Expiry::At(9000))]);
        pair.run(|stored, rows| stored.tidy(rows));
        assert!((2000..4000).contains(&pair.rows.rows.borrow().len()));
        pair.reopen();
        pair.tidy();
        assert_eq!((pair.rows.rows.borrow().len(), pair.stored.next_expiry()), (3, Some(9000)));
    }
}

#[test]
fn a_split_that_failed_after_writing_can_be_repeated() {
    for follows_child in [false, true] {
        let mut pair = with_keys(2000, Expiry::Never);
        pair.rows.fails_in.set(1900);
        pair.split(follows_child);
        pair.tidy();
        assert_eq!(pair.rows.rows.borrow().len(), pair.memory.len(0) + 1);
    }
}

#[test]
fn a_scan_returns_each_key_once() {
    let (mut pair, mut keys, mut next) = (with_keys(300, Expiry::Never), Vec::new(), Some(0));
    while let Some(from) = next {
        let (reply, _) =
            pair.ask(0, &request(AnyQuery::Scan { from, looks: 7, pattern: b"", type_name: b"" }));
        let page = Scanned::decode(&reply).unwrap();
        assert!(page.keys.clone().count() <= 7);
        keys.extend(page.keys.flatten().map(<[u8]>::to_vec));
        next = page.next;
    }
    keys.sort();
    assert!(keys.into_iter().eq((0..300_u32).map(u32::to_be_bytes)));
}

#[test]
fn a_group_without_a_clock_keeps_the_first_snapshot_format() {
    let (mut pair, mut payload) = (Pair::new(), Vec::new());
    Command::Set { key: b"k", value: b"v", condition: Condition::Always, get: false }.encode(&mut payload);
    pair.apply(vec![payload]);
    assert!(pair.snapshot().starts_with(b"LDKV\x01"));
    pair.exchange(1);
}

#[test]
fn a_truncated_or_altered_snapshot_is_refused() {
    let good = with_keys(3, Expiry::Never).snapshot();
    let mut altered = good.clone();
    altered[100] ^= 1;
    for bytes in [&good[..good.len() - 1], &altered] {
        let Pair { mut stored, rows, .. } = Pair::new();
        assert!(stored.load(&rows, bytes).and_then(|()| stored.finish_load()).is_err());
    }
}

#[test]
fn a_truncated_row_of_a_collection_is_an_error() {
    for mut pair in [LEVEL_WITH_LIMITS - 1, LEVEL_WITH_LIMITS].map(Pair::at_level) {
        pair.apply(vec![call(Operation::RPush, &[&[7; 300][..]; 10])]);
        let good = pair.rows.rows.borrow().clone();
        for (key, row) in good.iter().skip(1) {
            for len in 0..row.len() {
                pair.rows.rows.replace(good.clone());
                pair.rows.rows.borrow_mut().insert(key.clone(), row[..len].to_vec());
                assert!(pair.stored.digest(&pair.rows).unwrap_err().to_string().contains("damaged"));
            }
        }
    }
}

/// Stores on disk depend on these bytes. A change needs a new format version.
#[test]
fn row_layout_matches_format() {
    let mut pair = Pair::new();
    let push = encode(AnyCommand::Call { operation: Operation::RPush, arguments: &[b"l", b"e"] });
    pair.apply(vec![set(b"k", b"v", Expiry::At(9)), push]);
    assert_eq!(dump(&pair), include_str!("rows-1.txt"));
}

/// The same for both ways to store several parts. Long runs of the letter x are left out.
#[test]
fn chain_and_tree_layout_matches_format() {
    let rows = [LEVEL_WITH_LIMITS - 1, LEVEL_WITH_LIMITS].map(|level| {
        let (mut pair, member) = (Pair::at_level(level), |last: &str| "x".repeat(1100) + last);
        pair.apply(vec![call(
            Operation::ZAdd,
            &[b"z", b"1", member("a").as_bytes(), b"2", member("b").as_bytes()],
        )]);
        dump(&pair).replace(&"78".repeat(1100), "..")
    });
    assert_eq!(rows.join("\n"), include_str!("rows-of-parts.txt"));
}

fn dump(pair: &Pair) -> String {
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    pair.rows.rows.borrow().iter().map(|(key, row)| format!("{}={}\n", hex(key), hex(row))).collect()
}

#[test]
fn requests_that_need_no_items_read_no_parts() {
    let (mut pair, key) = (Pair::new(), &[7; 300][..]);
    pair.apply(vec![encode(AnyCommand::Call { operation: Operation::RPush, arguments: &[key; 100] })]);
    for query in [Query::Get { key }.into(), AnyQuery::Type { key }, AnyQuery::Versions { keys: &[key] }] {
        pair.reopen();
        pair.rows.read.take();
        pair.query(0, &request(query));
        assert_eq!(pair.rows.read.get(), 1);
    }
}
