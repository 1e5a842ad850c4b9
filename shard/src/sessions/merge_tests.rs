use super::*;
use crate::{GroupId, Intent, LogIndex};

const EXPIRY_MILLIS: u64 = 1_000;

fn entry(time_millis: u64, op: SessionOp<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    SessionEntry { time_millis, expires_after_millis: EXPIRY_MILLIS, op }.encode_pooled(&mut bytes);
    bytes
}

fn open(table: &mut SessionTable, index: u64, id: u64, time: u64) {
    assert_eq!(table.admit_with_id(index, id, &entry(time, SessionOp::Open)), Admitted::Opened(id));
}

/// Returns the index at which the command has executed.
fn run(table: &mut SessionTable, index: u64, time: u64, call: (u64, u64)) -> Result<u64, SessionRefused> {
    run_answered(table, index, time, call, 1)
}

fn run_answered(
    table: &mut SessionTable,
    index: u64,
    time: u64,
    call: (u64, u64),
    answered_below: u64,
) -> Result<u64, SessionRefused> {
    let op = SessionOp::Command { session: call.0, sequence: call.1, answered_below, command: b"x" };
    match table.admit(index, &entry(time, op)) {
        Admitted::Execute { key, .. } => table.executed(key, &[7; 600]),
        Admitted::Again { index, .. } => return Ok(index),
        Admitted::Refused(refused) => return Err(refused),
        other => panic!("{other:?}"),
    }
    Ok(index)
}

fn close(table: &mut SessionTable, index: u64, session: u64) {
    assert_eq!(table.admit(index, &entry(0, SessionOp::Close { session })), Admitted::Closed);
}

/// Returns the child's table. A store forks it before the parent applies the entry.
fn split(parent: &mut SessionTable) -> SessionTable {
    let child = parent.for_child(LogIndex(2));
    parent.follow(Some(&Intent::Split { child: GroupId(9), argument: Vec::new(), reserved_at: LogIndex(2) }));
    child
}

fn hold(table: &mut SessionTable, name: &str, position: u64, bytes_max: u64) -> Result<(), SessionRefused> {
    let mut entry = Vec::new();
    Consumer::new(name.as_bytes(), LogIndex(position), bytes_max).unwrap().encode(&mut entry);
    if let Admitted::Refused(refused) = table.admit(1, &entry) { Err(refused) } else { Ok(()) }
}

fn reloaded(table: &SessionTable) -> SessionTable {
    let mut bytes = Vec::new();
    table.encode(&mut bytes);
    assert!(SessionTable::decode(&bytes[..bytes.len() - 1]).is_err());
    let loaded = SessionTable::decode(&bytes).unwrap();
    assert_eq!(loaded, *table);
    loaded
}

fn merged(mut left: SessionTable, right: &SessionTable, index: u64) -> SessionTable {
    left.absorb(reloaded(right), GroupId(9), LogIndex(index));
    reloaded(&left)
}

#[test]
fn merged_table_knows_the_commands_of_both_halves() {
    let mut left = SessionTable::default();
    open(&mut left, 1, 1, 0);
    let mut right = split(&mut left);
    open(&mut left, 2, 2, 0);
    // The right table's clock is far ahead.
    assert_eq!(run(&mut right, 2, 900, (1, 2)), Ok(2));
    open(&mut right, 3, 1003, 1_800);
    assert_eq!(run(&mut right, 4, 1_800, (1003, 1)), Ok(4));
    assert_eq!(run(&mut left, 3, 0, (1, 1)), Ok(3));
    let mut table = merged(left, &right, 10);
    assert_eq!(table.absorbed(), [(LogIndex(10), GroupId(9))]);
    let retries = [(11, (1, 1)), (12, (1, 2)), (13, (1003, 1)), (14, (2, 1)), (15, (1, 3))];
    assert_eq!(retries.map(|(index, call)| run(&mut table, index, 900, call)), [3, 2, 4, 14, 15].map(Ok));
}

#[test]
fn session_that_one_half_has_forgotten_ends_with_the_merge() {
    let mut kept = SessionTable::default();
    open(&mut kept, 1, 1, 0);
    let mut expired = split(&mut kept);
    assert_eq!(run(&mut expired, 2, 0, (1, 1)), Ok(2));
    open(&mut expired, 3, 1003, 2 * EXPIRY_MILLIS);
    for mut table in [merged(kept.clone(), &expired, 10), merged(expired, &kept, 10)] {
        assert_eq!(run(&mut table, 11, 0, (1, 1)), Err(SessionRefused::Unknown { session: 1 }));
        assert_eq!(run(&mut table, 12, 0, (1003, 1)), Ok(12));
    }
}

