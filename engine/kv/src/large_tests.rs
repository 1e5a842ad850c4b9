//! The limit that an entry carries, collections beyond the fixed one, and compressed entries.

use logdrive_api::StateMachine;
use logdrive_shard::GroupId;
use logdrive_testkit_base::heap::peak_of;

use crate::released_tests::workload::{Group, MapRows, encode, transaction};
use crate::slots::{Split, slot_of};
use crate::stored::{Rows, StoredGroup};
use crate::{Failure, Growth, Reply, compress_entry, limit_collections, limit_entry_at, nearly_full};

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

fn group() -> Group {
    let mut group = Group::new(7, "");
    group.stored.set_level(7);
    group
}

/// As the Redis frontend proposes it.
fn limited(mut payload: Vec<u8>, bytes: u64) -> Vec<u8> {
    if Growth::of(&payload).wants_limit {
        limit_entry_at(&mut payload, u64::MAX, 7);
    }
    limit_collections(&mut payload, bytes);
    payload
}

fn command(line: &str) -> Vec<u8> {
    encode(&Vec::from_iter(line.split(' ')))
}

/// The failure of an entry or of its first step, which must be the same in both stores.
fn failure(group: &mut Group, payload: Vec<u8>) -> Option<Failure> {
    let is_transaction = payload[1] == 0;
    let [memory, rows] = group.apply(payload);
    assert!(memory == rows);
    let reply = match Reply::decode(&memory).unwrap() {
        Reply::Values(mut steps) if is_transaction => Reply::decode(steps.next()??).unwrap(),
        reply => reply,
    };
    if let Reply::Failed(failure) = reply { Some(failure) } else { None }
}

fn write_staged(group: &mut StoredGroup, rows: &MapRows) {
    let mut staged = Vec::new();
    group.take_staged(&mut staged);
    rows.write(staged).unwrap();
}

#[test]
fn each_entry_is_subject_to_the_limit_that_it_carries() {
    let reported = || Vec::from_iter(nearly_full().into_iter().filter(|it| it.slot == slot_of(b"filling")));
    for line in
        ["hset filling # v", "sadd filling #", "rpush filling #", "zadd filling 1 #", "xadd filling * f #"]
    {
        let mut group = group();
        let add = |n: usize| command(&line.replace('#', &format!("{n:050000}")));
        for n in 0..19 {
            assert_eq!(failure(&mut group, limited(add(n), MIB)), None, "{line}");
            assert_eq!(reported().len(), if n < 15 { 0 } else { 2 }, "each store reports it: {line}");
        }
        failure(&mut group, limited(add(19), MIB));
        assert!(reported().iter().all(|it| it.bytes_max == MIB && (950_000..MIB).contains(&it.bytes)));
        for payload in [add(20), transaction(&[], &[&add(20)])] {
            assert_eq!(failure(&mut group, limited(payload, MIB)), Some(Failure::CollectionFull), "{line}");
        }
        assert_eq!(failure(&mut group, limited(add(21), 2 * MIB)), None, "{line}");
        assert_eq!(reported(), []);
        assert_eq!(failure(&mut group, add(22)), None, "an entry without one has the fixed limit: {line}");
        assert_eq!(failure(&mut group, limited(add(23), MIB)), Some(Failure::CollectionFull), "{line}");
        assert_eq!(reported().len(), 2);
        failure(&mut group, command("del filling"));
        assert_eq!(reported(), []);
        assert_eq!(group.stored.digest(&group.rows).unwrap(), group.machine.digest(0));
    }
}

#[test]
fn full_collection_takes_writes_that_do_not_grow_it() {
    let long = "x".repeat(1 << 20);
    for (fill, accepted, refused) in [
        (
            "hset k long # n 10 f ab",
            "hset k long #, hset k f c n 11, hsetnx k f #, hincrby k n 88, hincrbyfloat k n -1",
            "hset k f cd, hset k f c new 1, hsetnx k new 1, hincrby k n 2, hincrbyfloat k n 0.5",
        ),
        ("rpush k # ab", "lset k 0 #, lset k 1 c", "lset k 1 cd"),
        ("sadd k # a", "sadd k a #", "sadd k a new"),
        ("zadd k 1 # 2 a", "zadd k 3 #, zincrby k 1 a, zadd k xx 1 new", "zadd k 1 a 1 new"),
    ] {
        let mut group = group();
        assert_eq!(failure(&mut group, limited(command(&fill.replace('#', &long)), GIB)), None);
        for (lines, expected) in [(accepted, None), (refused, Some(Failure::CollectionFull))] {
            for line in lines.split(", ") {
                assert_eq!(
                    failure(&mut group, limited(command(&line.replace('#', &long)), MIB)),
                    expected,
                    "{line}"
                );
            }
        }
    }
}

