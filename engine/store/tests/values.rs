//! Renaming, copying and the bit commands on large values. A [`Pair`] checks that both stores agree.

use logdrive::api::{ApplyEntry, Replies, StateMachine};
use logdrive::core::DigestHash;
use logdrive::kv::{
    AnyCommand, AnyQuery, ExpireIf, Expiry, Failure, Growth, Operation, Query, Reply, limit_entry,
};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_testkit_base::heap::peak_of;

use crate::pair::Pair;
use crate::requests::{call, encode, request, set};

const MIB: usize = 1 << 20;

/// Encodes a line such as `rename a b`.
fn command(line: &str) -> Vec<u8> {
    let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    let operation = Operation::ALL.iter().find(|known| known.name().as_bytes() == words[0]).unwrap();
    call(*operation, &words[1..])
}

fn transaction(lines: impl IntoIterator<Item = String>, allowance: usize) -> Vec<u8> {
    let steps: Vec<_> = lines.into_iter().map(|line| command(&line)).collect();
    let steps = &steps.iter().map(Vec::as_slice).collect::<Vec<_>>();
    let mut payload = encode(AnyCommand::Transaction { watched: &[], steps });
    limit_entry(&mut payload, allowance as u64);
    payload
}

/// The most memory that a command takes in memory. The store does not see it.
fn peak_in_memory(pair: &mut Pair, line: &str) -> usize {
    let payload = &command(line);
    let entry = ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1_000), payload };
    let mut replies = Replies::default();
    let peak = peak_of(|| pair.memory.apply(&[entry], &mut replies));
    assert!(!matches!(Reply::decode(replies.get(0)), Ok(Reply::Failed(_))), "{line}");
    peak
}

#[test]
fn large_collections_keep_their_items_and_expiry_under_a_new_name() {
    let kinds = [("hset", "v ", "hgetall {}"), ("sadd", "", "smembers {}"), ("rpush", "", "lrange {} 0 -1")];
    let kinds = kinds.into_iter().chain([("zadd", "1 ", "zrange {} 0 -1")]);
    // Keys from before level 6 are chains, and the others are trees.
    for ((add, before, read), level) in kinds.flat_map(|kind| [(kind, 5), (kind, 6)]) {
        let mut pair = Pair::at_level(level);
        let item = |n: usize| {
            if add == "hset" { format!("{n:0900} {before}") } else { format!("{before}{n:0900} ") }
        };
        let fill = |key, numbers: std::ops::Range<usize>| {
            command(format!("{add} {key} {}", numbers.map(item).collect::<String>()).trim_end())
        };
        let expire =
            AnyCommand::Expire { key: b"a", expiry: Expiry::At(5_000), condition: ExpireIf::default() };
        pair.apply(vec![fill("a", 0..200), fill("b", 200..400), encode(expire)]);
        let state = |pair: &mut Pair, key: &str| {
            let end = pair.ask(0, &request(AnyQuery::End { key: key.as_bytes() })).0;
            (pair.apply(vec![command(&read.replace("{}", key))]), end)
        };
        let (original, absent) = (state(&mut pair, "a"), state(&mut pair, "nothing"));
        pair.level = 6;
        pair.reopen();

        pair.apply(vec![command("rename a b"), command("copy b c"), command("rename b a")]);
        pair.apply(vec![command("rename c d"), command("renamenx d c"), command("copy c b replace")]);
        pair.apply(vec![fill("b", 400..410), command("renamenx b c"), command("copy b a")]);
        pair.tidy();
        pair.reopen();
        assert!(state(&mut pair, "a") == original && state(&mut pair, "c") == original, "{add} {level}");
        assert!(state(&mut pair, "d") == absent && state(&mut pair, "b").0.len() > original.0.len());
        pair.query(0, &request(Query::Digest));
        pair.exchange(4_096);
    }
}

#[test]
fn large_stream_keeps_its_groups_under_a_new_name() {
    let (mut pair, value) = (Pair::new(), "v".repeat(900));
    pair.apply((1..=200).map(|n| command(&format!("xadd a {n}-0 field {value}"))).collect());
    pair.apply(vec![command("xgroup create a g 0"), command("xreadgroup group g c count 50 streams a >")]);
    let state =
        |pair: &mut Pair, key: &str| pair.apply(vec![command(&format!("xinfo stream {key} full count 0"))]);
    let original = state(&mut pair, "a");
    pair.apply(vec![command("rename a b"), command("copy b c")]);
    pair.apply(vec![command("xack b g 1-0")]);
    pair.tidy();
    pair.reopen();
    assert!(
        original.len() > 180_000 && state(&mut pair, "c") == original && state(&mut pair, "b") != original
    );
    pair.query(0, &request(Query::Digest));
}

