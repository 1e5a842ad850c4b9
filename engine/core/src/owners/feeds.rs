//! The requests of change feeds that wait, either for their group to apply an entry or for the disk.
//!
//! A feed asks for one batch at a time, so a slow consumer holds nothing here.

use std::collections::{BTreeMap, VecDeque};

use logdrive_shard::{GroupId, LogIndex};

use crate::api::{Change, ChangesError};
use crate::base::generation::Generation;

/// The most log reads in flight for feeds.
const READS_MAX: usize = 4;

pub use crate::wire::requests::HOLD_FROM_NOW;

/// The changes in a range of entries, and the index after that range.
pub type ChangeBatch = Result<(Vec<Change>, LogIndex), ChangesError>;

/// A feed's request for its next batch.
pub struct FeedRequest {
    /// The group.
    pub group: GroupId,
    /// The first index.
    pub from: LogIndex,
    /// Gets the batch.
    pub reply: Box<dyn FnOnce(ChangeBatch) + Send + Sync>,
}

/// The log that a read was started on: its slot and generation.
pub(crate) type Source = (u32, Generation);

#[derive(Default)]
pub(crate) struct Feeds {
    next_id: u64,
    /// Requests whose entry is not applied yet, by group and id.
    parked: BTreeMap<(GroupId, u64), FeedRequest>,
    queued: VecDeque<(u64, FeedRequest)>,
    reading: BTreeMap<u64, (Source, FeedRequest)>,
}

impl Feeds {
    pub(crate) fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    #[inline]
    pub(crate) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    pub(crate) fn park(&mut self, id: u64, request: FeedRequest) {
        self.parked.insert((request.group, id), request);
    }

    pub(crate) fn unpark(&mut self, group: GroupId, id: u64) -> Option<FeedRequest> {
        self.parked.remove(&(group, id))
    }

    /// Whether a request waits for a group's next changes.
    pub(crate) fn awaits(&self, group: GroupId) -> bool {
        self.parked.range((group, 0)..=(group, u64::MAX)).next().is_some()
    }

    /// Takes a parked request for an index up to `last`, or beyond `horizon`.
    pub(crate) fn pop_due(
        &mut self,
        group: GroupId,
        last: LogIndex,
        horizon: LogIndex,
    ) -> Option<(u64, FeedRequest)> {
        let mut due = self.parked.extract_if((group, 0)..=(group, u64::MAX), |_, request| {
            request.from <= last || request.from > horizon
        });
        due.next().map(|((_, id), request)| (id, request))
    }

    pub(crate) fn queue(&mut self, id: u64, request: FeedRequest) {
        self.queued.push_back((id, request));
    }

    /// Takes the next queued request, if it may start a read.
    pub(crate) fn pop_queued(&mut self) -> Option<(u64, FeedRequest)> {
        if self.may_read() { self.queued.pop_front() } else { None }
    }

    pub(crate) fn may_read(&self) -> bool {
        self.reading.len() < READS_MAX
    }

    pub(crate) fn begin_read(&mut self, id: u64, source: Source, request: FeedRequest) {
        self.reading.insert(id, (source, request));
    }

    pub(crate) fn end_read(&mut self, id: u64) -> Option<(Source, FeedRequest)> {
        self.reading.remove(&id)
    }
}