#[test]
fn session_that_has_passed_what_the_other_half_forgot_continues() {
    let mut left = SessionTable::default();
    [1, 2].into_iter().for_each(|id| open(&mut left, id, id, 0));
    [1, 2].into_iter().for_each(|id| _ = run(&mut left, 2 + id, 0, (id, 1)));
    let mut right = split(&mut left);
    assert_eq!(run(&mut right, 5, 0, (1, 2)), Ok(5));
    assert_eq!(run_answered(&mut left, 5, 0, (1, 3), 3), Ok(5));
    [1, 2].into_iter().for_each(|id| close(&mut right, 5 + id, id));
    for mut table in [merged(left.clone(), &right, 10), merged(right, &left, 10)] {
        assert!(matches!(run(&mut table, 11, 0, (1, 2)), Err(SessionRefused::Sequence { .. })));
        assert_eq!([run(&mut table, 12, 0, (1, 3)), run(&mut table, 13, 0, (2, 1))], [Ok(5), Ok(4)]);
    }
}

#[test]
fn answered_command_is_not_revived_by_a_merge() {
    let mut left = SessionTable::default();
    open(&mut left, 1, 1, 0);
    let (mut right, first) = (split(&mut left), ORDERED_FIRST);
    assert_eq!(run_answered(&mut right, 2, 0, (1, first), first), Ok(2));
    // This leaves the session without a command in the pool.
    assert_eq!(run_answered(&mut right, 3, 0, (1, first + 2), first + 1), Err(SessionRefused::OutOfOrder));
    close(&mut right, 4, 1);
    let retry = run_answered(&mut merged(left, &right, 10), 11, 0, (1, first), first);
    assert_eq!(retry, Err(SessionRefused::Unknown { session: 1 }));
}

#[test]
fn long_history_ends_only_sessions_that_are_older_than_its_notes() {
    let mut left = SessionTable::default();
    open(&mut left, 1, 1, 0);
    let mut right = split(&mut left);
    assert_eq!(run(&mut right, 2, 0, (1, 1)), Ok(2));
    close(&mut right, 3, 1);
    for id in 2..5_000 {
        open(&mut right, 3 * id, id, 1);
        right.share_sessions();
        run(&mut right, 3 * id + 1, 1, (id, 1)).unwrap();
        close(&mut right, 3 * id + 2, id);
    }
    assert_eq!(right.merges.ended.highest.len(), sharing::ENDED_MAX);
    (10_000..10_100).for_each(|id| open(&mut left, id, id, 2));
    split(&mut left);
    (10_100..10_200).for_each(|id| open(&mut left, id, id, 2));
    let mut table = merged(left, &right, 20_000);
    assert_eq!(table.len(), 200);
    assert_eq!(run(&mut table, 20_001, 2, (1, 1)), Err(SessionRefused::Unknown { session: 1 }));
}

#[test]
fn session_from_before_level_6_continues_only_if_both_halves_have_it() {
    let old = |op| {
        let mut bytes = Vec::new();
        SessionEntry { time_millis: 0, expires_after_millis: EXPIRY_MILLIS, op }.encode(&mut bytes);
        bytes
    };
    let mut left = SessionTable::default();
    [1, 2].into_iter().for_each(|index| _ = left.admit(index, &old(SessionOp::Open)));
    let mut right = split(&mut left);
    for session in [1, 2] {
        let command = old(SessionOp::Command { session, sequence: 1, answered_below: 1, command: b"x" });
        let Admitted::Execute { key, .. } = right.admit(2 + session, &command) else { panic!() };
        right.executed(key, b"");
    }
    right.admit(5, &old(SessionOp::Close { session: 1 }));
    for table in [&left, &right] {
        let mut bytes = Vec::new();
        table.encode(&mut bytes);
        assert_eq!(bytes[0], 1, "every release reads it");
    }
    let mut table = merged(left, &right, 10);
    assert_eq!(run(&mut table, 11, 0, (1, 1)), Err(SessionRefused::Unknown { session: 1 }));
    assert_eq!(run(&mut table, 12, 0, (2, 1)), Ok(4));
}

#[test]
fn no_command_runs_twice_in_random_splits_and_merges() {
    for seed in 0..40 {
        let mut random = crate::Random::new(seed);
        // Each table has some keys. A command's key is its sequence number modulo 6.
        let mut groups = vec![(SessionTable::default(), vec![0, 1, 2, 3, 4, 5])];
        let (mut sent, mut ran) = (Vec::<(u64, u64, u64)>::new(), std::collections::BTreeSet::new());
        let mut sessions = Vec::<(u64, u64)>::new();
        for index in 1..600 {
            let at = random.below(groups.len() as u64) as usize;
            let recent = sessions.len().saturating_sub(1 + random.below(4) as usize);
            match (random.below(16), sessions.get_mut(recent)) {
                (0, _) | (_, None) => {
                    open(&mut groups[at].0, index, index, 0);
                    sessions.push((index, 0));
                }
                (1, _) if groups[at].1.len() > 1 => {
                    let (table, keys) = &mut groups[at];
                    let child = (split(table), keys.split_off(keys.len() / 2));
                    groups.push(child);
                }
                (2, _) if at > 0 => {
                    let (right, keys) = groups.remove(at);
                    groups[at - 1].0.absorb(right, GroupId(9), LogIndex(index));
                    groups[at - 1].1.extend(keys);
                }
                (3, Some(&mut (session, _))) => {
                    _ = groups[at].0.admit(index, &entry(0, SessionOp::Close { session }))
                }
                (draw, Some((session, last))) => {
                    if draw < 8 || sent.is_empty() {
                        *last += 1;
                        sent.push((*session, *last, last.saturating_sub(random.below(3))));
                    }
                    let back = if draw < 8 { 0 } else { random.below(30) as usize };
                    let (session, sequence, floor) = sent[sent.len().saturating_sub(1 + back)];
                    let (table, _) =
                        groups.iter_mut().find(|(_, keys)| keys.contains(&(sequence % 6))).unwrap();
                    let is_run = run_answered(table, index, 0, (session, sequence), floor) == Ok(index);
                    assert!(!is_run || ran.insert((session, sequence)), "seed {seed}, index {index}");
                }
            }
        }
    }
}