#[test]
fn values_in_memory_are_copied_only_by_copy() {
    let mut pair = Pair::new();
    let element = "e".repeat(2_000);
    pair.apply((0..1_000).map(|_| command(&format!("rpush list {element}"))).collect());
    pair.apply(vec![set(b"bits", &vec![0x55; 2 * MIB], Expiry::Never)]);
    let lines = ["setbit bits 8000000 1", "getbit bits 9000000", "bitcount bits", "bitpos bits 1 1000000"];
    let more = ["bitfield bits incrby u8 0 1 set i64 #200000 -1", "rename list other"];
    // A view must not cause copies either.
    let _view = pair.memory.freeze(0);
    for line in lines.into_iter().chain(more) {
        assert!(peak_in_memory(&mut pair, line) < MIB / 16, "{line}");
    }
    // A copy takes at once what it would take after a restart, and no more.
    assert!((2_000_000..2_000_000 + MIB / 8).contains(&peak_in_memory(&mut pair, "copy other list")));
}

#[test]
fn many_bit_fields_give_the_same_results_as_single_ones() {
    let fields = (0..5_000).map(|n| match n % 3 {
        0 => format!(" incrby i{} {} {}", 1 + n % 64, n * 7 % 900, n * 1_001),
        1 => format!(" set u{} {} {n}", 1 + n % 63, 64 + n * 11 % 900),
        _ => format!(" get u13 {}", n * 13 % 2_000),
    });
    let (fields, mut pair) = (fields.collect::<Vec<_>>(), Pair::new());
    let mut run = |key: &str, at_once: usize| {
        let lines = fields.chunks(at_once).map(|fields| format!("bitfield {key}{}", fields.concat()));
        // Without the tag and the count.
        let results: Vec<u8> = lines.flat_map(|line| pair.apply(vec![command(&line)]).split_off(5)).collect();
        (results, pair.ask(0, &request(Query::Get { key: key.as_bytes() })).0)
    };
    assert!(run("together", 5_000) == run("apart", 500));
}

#[test]
fn copies_and_bits_count_against_the_limits_of_an_entry() {
    let mut pair = Pair::new();
    pair.apply(vec![set(b"0", &vec![1; MIB], Expiry::Never)]);
    let mut check = |payload, failure| {
        assert_eq!(Reply::decode(&pair.apply(vec![payload])), Ok(Reply::Failed(failure)));
        assert_eq!(pair.memory.len(0), 1);
    };
    let steps: [fn(usize) -> String; 5] = [
        |n| format!("copy {n} {}", n + 1),
        |n| format!("rename {n} {}", n + 1),
        |n| format!("bitop not {} {n}", n + 1),
        |n| format!("setbit {} 8400000 1", n + 1),
        |n| format!("bitfield {} set u8 #1050000 1", n + 1),
    ];
    for step in steps {
        check(transaction((0..400).map(step), usize::MAX), Failure::EntryTooLarge);
        check(transaction((0..3).map(step), 2 * MIB), Failure::NoRoom);
        let growth = Growth::of(&command(&step(0)));
        assert!(growth.stores == 1 && growth.wants_limit || growth.padding_bytes > MIB as u64);
    }
    check(command(&format!("bitop or d{}", " 0".repeat(129))), Failure::KeysTooLarge);
    check(command("setbit a 67108864 1"), Failure::TooLarge);
    check(command("bitfield a set u8 #8388608 1"), Failure::TooLarge);
}

#[test]
fn hashed_digest_tells_apart_values_that_end_with_their_crc() {
    let digests = |hash: DigestHash| {
        [b"one", b"two"].map(|text| {
            let crc = DigestHash::Crc32c.of(text) as u32;
            let mut pair = Pair::new();
            pair.apply(vec![set(b"key", &[&text[..], &crc.to_le_bytes()].concat(), Expiry::Never)]);
            let digest = hash.during(|| pair.memory.digest(0));
            let (mut view, mut frozen) = (hash.during(|| pair.memory.freeze(0)), Vec::new());
            while !pair.memory.write_view(&mut view, 1 << 10, &mut frozen) {}
            for snapshot in [frozen, hash.during(|| pair.snapshot())] {
                assert!(snapshot.ends_with(&digest.to_le_bytes()));
            }
            digest
        })
    };
    assert_eq!(
        [DigestHash::Crc32c, DigestHash::Xxh3].map(digests).map(|[one, two]| one == two),
        [true, false]
    );
}
