//! The entries that a job applies, and what it reports of its group.

use logdrive_shard::LogIndex;

use super::spares::Reusable;
use crate::api::{Error, Replies};
use crate::owners::machine::crash_marker::Care;
use crate::wire::EntryKind;

/// Consecutive entries, and their answers.
#[derive(Default)]
pub(crate) struct Batch {
    pub(crate) kinds: Vec<EntryKind>,
    /// With their terms.
    pub(crate) payloads: Replies,
    /// Their approximate size in the log.
    pub(crate) bytes: u64,
    /// With a group's first entry: the configuration before it, empty if unknown.
    pub(crate) founding: Option<Vec<u8>>,
    /// Unless this is `Shared`, they share no commit.
    pub(crate) care: Care,
    /// If the feature level has outcomes in the store: those up to this index are no longer needed.
    pub(crate) outcomes_after: Option<u64>,
    pub(crate) executed: u64,
    /// Their time in the user's code.
    pub(crate) code_nanos: u64,
    pub(crate) results: Vec<(u64, Result<LogIndex, Error>)>,
    pub(crate) replies: Replies,
    /// Empty. It keeps the allocations for the machine's replies, which differ from the answers if there are sessions.
    pub(super) spare: Option<Box<Replies>>,
}

impl Batch {
    /// The entries that a change feed cannot tell from the log: those that did not execute or had no effect and, if wanted, the others with their replies.
    #[inline]
    pub(crate) fn outcomes(&self, with_replies: bool) -> impl Iterator<Item = (u64, Option<&[u8]>)> {
        self.results.iter().enumerate().filter_map(move |(n, &(index, result))| {
            match result == Ok(LogIndex(index)) && self.replies.has_effect(n) {
                true => with_replies.then(|| (index, Some(self.replies.get(n)))),
                false => Some((index, None)),
            }
        })
    }
}

impl Reusable for Box<Batch> {
    fn capacity_bytes(&self) -> usize {
        let per_entry =
            self.kinds.capacity() + self.results.capacity() * size_of::<(u64, Result<LogIndex, Error>)>();
        let spare = self.spare.as_deref().map_or(0, Replies::capacity_bytes);
        per_entry + spare + self.payloads.capacity_bytes() + self.replies.capacity_bytes()
    }

    fn clear(&mut self) {
        let Batch {
            kinds,
            payloads,
            bytes,
            founding,
            care,
            outcomes_after,
            executed,
            code_nanos,
            results,
            replies,
            spare: _,
        } = &mut **self;
        kinds.clear();
        payloads.clear();
        results.clear();
        replies.clear();
        (*bytes, *founding, *care, *outcomes_after, *executed, *code_nanos) = Default::default();
    }
}

/// What the core needs to know of a group between jobs.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Summary {
    pub(crate) state_bytes: u64,
    pub(crate) next_expiry: Option<u64>,
    pub(crate) applied_time: u64,
    pub(crate) needs_tidying: bool,
}
