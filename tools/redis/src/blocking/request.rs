//! A blocking command: what it waits for, and the non-blocking operation that serves it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use logdrive::kv::{AnyQuery, Failure, Operation, Reply};

use super::probe::Probe;
use super::room::{Class, LineId, Room};
use crate::resp::shape::ReplyShape;

/// The keys that one command may wait for. Each step of a waiter handles all of them under the room's lock.
pub(crate) const KEYS_MAX: usize = 1_024;

/// The approximate memory of a waiter, and of each of its keys, beyond the arguments.
const WAITER_BYTES: usize = 512;
const KEY_BYTES: usize = 512;

/// A parsed blocking command.
#[derive(Debug)]
pub(crate) struct Request {
    /// LMPOP, ZMPOP, LMOVE or RPOPLPUSH.
    pub(crate) operation: Operation,
    /// The keys to take from, in order of priority.
    pub(crate) keys: Vec<Arc<[u8]>>,
    /// The operation's other arguments.
    pub(crate) options: Vec<Vec<u8>>,
    /// The most elements that it takes.
    pub(crate) count: u32,
    pub(crate) shape: ReplyShape,
    /// `None` for ever.
    pub(crate) timeout: Option<Duration>,
}

impl Request {
    /// Drops the repetitions of keys, which change nothing.
    pub(crate) fn drop_repeated_keys(&mut self) {
        let mut seen = BTreeSet::new();
        self.keys.retain(|key| seen.insert(key.clone()));
    }

    /// One line for each key.
    pub(crate) fn lines(&self) -> impl Iterator<Item = LineId> {
        let class = if self.operation == Operation::ZMPop { Class::Sorted } else { Class::List };
        self.keys.iter().map(move |key| (key.clone(), class.clone()))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let keys: usize = self.keys.iter().map(|key| key.len() + KEY_BYTES).sum();
        WAITER_BYTES + keys + self.options.iter().map(Vec::len).sum::<usize>()
    }

    /// Passes `then` the operation's arguments for the keys at these positions.
    pub(crate) fn with_arguments<R>(&self, chosen: &[usize], then: impl FnOnce(&[&[u8]]) -> R) -> R {
        let count = chosen.len().to_string();
        let counted = (!self.moves()).then_some(count.as_bytes());
        let keys = chosen.iter().map(|at| &*self.keys[*at]);
        then(&Vec::from_iter(counted.into_iter().chain(keys).chain(self.options.iter().map(Vec::as_slice))))
    }

    pub(crate) fn probe(&self, room: &Room) -> Vec<u8> {
        let operation = if self.operation == Operation::ZMPop { Operation::ZCard } else { Operation::LLen };
        let mut probe = Probe::begin(room);
        self.keys
            .iter()
            .for_each(|key| Probe::add(&mut probe, AnyQuery::Call { operation, arguments: &[key] }));
        probe
    }

    /// How many elements a probe has found in each key, or the error that ends the command.
    pub(crate) fn read_probe(&self, reply: &[u8], is_first: bool) -> Result<Vec<u64>, Vec<u8>> {
        let mut found = Vec::new();
        for reply in Probe::replies(reply).into_iter().flatten() {
            found.push(match Reply::decode(reply) {
                Ok(Reply::Integer(len)) => len.unsigned_abs(),
                // As in Redis, a key that gets another type later is merely not ready.
                Ok(Reply::Failed(failure)) if is_first && found.iter().all(|len| *len == 0) => {
                    return Err(failure.to_string().into());
                }
                _ => 0,
            });
        }
        if found.len() == self.keys.len() { Ok(found) } else { Err(UNSUPPORTED.into()) }
    }

    /// Whether a take has come too late, and changed nothing.
    pub(crate) fn has_missed(&self, reply: &[u8]) -> bool {
        match Reply::decode(reply) {
            Ok(Reply::Nil) => true,
            // For a move, it is more likely that the destination has the wrong type.
            Ok(Reply::Failed(Failure::WrongType)) => !self.moves(),
            _ => false,
        }
    }

    fn moves(&self) -> bool {
        matches!(self.operation, Operation::LMove | Operation::RPopLPush)
    }
}

const UNSUPPORTED: &str = "ERR this node's state machine does not support blocking commands";
