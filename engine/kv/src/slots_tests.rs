use logdrive_api::{ApplyEntry, BadSnapshot, Replies, StateMachine};
use logdrive_shard::LogIndex;

use super::*;
use crate::{AnyCommand, AnyQuery, Command, Condition, Expiry, KvMachine, KvView, Operation, Query, Reply};

/// Keys of the slots 3,300, 7,365 and 15,495.
const KEYS: [&[u8]; 3] = [b"b", b"c", b"a"];

fn encoded(command: AnyCommand<'_>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.encode(&mut payload);
    payload
}

fn increment(key: &[u8]) -> Vec<u8> {
    encoded(Command::Increment { key, by: 1 }.into())
}

fn apply(machine: &mut KvMachine, payload: &[u8]) -> Vec<u8> {
    let mut replies = Replies::default();
    machine.apply(&[ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(1), payload }], &mut replies);
    replies.get(0).to_vec()
}

fn filled() -> KvMachine {
    let mut machine = KvMachine::new();
    machine.open(&[GroupId(1)]);
    KEYS.iter().for_each(|key| _ = apply(&mut machine, &increment(key)));
    machine
}

fn loaded(bytes: &[u8]) -> Result<KvMachine, BadSnapshot> {
    let mut machine = filled();
    let mut loading = machine.begin_load(0);
    bytes.chunks(5).try_for_each(|part| machine.load_part(&mut loading, part))?;
    machine.finish_load(0, loading).map(|()| machine)
}

fn written(machine: &KvMachine, mut view: KvView) -> Vec<u8> {
    let mut bytes = Vec::new();
    while !machine.write_view(&mut view, 64, &mut bytes) {}
    bytes
}

fn split(machine: &mut KvMachine, child: u64, slots: Range<u16>, at: u16) -> KvMachine {
    let argument = Split::new(slots, at).unwrap().encode();
    assert!(machine.accepts_split(0, &argument));
    let state = machine.split(0, GroupId(child), &argument).unwrap();
    assert!(!machine.accepts_split(0, &argument), "a repeated split is refused");
    loaded(&state).unwrap()
}

#[test]
fn moved_key_is_redirected_towards_its_owner() {
    let mut lower = filled();
    assert!(!lower.has_split());
    let upper = split(&mut lower, 2, 0..SLOTS, 10_000);
    let middle = split(&mut lower, 3, 0..10_000, 5_000);
    assert!(lower.has_split() && middle.has_split());
    for (machine, key) in [&lower, &middle, &upper].into_iter().zip(KEYS) {
        assert_eq!((machine.len(0), machine.get(0, key)), (1, Some(&b"1"[..])));
        assert_eq!(machine.entry_moved(0, &increment(key)), None);
    }
    let mut get = Vec::new();
    Query::Get { key: b"a" }.encode(&mut get);
    let pop = encoded(AnyCommand::Call { operation: Operation::LMPop, arguments: &[b"1", b"a", b"left"] });
    for payload in [increment(b"a"), pop, encoded(AnyCommand::Transaction { watched: &[], steps: &[&get] })] {
        assert_eq!(lower.entry_moved(0, &payload), Some(GroupId(3)));
        assert_eq!(middle.entry_moved(0, &payload), Some(GroupId(2)));
    }
    assert_eq!(middle.query_moved(0, &get), Some(GroupId(2)));
}

#[test]
fn a_split_keeps_expiries_collections_versions_and_earlier_views() {
    let mut parent = filled();
    apply(
        &mut parent,
        &encoded(AnyCommand::Call { operation: Operation::SAdd, arguments: &[b"{a}s", b"x"] }),
    );
    let (condition, expiry) = (Condition::Always, Expiry::At(99));
    apply(
        &mut parent,
        &encoded(AnyCommand::SetFor { key: b"a", value: b"v", condition, get: false, expiry }),
    );
    let versions = |machine: &KvMachine| {
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        AnyQuery::Versions { keys: &[b"a", b"{a}s"] }.encode(&mut request);
        machine.query(0, &request, &mut reply);
        reply
    };
    let (before, digest, view) = (versions(&parent), parent.digest(0), parent.freeze(0));
    let child = split(&mut parent, 2, 0..SLOTS, 10_000);
    assert_eq!(versions(&child), before);
    assert_eq!((parent.next_end(None), child.next_end(None)), (None, Some((99, 0))));
    assert_eq!(loaded(&written(&parent, view)).unwrap().digest(0), digest);
}

#[test]
fn ownership_survives_a_flush_and_a_snapshot_and_is_checked_on_load() {
    let mut parent = filled();
    split(&mut parent, 2, 0..SLOTS, 10_000);
    apply(&mut parent, &encoded(AnyCommand::Clear));
    let view = parent.freeze(0);
    let mut bytes = written(&parent, view);
    let (restored, mut reply) = (loaded(&bytes).unwrap(), Vec::new());
    restored.query(0, OWNERSHIP_QUERY, &mut reply);
    assert_eq!(Ownership::decode(&reply), Some(Ownership { first: 0, end: 10_000, next: 2 }));
    assert_eq!(restored.digest(0), parent.digest(0));
    bytes[10] ^= 1;
    assert!(matches!(loaded(&bytes), Err(BadSnapshot::Digest { .. })));
}

