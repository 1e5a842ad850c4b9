//! WATCH notices every change of its keys and no other, in memory and on disk alike.

use logdrive::kv::stored::StoredGroup;
use logdrive::kv::{AnyCommand, Command, ExpireIf, Expiry, Failure, Operation, Query, Reply};

use crate::pair::Pair;
use crate::requests::{call, encode, request, set};

/// Keys in the lower and the upper half of the slots.
const LOW: &[u8] = b"b";
const HIGH: &[u8] = b"a";

fn watch(pair: &mut Pair, key: &[u8]) -> u64 {
    let reply = pair.apply(vec![encode(AnyCommand::Watch { keys: &[key] })]);
    let Ok(Reply::Value(version)) = Reply::decode(&reply) else { panic!("{reply:?}") };
    u64::from_le_bytes(version.try_into().unwrap())
}

/// Whether a transaction accepts the version. Drafts must agree.
fn holds(pair: &mut Pair, key: &[u8], version: u64) -> bool {
    let reply = pair.apply(vec![encode(AnyCommand::Transaction { watched: &[(key, version)], steps: &[] })]);
    let holds = Reply::decode(&reply) != Ok(Reply::Nil);
    assert_eq!(pair.memory.draft(0, 0).is_unchanged(key, version), holds);
    let stored = pair.run(|group, rows| group.draft(rows, 0, &[], |mut it| it.is_unchanged(key, version)));
    assert_eq!(stored, holds);
    pair.query(0, &request(Query::Digest));
    holds
}

#[test]
fn watch_notices_exactly_the_changes_of_its_key() {
    let moves: [fn(&mut Pair, &[u8]); 6] = [
        |_, _| {},
        |pair, _| pair.reopen(),
        |pair, _| pair.exchange(7),
        |pair, _| pair.tidy(),
        |pair, _| pair.split_and_merge(),
        |pair, key| pair.split(key == HIGH),
    ];
    for key in [LOW, HIGH] {
        let text = |value: &[u8]| set(key, value, Expiry::Never);
        let expire = |expiry| encode(AnyCommand::Expire { key, expiry, condition: ExpireIf::default() });
        let (delete, flush) = (|| encode(Command::Delete { keys: &[key] }), || encode(AnyCommand::Clear));
        let (add, time) = (|| call(Operation::SAdd, &[key, b"m"]), || StoredGroup::TIME_ENTRY.to_vec());
        // The entries before WATCH, those after it, and whether they leave the key alone.
        let cases = [
            (time(), vec![text(b"a"), delete()], false),
            (time(), vec![add(), call(Operation::SRem, &[key, b"m"])], false),
            (time(), vec![set(key, b"a", Expiry::After(1)), time()], false),
            (time(), vec![text(b"a"), flush()], false),
            (text(b"a"), vec![text(b"b"), text(b"a")], false),
            (text(b"a"), vec![text(b"a")], false),
            (text(b"a"), vec![expire(Expiry::After(9_000)), expire(Expiry::Never)], false),
            (text(b"a"), vec![flush()], false),
            (text(b"a"), vec![flush(), text(b"a")], false),
            (add(), vec![call(Operation::SUnionStore, &[key, key])], false),
            (add(), vec![expire(Expiry::After(9_000)), expire(Expiry::Never)], false),
            (set(key, b"a", Expiry::After(2)), vec![time()], false),
            (set(key, b"a", Expiry::After(1)), vec![delete(), expire(Expiry::After(9))], true),
            (time(), vec![delete(), flush(), call(Operation::LPop, &[key])], true),
            (text(b"a"), vec![encode(AnyCommand::GetExpire { key, expiry: Expiry::Never }), add()], true),
            (text(b"a"), vec![set(&[b"{", key, b"}x"].concat(), b"a", Expiry::Never)], true),
            (add(), vec![add(), call(Operation::SUnionStore, &[b"other", key])], true),
        ];
        for (n, (before, meanwhile, expected)) in cases.into_iter().enumerate() {
            for (m, relocate) in moves.iter().enumerate() {
                let mut pair = Pair::new();
                pair.apply(vec![before.clone()]);
                let version = watch(&mut pair, key);
                relocate(&mut pair, key);
                pair.apply(meanwhile.clone());
                relocate(&mut pair, key);
                assert_eq!(holds(&mut pair, key, version), expected, "case {n}, move {m}");
                // Another client's WATCH neither revives nor spoils this one.
                let later = watch(&mut pair, key);
                assert_eq!([version, later].map(|it| holds(&mut pair, key, it)), [expected, true], "{n} {m}");
            }
        }
    }
}

#[test]
fn marks_are_bounded_in_number_and_age() {
    let names: Vec<[u8; 4]> = (0..=1_u32 << 16).map(u32::to_be_bytes).collect();
    let keys: Vec<&[u8]> = names.iter().map(|name| &name[..]).collect();
    let mut pair = Pair::new();
    let refused = pair.apply(vec![encode(AnyCommand::Watch { keys: &keys })]);
    assert_eq!(Reply::decode(&refused), Ok(Reply::Failed(Failure::EntryTooLarge)));
    let [low, high] = [LOW, HIGH].map(|key| watch(&mut pair, key));
    pair.apply(vec![encode(AnyCommand::Watch { keys: &keys[2..] })]);
    assert_eq!([holds(&mut pair, LOW, low), holds(&mut pair, HIGH, high)], [false, true]);
    assert_eq!(pair.rows.rows.borrow().len(), 1 + (1 << 16));

    let mut pair = Pair::new();
    let [low, high] = [LOW, HIGH].map(|key| watch(&mut pair, key));
    pair.time += 500_000;
    watch(&mut pair, HIGH);
    pair.time += 500_000;
    watch(&mut pair, b"other");
    assert_eq!([holds(&mut pair, LOW, low), holds(&mut pair, HIGH, high)], [false, true]);
    for key in [HIGH, b"other"] {
        pair.apply(vec![set(key, b"v", Expiry::Never), encode(Command::Delete { keys: &[key] })]);
    }
    assert_eq!(pair.rows.rows.borrow().len(), 1, "a change deletes the mark");
    assert!(pair.snapshot().starts_with(b"LDKV\x02"));
}