/// A group whose key `large` has 70 MB.
fn large(line: &str, item: &str) -> Group {
    let mut group = group();
    for batch in 0..70 {
        let items = (0..500)
            .map(|n| item.replace('#', &format!("{}{:02000}", (batch * 500 + n) * 7_919 % 35_000, 0)));
        let payload = limited(command(&format!("{line}{}", String::from_iter(items))), GIB);
        assert_eq!(failure(&mut group, payload), None);
    }
    group
}

#[test]
#[ignore = "long"]
fn large_collections_are_saved_loaded_and_split_in_pieces() {
    for (line, item, removal) in
        [("zadd large", " 1 #", "zremrangebyrank large 9 900"), ("rpush large", " #", "ltrim large 900 -900")]
    {
        let mut group = large(line, item);
        assert_eq!(
            failure(&mut group, command(&format!("{line}{}", item.replace('#', "x")))),
            Some(Failure::KeyFull)
        );
        assert_eq!(failure(&mut group, limited(command(removal), GIB)), None);
        (0..40)
            .for_each(|n| _ = failure(&mut group, command(&format!("rpush small{n} {n:03000} {n:03000}"))));
        let digest = group.machine.digest(0);

        // Each store loads the snapshot of the other.
        let (mut other, mut view, mut is_done) = (self::group(), group.machine.freeze(0), false);
        while !is_done {
            let mut piece = Vec::new();
            is_done = group.machine.write_view(&mut view, 1 << 18, &mut piece);
            let peak = peak_of(|| other.stored.load(&other.rows, &piece).unwrap());
            assert!(piece.len() < 1 << 19 && (peak < 12 << 20 || line.starts_with('z')), "{peak}");
            write_staged(&mut other.stored, &other.rows);
        }
        group.machine.release(view);
        other.stored.finish_load().unwrap();
        let (mut loading, mut pieces) =
            (other.machine.begin_load(0), group.stored.snapshot(&group.rows).unwrap());
        let mut piece = None;
        while peak_of(|| piece = pieces.next()) < 1 << 20
            && let Some(piece) = piece.take()
        {
            other.machine.load_part(&mut loading, &piece.unwrap()).unwrap();
        }
        other.machine.finish_load(0, loading).unwrap();
        assert_eq!([other.machine.digest(0), other.stored.digest(&other.rows).unwrap()], [digest; 2]);

        let at = slot_of(b"large") + u16::from(line.starts_with('z'));
        let split = Split::new(0..16_384, at).unwrap();
        let mut child = StoredGroup::open(&other.rows, GroupId(2)).unwrap();
        child.set_level(7);
        other.stored.fork(&other.rows, &mut child, split).unwrap();
        other.stored.split(&other.rows, GroupId(2), split).unwrap();
        [&mut child, &mut other.stored].into_iter().for_each(|half| write_staged(half, &other.rows));
        let half = other.machine.split_in_memory(0, GroupId(2), &split.encode()).unwrap();
        group.machine.finish_load(0, half).unwrap();
        assert_eq!(child.digest(&other.rows).unwrap(), group.machine.digest(0));
        assert_eq!(failure(&mut other, limited(command(removal), GIB)), None);
        assert_eq!(other.stored.digest(&other.rows).unwrap(), other.machine.digest(0));
    }
}

#[test]
#[ignore = "long"]
fn large_collection_is_shared_and_freed_by_blocks() {
    let mut group = large("rpush large", " #");
    let mut draft = group.machine.draft(0, 0);
    let peak = peak_of(|| draft.command(&[b"large"], &command("lpop large"), &mut Vec::new()));
    assert!(peak < 64 << 10, "a script's write takes {peak} bytes");
    drop(draft);
    assert_eq!(failure(&mut group, command("set large replaced")), None);
    assert!(std::iter::repeat_with(|| group.machine.tidy()).take_while(|has_work| *has_work).count() > 60);
}

