//! The completions that wait while a long reply is converted.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};

use logdrive::api::Error;
use logdrive_shard::LogIndex;

use crate::pipeline::Seq;

/// The core itself converts a reply of this size, in ten milliseconds at most.
pub(super) const SHORT_BYTES_MAX: usize = 512 << 10;

pub(super) struct Completion {
    pub(super) key: u32,
    pub(super) seq: Seq,
    pub(super) result: Result<LogIndex, Error>,
    pub(super) reply: Arc<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct LongReplies {
    pub(super) queue: VecDeque<Completion>,
    /// How many of those each connection has.
    pub(super) counts: BTreeMap<u32, usize>,
    /// The first in RESP. The job that converts it holds a reference until it ends.
    pub(super) converted: Option<Arc<OnceLock<Vec<u8>>>>,
}

impl LongReplies {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }
}
