//! What a draft needs to stand in for a transaction: watched keys, steps, and parts that can be discarded.

use std::cell::RefCell;

use super::Draft;
use crate::keys;
use crate::keyspace::Step;
use crate::record::Record;
use crate::reply::{Failure, Reply, put_values};
use crate::table::Table;

impl Draft<'_> {
    /// Whether a transaction would accept this version of a key, before any command has run.
    pub fn is_unchanged(&mut self, key: &[u8], version: u64) -> bool {
        let (fetched, clock) = (self.fetch.and_then(|fetch| fetch(key)), self.copy.clock());
        let record = fetched.as_ref().or_else(|| self.group.record(key));
        self.saw_expired |= record.is_some_and(|record| !record.is_live(clock));
        let record = record.filter(|record| record.is_live(clock));
        self.group.watches.is_unchanged(key, record.is_some(), version)
            || record.map_or(0, Record::version) == version
    }

    /// Runs a step of a transaction and appends its reply. Returns the keys of a command, or `None` for a read.
    ///
    /// The strings that it copies and what it adds are taken from `room_bytes`. If that reaches 0, the step may not have run.
    pub fn step<'s>(
        &mut self,
        step: &'s [u8],
        room_bytes: &mut u64,
        reply: &mut Vec<u8>,
    ) -> Option<Vec<&'s [u8]>> {
        let (mut keys, decoded) = (Vec::new(), Step::decode(step));
        let mut take = |key, _| {
            let known = self.copy.len();
            self.take(&[key]);
            let copied = self.copy.get(key).filter(|_| self.copy.len() > known).map_or(0, <[u8]>::len);
            *room_bytes = room_bytes.saturating_sub(copied as u64);
            keys.push(key);
            if *room_bytes == 0 { Err(()) } else { Ok(()) }
        };
        match decoded {
            Some(Step::Command(command)) => {
                keys::of_command(command, &mut take).ok()?;
                let before = self.copy.state_bytes();
                self.command(&keys, step, reply);
                *room_bytes = room_bytes.saturating_sub(self.copy.state_bytes().saturating_sub(before));
                return Some(keys);
            }
            Some(Step::Query(query)) => {
                keys::of_query(query, &mut take).ok()?;
                self.query(&keys, step, reply);
            }
            None => Reply::Failed(Failure::Malformed).encode(reply),
        }
        None
    }

    /// Appends the reply of a transaction whose steps have these replies.
    pub fn put_replies(replies: &[Vec<u8>], out: &mut Vec<u8>) {
        put_values(out, replies.iter().map(Some));
    }

    /// Passes `run` a draft of this draft. What it changes is lost, but the keys that it accesses are [watched](Draft::watched) here.
    pub fn nested<R>(&mut self, run: impl FnOnce(Draft<'_>) -> R) -> R {
        let mut empty = Table::default();
        empty.set_clock(self.copy.group_clock());
        self.seed = self.seed.wrapping_add(1);
        // Each nested draft makes other random choices.
        empty.begin(self.seed >> 1, false);
        let (seed, saw_time, outer) = (self.seed, self.saw_time.clone(), RefCell::new(self));
        let fetch = |key: &[u8]| {
            let mut outer = outer.borrow_mut();
            outer.take(&[key]);
            outer.copy.record(key).cloned()
        };
        let survey = |request: &[u8], reply: &mut Vec<u8>| {
            outer.borrow_mut().survey(request, reply);
            false
        };
        run(Draft { saw_time, ..Draft::new(&empty, 0, seed) }.reading_from(&fetch).surveying(&survey))
    }
}
