//! What one entry may cost. A [`Pair`] checks that both stores decide alike.

use logdrive::api::StateMachine;
use logdrive::kv::{
    AnyCommand, AnyQuery, Command, ExpireIf, Expiry, Failure, Operation, Query, Reply, limit_entry,
    with_reply_limit,
};
use logdrive_testkit_base::heap::peak_of;

use crate::pair::Pair;
use crate::requests::{call, encode, request, set};

const MIB: usize = 1 << 20;

fn transaction(watched: &[(&[u8], u64)], steps: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let steps: Vec<_> = steps.into_iter().collect();
    encode(AnyCommand::Transaction { watched, steps: &steps.iter().map(Vec::as_slice).collect::<Vec<_>>() })
}

fn limited(mut payload: Vec<u8>, bytes: usize) -> Vec<u8> {
    limit_entry(&mut payload, bytes as u64);
    payload
}

/// Strings of 1 MiB at the keys `[0]`, `[1]` and so on.
fn with_strings(count: u8) -> Pair {
    let mut pair = Pair::new();
    (0..count).for_each(|key| drop(pair.apply(vec![set(&[key], &vec![key; MIB], Expiry::Never)])));
    pair
}

/// A set of nearly 4 MiB.
fn with_set() -> Pair {
    let mut pair = Pair::new();
    pair.apply((0..16).map(|n| call(Operation::SAdd, &[b"set", &vec![n; MIB / 4 - 16]])).collect());
    pair
}

fn copy(to: u8) -> Vec<u8> {
    call(Operation::SUnionStore, &[&[to], b"set"])
}

/// Applies an entry, and checks that it fails early and leaves no trace.
fn check_refused(pair: &mut Pair, payload: Vec<u8>, failure: Failure) {
    let (keys, mut reply) = (pair.memory.len(0), Vec::new());
    pair.rows.written.take();
    assert!(peak_of(|| reply = pair.apply(vec![payload])) < 4 * MIB);
    assert_eq!(Reply::decode(&reply), Ok(Reply::Failed(failure)));
    assert_eq!((pair.memory.len(0), pair.rows.written.get()), (keys, 1), "only the clock has changed");
}

#[test]
fn transaction_that_cannot_leave_its_core_may_not_sample_for_long() {
    let mut pair = with_set();
    let pad = |key| encode(AnyCommand::SetRange { key: &[key], offset: 8_000_000, value: b"x" });
    (0..9).for_each(|key| drop(pair.apply(vec![pad(key)])));
    let sample =
        request(AnyQuery::Call { operation: Operation::SRandMember, arguments: &[b"set", b"-300000"] });
    let payload = limited(transaction(&[], (0..9).map(pad).chain([sample])), usize::MAX);
    assert_eq!(Reply::decode(&pair.apply(vec![payload])), Ok(Reply::Failed(Failure::EntryTooLarge)));
}

#[test]
fn transaction_over_the_limits_changes_nothing() {
    let mut pair = with_set();
    let first = || [set(b"first", b"v", Expiry::Never)].into_iter();
    let pad = |key| encode(AnyCommand::SetRange { key: &[key], offset: 8_000_000, value: b"x" });
    let count = |_| request(AnyQuery::Call { operation: Operation::SInterCard, arguments: &[b"1", b"set"] });
    // Each copy is made from the one before, which does not exist when the entry begins.
    let chained = |to: u8| if to == 0 { copy(0) } else { call(Operation::SUnionStore, &[&[to], &[to - 1]]) };
    for step in [copy, pad, count, chained] {
        let payload = transaction(&[], first().chain((0..100).map(step)));
        check_refused(&mut pair, limited(payload, usize::MAX), Failure::EntryTooLarge);
    }
}

#[test]
fn entry_stays_within_its_allowance() {
    let mut pair = with_set();
    check_refused(&mut pair, limited(copy(0), 7 * MIB), Failure::NoRoom);
    check_refused(&mut pair, limited(transaction(&[], (0..3).map(copy)), 15 * MIB), Failure::NoRoom);
    pair.apply(vec![limited(copy(0), 8 * MIB), limited(transaction(&[], (1..4).map(copy)), 16 * MIB)]);
    assert_eq!(pair.memory.len(0), 5);

    let mut pair = with_strings(8);
    let expire = |key| {
        encode(AnyCommand::Expire { key: &[key], expiry: Expiry::After(9), condition: ExpireIf::default() })
    };
    check_refused(&mut pair, limited(transaction(&[], (0..8).map(expire)), 7 * MIB), Failure::NoRoom);
    let delete = |key| encode(Command::Delete { keys: &[&[key]] });
    pair.apply(vec![limited(transaction(&[], (0..8).map(delete)), 0)]);
    assert!(pair.memory.is_empty(0), "deletes need no room");
}

