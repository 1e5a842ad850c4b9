//! The times at which no key expires.
//!
//! A key that gets a new expiry time leaves a tombstone at the old one, and a scan must step over each. The search for the next expiry
//! remembers what it has passed, so that it does not pay for the same tombstones whenever a short-lived key has come and gone.

use std::ops::Range;

use logdrive_api::DiskResult;

use crate::expiry::NEVER;

/// Beyond this many, the shortest span is forgotten.
const SPANS_MAX: usize = 16;

/// Disjoint spans of time without an expiry row, in order.
#[derive(Default)]
pub(super) struct Vacancies(Vec<Range<u64>>);

impl Vacancies {
    /// Notes a new expiry row.
    pub(super) fn occupy(&mut self, time: u64) {
        let Some(at) = self.0.iter().position(|span| span.contains(&time)) else { return };
        let Range { start, end } = self.0[at];
        self.0.splice(at..=at, [start..time, time + 1..end].into_iter().filter(|span| !span.is_empty()));
        self.trim();
    }

    /// The first expiry at or after `from`, or [`NEVER`]. `first_in` finds the first in a span. Earlier times are forgotten.
    pub(super) fn first_from(
        &mut self,
        from: u64,
        mut first_in: impl FnMut(Range<u64>) -> DiskResult<Option<u64>>,
    ) -> DiskResult<u64> {
        let (mut start, mut first) = (from, NEVER);
        for span in self.0.iter().chain([&(NEVER..NEVER)]) {
            if start < span.start
                && let Some(found) = first_in(start..span.start)?
            {
                first = found;
                break;
            }
            start = start.max(span.end);
        }
        self.0.retain(|span| span.start > first);
        self.0.insert(0, from..first);
        self.trim();
        Ok(first)
    }

    fn trim(&mut self) {
        if self.0.len() > SPANS_MAX
            && let Some(shortest) = (0..self.0.len()).min_by_key(|at| self.0[*at].end - self.0[*at].start)
        {
            self.0.remove(shortest);
        }
    }
}
