use super::*;
use crate::{GroupId, LogIndex};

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
    let op = SessionOp::Command { session: call.0, sequence: call.1, answered_below: 1, command: b"x" };
    match table.admit(index, &entry(time, op)) {
        Admitted::Execute { key, .. } => table.executed(key, &[7; 600]),
        Admitted::Again { index, .. } => return Ok(index),
        Admitted::Refused(refused) => return Err(refused),
        other => panic!("{other:?}"),
    }
    Ok(index)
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
    let mut right = left.for_child(LogIndex(2));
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
    let mut expired = kept.for_child(LogIndex(2));
    assert_eq!(run(&mut expired, 2, 0, (1, 1)), Ok(2));
    open(&mut expired, 3, 1003, 2 * EXPIRY_MILLIS);
    for mut table in [merged(kept.clone(), &expired, 10), merged(expired, &kept, 10)] {
        assert_eq!(run(&mut table, 11, 0, (1, 1)), Err(SessionRefused::Unknown { session: 1 }));
        assert_eq!(run(&mut table, 12, 0, (1003, 1)), Ok(12));
    }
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