#[test]
fn a_transaction_aborts_if_a_watched_key_went_to_the_other_half() {
    let mut parent = filled();
    split(&mut parent, 2, 0..SLOTS, 10_000);
    let payload = encoded(AnyCommand::Transaction { watched: &[(b"{a}new", 0)], steps: &[&increment(b"b")] });
    assert_eq!(parent.entry_moved(0, &payload), None);
    assert_eq!(Reply::decode(&apply(&mut parent, &payload)), Ok(Reply::Nil));
}

#[test]
fn key_slots_match_redis_cluster_spec() {
    assert_eq!(crc16(b"123456789"), 0x31C3);
    assert_eq!(slot_of(b"foo"), 12182);
    assert_eq!(slot_of(b""), 0);
    assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
    assert_eq!(slot_of(b"foo{}{bar}"), crc16(b"foo{}{bar}") & 0x3FFF);
    assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
    assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
    assert_eq!(slot_of(b"foo{bar"), crc16(b"foo{bar") & 0x3FFF);
}

#[test]
fn cut_fits_a_parent_with_any_end_that_reaches_it() {
    let cut = Split::decode(&Split::cut(10, 50).unwrap().encode()).unwrap();
    let parent = |first, end| Some(Ownership { first, end, next: 7 });
    assert!(cut.fits(None) && cut.fits(parent(10, 90)) && cut.fits(parent(10, 50)));
    assert!(!cut.fits(parent(10, 49)) && !cut.fits(parent(0, 90)));
    assert_eq!(cut.halves(parent(10, 90), GroupId(8)).0, Ownership { first: 10, end: 50, next: 8 });
}

/// Applies a command with a timestamp.
fn apply_at(machine: &mut KvMachine, time: u64, mut payload: Vec<u8>) {
    let place = machine.time_at(&payload).unwrap();
    payload[place..place + 8].copy_from_slice(&time.to_le_bytes());
    apply(machine, &payload);
}

fn set_for(machine: &mut KvMachine, time: u64, key: &[u8], ms: i64) {
    let (mut payload, expiry) = (Vec::new(), Expiry::After(ms));
    AnyCommand::SetFor { key, value: b"v", condition: Condition::Always, get: false, expiry }
        .encode_timed(&mut payload);
    apply_at(machine, time, payload);
}

fn absorb(left: &mut KvMachine, right: &mut KvMachine) -> bool {
    let view = right.freeze(0);
    let state = written(right, view);
    let next = left.ownership(0).and_then(|own| own.next()).unwrap_or(GroupId(8));
    let is_accepted = left.accepts_merge(0, next, &state);
    assert!(!left.accepts_merge(0, next, &state[..state.len() - 1]));
    assert!(!left.accepts_merge(0, GroupId(9), &state), "a stranger whose slots may fit");
    assert_eq!(left.merge(0, next, &state).is_ok(), is_accepted);
    is_accepted
}

#[test]
fn merge_undoes_a_split_of_neighbours_only() {
    let mut lower = filled();
    let mut upper = split(&mut lower, 2, 0..SLOTS, 10_000);
    let before = lower.digest(0);
    let mut middle = split(&mut lower, 3, 0..10_000, 5_000);
    assert!(!absorb(&mut lower, &mut upper) && !absorb(&mut lower, &mut filled()));
    let (view, apart) = (lower.freeze(0), lower.digest(0));
    assert!(absorb(&mut lower, &mut middle) && !absorb(&mut lower, &mut middle));
    assert_eq!((lower.digest(0), lower.entry_moved(0, &increment(b"a"))), (before, Some(GroupId(2))));
    assert_eq!(loaded(&written(&lower, view)).unwrap().digest(0), apart, "a live view does not change");
    assert!(!absorb(&mut upper, &mut lower) && absorb(&mut lower, &mut upper));
    assert_eq!((lower.len(0), lower.ownership(0).unwrap().slots()), (3, 0..SLOTS));
}

#[test]
fn no_expired_key_returns_after_a_merge() {
    for is_left_later in [false, true] {
        let mut left = filled();
        let mut right = split(&mut left, 2, 0..SLOTS, 5_000);
        set_for(&mut left, 1_000, b"b", 500);
        set_for(&mut right, 1_000, b"c", 500);
        set_for(&mut right, 1_000, b"a", 5_000);
        let time_entry = left.time_entry().to_vec();
        apply_at(if is_left_later { &mut left } else { &mut right }, 2_000, time_entry);
        assert!(absorb(&mut left, &mut right));
        assert_eq!(KEYS.map(|key| left.get(0, key).is_some()), [false, false, true]);
        assert_eq!((left.applied_time(0), left.next_end(None)), (2_000, Some((6_000, 0))));
    }
}

#[test]
fn keys_keep_their_deadlines_when_only_one_clock_was_corrected() {
    for is_left_corrected in [false, true] {
        let mut left = filled();
        let mut right = split(&mut left, 2, 0..SLOTS, 5_000);
        let (time_entry, correction) = (left.time_entry().to_vec(), left.correction_entry().to_vec());
        let corrected = if is_left_corrected { &mut left } else { &mut right };
        apply_at(corrected, 900_000, time_entry.clone());
        apply_at(corrected, 1_000, correction);
        set_for(&mut left, 1_000, b"b", 500);
        set_for(&mut right, 1_000, b"c", 700);
        assert!(absorb(&mut left, &mut right));
        for (time, alive) in [(1_499, [true, true]), (1_500, [false, true]), (1_700, [false, false])] {
            apply_at(&mut left, time, time_entry.clone());
            assert_eq!([b"b", b"c"].map(|key| left.get(0, key).is_some()), alive, "at {time}");
        }
    }
}
