use super::*;
use crate::Random;

/// A table that is fed pooled commands. The reply to a command has as many bytes as the number in it says.
#[derive(Default)]
struct Replica {
    table: SessionTable,
    index: u64,
    executed: Vec<SessionKey>,
}

fn entry(op: SessionOp<'_>) -> Vec<u8> {
    let mut bytes = Vec::new();
    SessionEntry { time_millis: 5, expires_after_millis: 1000, op }.encode_pooled(&mut bytes);
    bytes
}

fn command(session: u64, sequence: u64, answered_below: u64, reply_bytes: u64) -> Vec<u8> {
    entry(SessionOp::Command { session, sequence, answered_below, command: &reply_bytes.to_le_bytes() })
}

impl Replica {
    fn with_sessions(count: usize) -> Replica {
        let mut replica = Replica::default();
        replica.apply(&vec![entry(SessionOp::Open); count]);
        replica
    }

    fn apply(&mut self, batch: &[Vec<u8>]) {
        let mut admitted = Vec::new();
        for entry in batch {
            self.index += 1;
            if let Admitted::Execute { key, command } = self.table.admit(self.index, entry) {
                admitted.push((key, u64::from_le_bytes(command.try_into().unwrap())));
            }
        }
        for (key, reply_bytes) in admitted {
            self.table.executed(key, &vec![0; reply_bytes as usize]);
            self.executed.push(key);
        }
    }

    /// The length of the reply that a retry gets.
    fn retry(&mut self, session: u64, sequence: u64) -> Result<usize, SessionRefused> {
        self.index += 1;
        match self.table.admit(self.index, &command(session, sequence, 1, 0)) {
            Admitted::Again { reply, .. } => Ok(reply.len()),
            Admitted::Refused(refused) => Err(refused),
            other => panic!("{other:?}"),
        }
    }

    fn encoded(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.table.encode(&mut bytes);
        bytes
    }
}

#[test]
fn excess_replies_affect_only_largest_session() {
    let mut replica = Replica::with_sessions(21);
    (1..=20).for_each(|session| replica.apply(&[command(session, 1, 1, 10_000)]));
    let sizes = [1_100_000, 1_000_000, 400_000, 500_000, 7];
    (1..).zip(sizes).for_each(|(sequence, bytes)| replica.apply(&[command(21, sequence, 1, bytes)]));
    assert!((1..=20).all(|session| replica.retry(session, 1) == Ok(10_000)));
    let dropped = |bytes| Err(SessionRefused::ReplyDropped { bytes });
    let retries = [1, 2, 3, 4, 5].map(|sequence| replica.retry(21, sequence));
    assert_eq!(retries, [dropped(1_100_000), dropped(1_000_000), Ok(400_000), dropped(500_000), Ok(7)]);
    assert_eq!(replica.table.len(), 21);
}

#[test]
fn full_windows_of_small_replies_end_no_session() {
    let mut replica = Replica::with_sessions(300);
    for session in 1..=300 {
        let window: Vec<_> = (1..=SESSION_WINDOW).map(|sequence| command(session, sequence, 1, 0)).collect();
        replica.apply(&window);
    }
    assert_eq!((replica.table.len(), replica.table.bytes()), (300, SESSION_REPLY_BYTES_MAX));
    assert_eq!(SessionTable::decode(&replica.encoded()), Ok(replica.table));
}

#[test]
fn a_command_executes_once_across_both_forms_of_its_entry() {
    let mut replica = Replica::default();
    let old = |op: SessionOp<'_>| {
        let mut bytes = Vec::new();
        SessionEntry { time_millis: 5, expires_after_millis: 1000, op }.encode(&mut bytes);
        bytes
    };
    let unpooled = |sequence| {
        old(SessionOp::Command { session: 1, sequence, answered_below: 1, command: &3_u64.to_le_bytes() })
    };
    replica.apply(&[old(SessionOp::Open), unpooled(1), command(1, 1, 1, 3)]);
    assert_eq!(replica.encoded()[0], 1, "every release reads a table without pooled commands");
    replica.apply(&[command(1, 2, 1, 3), unpooled(2)]);
    assert_eq!((replica.executed.len(), replica.retry(1, 1), replica.retry(1, 2)), (2, Ok(3), Ok(3)));
    assert_eq!(SessionTable::decode(&replica.encoded()), Ok(replica.table));
}

/// Commands of four sessions that acknowledge replies late, and now and then close.
fn random_entry(random: &mut Random, step: u64) -> Vec<u8> {
    let (session, sequence) = (1 + random.below(4), 1 + step / 4 + random.below(3));
    match random.below(100) {
        0 => entry(SessionOp::Close { session }),
        _ => command(session, sequence, sequence.saturating_sub(random.below(4)), random.below(500_000)),
    }
}

#[test]
fn replicas_drop_same_replies_regardless_of_batching() {
    let mut dropped = 0;
    for seed in 0..20 {
        let mut random = Random::new(seed);
        let (mut singly, mut batched) = (Replica::with_sessions(4), Replica::with_sessions(4));
        for _ in 0..15 {
            let steps = singly.index..singly.index + 1 + random.below(12);
            let batch: Vec<_> = steps.map(|step| random_entry(&mut random, step)).collect();
            batch.chunks(1).for_each(|entry| singly.apply(entry));
            batched.apply(&batch);
            assert!(singly.table == batched.table && singly.executed == batched.executed, "seed {seed}");
            assert!(batched.table.bytes() <= SESSION_REPLY_BYTES_MAX);
            batched.table = SessionTable::decode(&batched.encoded()).unwrap();
            dropped += batched.table.pool.commands().filter(|it| matches!(it.1, Reply::Dropped(_))).count();
        }
    }
    assert!(dropped > 100, "{dropped}");
}

#[test]
fn damaged_pool_decode_never_panics() {
    let mut replica = Replica::with_sessions(2);
    replica.apply(&[command(1, 1, 1, 3), command(1, 2, 1, 2 << 20), command(2, 1, 1, 0)]);
    let table = replica.encoded();
    assert!((0..table.len()).all(|len| SessionTable::decode(&table[..len]).is_err()));
    for bit in 0..table.len() * 8 {
        let mut damaged = table.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        if let Ok(table) = SessionTable::decode(&damaged) {
            let mut replica = Replica { table, index: 9, ..Replica::default() };
            replica.apply(&[1, 2].map(|session| entry(SessionOp::Close { session })));
            assert_eq!(replica.table.bytes(), 0, "bit {bit}");
        }
    }
}