#[test]
fn merge_keeps_all_consumers_even_beyond_the_limit() {
    let (mut left, mut right) = (SessionTable::default(), SessionTable::default());
    (0..CONSUMERS_MAX).for_each(|n| hold(&mut left, &n.to_string(), 3, 5).unwrap());
    ["0", "new"].into_iter().for_each(|name| hold(&mut right, name, 2, 9).unwrap());
    let mut table = merged(left, &right, 10);
    let held = |at: usize| (table.consumers()[at].position.0, table.consumers()[at].bytes_max);
    assert_eq!([0, 1, CONSUMERS_MAX].map(held), [(3, 9), (3, 5), (11, 9)]);
    assert_eq!(hold(&mut table, "more", 2, 9), Err(SessionRefused::TooManyConsumers));
}

#[test]
fn two_full_tables_merge_within_the_limits() {
    let full = |first_id: u64| {
        let mut table = SessionTable::default();
        for n in 0..SESSIONS_MAX as u64 {
            open(&mut table, 2 * n + 1, first_id + n, 0);
            run(&mut table, 2 * n + 2, 0, (first_id + n, 1)).unwrap();
        }
        table
    };
    let table = merged(full(1), &full(5_000), 9_000);
    assert_eq!(table.len(), SESSIONS_MAX);
    assert!(table.bytes() <= SESSION_REPLY_BYTES_MAX);
}

#[test]
fn parcel_survives_a_snapshot_and_restarts_at_offset_zero() {
    let mut table = SessionTable::default();
    for (offset, bytes) in [(0, &b"old"[..]), (0, b"ab"), (2, b"cd"), (9, b"gap")] {
        let mut entry = Vec::new();
        ParcelPiece { time_millis: 5, offset, bytes }.encode(&mut entry);
        assert_eq!(table.admit(1, &entry), Admitted::KeptAlive);
        table = reloaded(&table);
    }
    assert_eq!((table.take_parcel(), table.now_millis()), (b"abcd".to_vec(), 5));
}

#[test]
fn newest_bookmark_outlives_advances_splits_and_merges_but_no_release() {
    let offer = |table: &mut SessionTable, serial, named: &[u8]| {
        table.admit(1, &crate::Bookmark::encode_entry(serial, named).unwrap()) == Admitted::KeptAlive
    };
    let keep = |table: &mut SessionTable, name: &[u8], bytes_max| {
        let mut entry = Vec::new();
        Consumer::new(name, LogIndex(1), bytes_max).unwrap().encode(&mut entry);
        table.admit(1, &entry);
    };
    for is_in_child in [false, true] {
        let mut left = SessionTable::default();
        [b"a", b"b"].into_iter().for_each(|name| keep(&mut left, name, 9));
        assert!(offer(&mut left, 5, b"\x01afirst") && offer(&mut left, 5, b"\x01alate"));
        let mut right = left.for_child(LogIndex(7));
        assert_eq!(right.consumers()[0].bookmark(), Some(&b"first"[..]));
        offer(if is_in_child { &mut right } else { &mut left }, 8, b"\x01asecond");
        left.absorb(right, GroupId(2), LogIndex(20));
        keep(&mut left, b"a", 10);
        assert_eq!(left.consumers()[0].bookmark(), Some(&b"second"[..]));

        let members = Vec::from_iter(is_in_child.then_some((crate::NodeId(1), true)));
        left.admit(21, &crate::Difference { index: LogIndex(3), members }.encode_entry());
        let mut bytes = Vec::new();
        left.encode(&mut bytes);
        assert_eq!(SessionTable::decode(&bytes).as_ref(), Ok(&left));

        keep(&mut left, b"a", 0);
        offer(&mut left, 30, b"\x01athird");
        assert_eq!(Vec::from_iter(left.consumers().iter().map(Consumer::bookmark)), [None]);
    }
    assert_eq!(crate::Bookmark::encode_entry(1, b"\x09short"), None);
}