#[test]
fn ordinary_transactions_are_within_the_limits() {
    let mut pair = Pair::new();
    let members: Vec<_> = (0..2000).map(|n| format!("{n:0>450}")).collect();
    let list: Vec<&[u8]> = [&b"list"[..]].into_iter().chain(members.iter().map(String::as_bytes)).collect();
    pair.apply(vec![call(Operation::RPush, &list)]);
    pair.apply(
        members.iter().map(|member| call(Operation::ZAdd, &[b"z", b"0", member.as_bytes()])).collect(),
    );
    let append = encode(AnyCommand::Append { key: b"text", value: &[0; 100] });
    let remove = |member: &String| call(Operation::LRem, &[b"list", b"1", member.as_bytes()]);
    for (steps, allowance) in [
        (vec![append; 5000], MIB),
        (members[..300].iter().map(remove).collect(), 0),
        (vec![call(Operation::ZRangeStore, &[b"top", b"z", b"0", b"9"])], MIB / 16),
        (vec![call(Operation::ZRangeStore, &[b"top", b"z", b"5", b"4"])], 0),
        (vec![call(Operation::ZRemRangeByRank, &[b"z", b"0", b"0"])], 0),
    ] {
        let reply = pair.apply(vec![limited(transaction(&[], steps), allowance)]);
        assert!(matches!(Reply::decode(&reply), Ok(Reply::Values(_))), "{:?}", Reply::decode(&reply));
    }
    let all = call(Operation::ZRangeStore, &[b"top", b"z", b"0", b"-1"]);
    check_refused(&mut pair, limited(all, MIB), Failure::NoRoom);
}

#[test]
fn small_steps_on_large_items_stay_small() {
    let mut pair = Pair::new();
    (0..40).for_each(|key| drop(pair.apply(vec![call(Operation::HSet, &[&[key], b"f", &vec![key; MIB]])])));
    pair.apply((0..40).map(|n| call(Operation::SAdd, &[b"set", &vec![n; MIB]])).collect());
    let expire = |key| {
        encode(AnyCommand::Expire { key: &[key], expiry: Expiry::After(9), condition: ExpireIf::default() })
    };
    let exists = request(AnyQuery::Call { operation: Operation::HExists, arguments: &[&[0], b"f"] });
    for steps in [(0..40).map(expire).collect(), vec![exists; 1000], vec![call(Operation::SPop, &[b"set"])]] {
        let payload = limited(transaction(&[], steps), MIB);
        pair.rows.read_bytes.take();
        assert!(peak_of(|| pair.rehearse(&payload)) < 8 * MIB);
        assert!(pair.rows.read_bytes.get() < 8 * MIB);
    }
}

#[test]
fn multi_member_reads_stay_within_reply_limit() {
    let mut pair = Pair::new();
    let members: Vec<_> = (0..50_000).map(|n| n.to_string()).collect();
    for members in members.chunks(10_000) {
        let with = |key: &'static [u8], each: &[&'static [u8]]| {
            let items = members.iter().flat_map(|member| each.iter().copied().chain([member.as_bytes()]));
            [key].into_iter().chain(items).collect::<Vec<_>>()
        };
        pair.apply(vec![
            call(Operation::ZAdd, &with(b"z", &[b"0"])),
            call(Operation::SAdd, &with(b"s", &[])),
            call(Operation::RPush, &with(b"l", &[b"x"])),
        ]);
    }
    for (operation, line) in [
        (Operation::ZRange, "z 0 -1"),
        (Operation::ZRevRange, "z 0 -1 WITHSCORES"),
        (Operation::ZUnion, "1 z"),
        (Operation::ZRandMember, "z 50000"),
        (Operation::SUnion, "s"),
        (Operation::LPos, "l x RANK -1 COUNT 0"),
    ] {
        let arguments: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        let (query, mut size) = (request(AnyQuery::Call { operation, arguments: &arguments }), None);
        let ask = || size = with_reply_limit(10_000, || pair.memory.query(0, &query, &mut Vec::new())).1;
        assert!(peak_of(ask) < MIB / 4, "{line}");
        assert!(size.is_some_and(|size| size.bytes_min > 10_000), "{line}");
    }
}

