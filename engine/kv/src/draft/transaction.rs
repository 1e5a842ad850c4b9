//! What a draft needs to stand in for a transaction: watched keys, steps, and parts that can be discarded.

use std::cell::RefCell;
use std::convert::Infallible;

use super::Draft;
use crate::keys;
use crate::keyspace::Step;
use crate::record::Record;
use crate::reply::{Failure, Reply};
use crate::table::Table;

impl Draft<'_> {
    /// Whether a transaction would accept this version of a key. Ask before running any command.
    pub fn is_unchanged(&mut self, key: &[u8], version: u64) -> bool {
        self.take(&[key]);
        self.group.watches.is_unchanged(key, self.copy.record(key).map_or(0, Record::version), version)
    }

    /// Runs a step of a transaction and appends its reply. Returns the keys of a command, or `None` for a read.
    pub fn step<'s>(&mut self, step: &'s [u8], reply: &mut Vec<u8>) -> Option<Vec<&'s [u8]>> {
        let mut keys = Vec::new();
        let mut note = |key, _| {
            keys.push(key);
            Ok::<(), Infallible>(())
        };
        match Step::decode(step) {
            Some(Step::Command(command)) => {
                let Ok(()) = keys::of_command(command, &mut note);
                self.command(&keys, step, reply);
                return Some(keys);
            }
            Some(Step::Query(query)) => {
                let Ok(()) = keys::of_query(query, &mut note);
                self.query(&keys, step, reply);
            }
            None => Reply::Failed(Failure::Malformed).encode(reply),
        }
        None
    }

    /// Passes `run` a draft of this draft. What it changes is lost, but the keys that it accesses are [watched](Draft::watched) here.
    pub fn nested<R>(&mut self, run: impl FnOnce(Draft<'_>) -> R) -> R {
        let mut empty = Table::default();
        empty.set_clock(self.copy.group_clock());
        self.seed = self.seed.wrapping_add(1);
        // Each nested draft makes other random choices.
        empty.begin(self.seed >> 1, false);
        let (seed, outer) = (self.seed, RefCell::new(self));
        let fetch = |key: &[u8]| {
            let mut outer = outer.borrow_mut();
            outer.take(&[key]);
            outer.copy.record(key).cloned()
        };
        run(Draft::new(&empty, 0, seed).reading_from(&fetch))
    }
}