#[test]
#[ignore = "long"]
fn pops_and_samples_of_a_large_sorted_set_count_what_they_take() {
    let mut group = group();
    let add = |n: usize| command(&format!("zadd large 1 {n}{}", "x".repeat(1 << 20)));
    (0..66).for_each(|n| assert_eq!(failure(&mut group, limited(add(n), GIB)), None));
    for (line, expected) in
        [("zrandmember large -3", None), ("zrandmember large -1000", Some(Failure::NoRoom))]
    {
        let mut entry = transaction(&[], &[&command(line)]);
        limit_entry_at(&mut entry, MIB, 7);
        limit_collections(&mut entry, GIB);
        assert_eq!(failure(&mut group, entry), expected, "{line}");
    }
    assert_eq!(failure(&mut group, limited(command("zpopmin large 66"), GIB)), Some(Failure::ReplyTooLarge));
    assert_eq!(failure(&mut group, limited(command("zpopmax large"), GIB)), None);
    // The other 65 MiB are still there, and a released entry has no room even for an overwrite.
    assert_eq!(failure(&mut group, add(0)), Some(Failure::KeyFull));
}

#[test]
#[ignore = "long"]
fn trimming_a_large_stream_costs_what_it_removes() {
    let mut group = group();
    for _ in 0..70 {
        assert_eq!(
            failure(&mut group, limited(command(&format!("xadd large * f {}", "x".repeat(1 << 20))), GIB)),
            None
        );
    }
    let add = command("xadd large maxlen ~ 10000 * event waiting");
    let mut draft = group.machine.draft(0, 0);
    draft.limit_collections(GIB);
    draft.command(&[b"large"], &add, &mut Vec::new());
    assert!(draft.work() < 50_000, "{} ns", draft.work());
    drop(draft);
    // A second stream needs an allowance.
    let copy = limited(command("copy large other"), GIB);
    assert_eq!(failure(&mut group, copy), None);
    let mut entry = transaction(&[], &[&add[..], &command("xtrim other maxlen 10000")].repeat(100));
    limit_entry_at(&mut entry, 16 * MIB, 7);
    limit_collections(&mut entry, GIB);
    assert_eq!(failure(&mut group, entry), None);
}

#[test]
#[ignore = "long"]
fn call_that_would_go_through_too_much_of_a_large_collection_is_refused() {
    let mut group = group();
    for _ in 0..25 {
        assert_eq!(
            failure(&mut group, limited(command(&format!("rpush l a {}", "x".repeat(8 << 20))), GIB)),
            None
        );
    }
    assert_eq!(failure(&mut group, limited(command("lrem l 0 a"), GIB)), Some(Failure::EntryTooLarge));
    assert_eq!(failure(&mut group, limited(command("lrem l 1 a"), GIB)), None);
    // A pop reads no more of the 200 MiB than fits into a reply.
    let pop = limited(command("lpop l 50"), GIB);
    let peak = peak_of(|| assert_eq!(failure(&mut group, pop), Some(Failure::ReplyTooLarge)));
    assert!(peak < 100 << 20, "{peak}");
}

#[test]
fn compressed_entry_does_what_the_original_does() {
    let steps = Vec::from_iter((0..300).map(|n| command(&format!("xadd s * job {n:0200}"))));
    let entry = limited(transaction(&[], &Vec::from_iter(steps.iter().map(Vec::as_slice))), GIB);
    assert_eq!(compress_entry(&entry, 1_000), None);
    assert_eq!(compress_entry(&transaction(&[], &[&command(&format!("set k {:09000}", 0))]), 8_000), None);
    let compressed = compress_entry(&entry, 8_000).unwrap();
    let (mut plain, mut group) = (group(), group());
    assert!(
        group.machine.may_grow(&compressed)
            && group.machine.built_bytes_max(&compressed, 0) > entry.len() as u64
    );
    assert!(plain.apply(entry) == group.apply(compressed.clone()));
    assert_eq!(
        [group.machine.digest(0), group.stored.digest(&group.rows).unwrap()],
        [plain.machine.digest(0); 2]
    );
    for len in 11..compressed.len() {
        assert_eq!(failure(&mut group, compressed[..len].to_vec()), Some(Failure::Malformed));
    }
}