#[test]
fn unlimited_transaction_keeps_its_result() {
    let mut pair = with_set();
    let count =
        request(AnyQuery::Call { operation: Operation::SInterCard, arguments: &[b"2", b"set", b"none"] });
    let steps = std::iter::repeat_n(count, 100).chain([copy(0), limited(copy(1), usize::MAX)]);
    let reply = pair.apply(vec![transaction(&[], steps)]);
    let Ok(Reply::Values(replies)) = Reply::decode(&reply) else { panic!("{reply:?}") };
    let last: Vec<_> = replies.flatten().skip(100).map(|reply| Reply::decode(reply).unwrap()).collect();
    assert_eq!(last, [Reply::Integer(16), Reply::Failed(Failure::Malformed)]);
}

#[test]
fn entry_holds_the_values_of_one_step_at_a_time() {
    let mut pair = with_strings(40);
    let keys: Vec<[u8; 1]> = (0..40).map(|key| [key]).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let mut versions = Vec::new();
    assert!(peak_of(|| versions = pair.ask(0, &request(AnyQuery::Versions { keys: &keys })).0) < 10 * MIB);
    let versions = versions[1..].as_chunks().0.iter().map(|version| u64::from_le_bytes(*version));
    let watched: Vec<_> = keys.iter().copied().zip(versions).collect();
    let pairs: Vec<_> = keys.iter().map(|key| (*key, *key)).collect();
    for payload in [
        encode(AnyCommand::SetManyIfAbsent { pairs: &pairs }),
        call(Operation::SUnionStore, &keys),
        transaction(&[], [request(Query::Exists { keys: &keys })]),
        transaction(&[], keys.iter().map(|key| encode(Command::Increment { key, by: 1 }))),
        transaction(&watched, keys.iter().map(|key| encode(Command::Delete { keys: &[key] }))),
    ] {
        assert_eq!(pair.memory.len(0), 40);
        let peak = peak_of(|| pair.rehearse(&payload));
        assert!(peak < 16 * MIB, "{peak} bytes for {}", payload[..40].escape_ascii());
        pair.apply(vec![payload]);
    }
    assert!(pair.memory.is_empty(0));
}

#[test]
fn limited_transaction_stops_reading_once_its_replies_are_full() {
    let mut pair = with_set();
    let read = request(AnyQuery::Call { operation: Operation::SMembers, arguments: &[b"set"] });
    pair.rows.read_bytes.take();
    pair.apply(vec![limited(transaction(&[], vec![read; 200]), MIB)]);
    assert!(pair.rows.read_bytes.get() < 40 * MIB);
}

#[test]
fn view_does_not_copy_long_strings_on_small_changes() {
    let mut pair = with_strings(8);
    let (expected, bytes) = (pair.snapshot(), pair.memory.state_bytes(0));
    let mut view = pair.memory.freeze(0);
    for key in (0..8).map(|key| [key]) {
        let write = |offset, value| encode(AnyCommand::SetRange { key: &key, offset, value });
        let expire = AnyCommand::GetExpire { key: &key, expiry: Expiry::After(1000) };
        pair.apply(vec![
            write(5, b"first"),
            encode(expire),
            write(7, b"second"),
            write(MIB as u64 - 2, b"last"),
        ]);
    }
    assert!(pair.memory.state_bytes(0) < bytes + 2 * MIB as u64);
    pair.apply(vec![
        set(&[0], b"replaced", Expiry::Never),
        encode(Command::Delete { keys: &[&[1]] }),
        encode(AnyCommand::SetRange { key: &[2], offset: 0, value: &vec![9; MIB] }),
    ]);
    let mut written = Vec::new();
    while !pair.memory.write_view(&mut view, MIB, &mut written) {}
    assert!(written == expected);
}

#[test]
fn lex_range_with_unequal_scores_is_independent_of_layout() {
    let remaining = |is_reloaded| {
        let mut pair = Pair::new();
        let member = |n: u32| format!("{:0>100}", n * 7919 % 1000);
        let add = |n: u32| call(Operation::ZAdd, &[b"z", n.to_string().as_bytes(), member(n).as_bytes()]);
        pair.apply((0..1000).map(|n| add(n * 387 % 1000)).collect());
        if is_reloaded {
            pair.exchange(MIB);
        }
        let bounds = [300, 600, 990].map(|n| format!("[{n:0>100}"));
        let remove =
            |end: String| limited(call(Operation::ZRemRangeByLex, &[b"z", b"-", end.as_bytes()]), MIB);
        pair.apply(bounds.map(remove).into());
        pair.memory.digest(0)
    };
    assert_eq!(remaining(false), remaining(true));
}
