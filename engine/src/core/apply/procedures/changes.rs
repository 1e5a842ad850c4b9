//! Serving change feeds from the log. A feed gets only entries that this node has applied.

use logdrive_shard::{GroupId, Intent, LogIndex, Membership, SessionEntry, SessionOp};
use logdrive_wal::{Disk, ReadDone};

use crate::api::{Change, ChangesError, SessionCall, StateMachine};
use crate::core::base::slot::SlotFlags;
use crate::core::feeds::FeedRequest;
use crate::core::log::record::note_kind;
use crate::core::state::Core;
use crate::wire::EntryKind;

const BATCH_ENTRIES_MAX: u64 = 1024;
/// A batch ends with the entry that reaches this size.
const BATCH_BYTES: u32 = 256 << 10;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Asks for a feed's next batch, and returns the request's id. As after an event, a turn must follow.
    pub(crate) fn request_changes(&mut self, request: FeedRequest) -> u64 {
        let id = self.feeds.new_id();
        self.serve_feed(id, request);
        id
    }

    /// Drops a request that waits for new entries. Returns false if it is being served. Only applying an entry ends that wait, so ask
    /// again now and then to learn of a removal, a failure or a snapshot.
    pub(crate) fn withdraw_changes(&mut self, group: GroupId, id: u64) -> bool {
        self.feeds.unpark(group, id).is_some()
    }

    /// Serves the feeds that wait for a group's entries up to `last`. Call it once they are applied, before they leave the cache.
    #[inline(never)]
    pub(in crate::core) fn wake_feeds(&mut self, slot: u32, last: LogIndex) {
        while let Some((id, request)) = self.feeds.pop_due(self.parts.groups.id(slot), last) {
            self.read_changes(slot, last, id, request);
        }
    }

    pub(super) fn on_feed_read(&mut self, ReadDone { token: id, result }: ReadDone) {
        let Some((source, request)) = self.feeds.end_read(id) else { return };
        // The group may have been compacted, replaced or removed during the read.
        let is_current =
            self.feed_slot(&request).is_ok_and(|slot| source == (slot, self.parts.log.generation(slot)));
        match result {
            _ if !is_current => self.serve_feed(id, request),
            Ok(entries) => {
                let entries = entries.iter().map(|(header, payload)| (note_kind(header.note), &payload[..]));
                self.answer_feed(source.0, request, entries);
            }
            Err(error) => {
                tracing::warn!(group = %request.group, %error, "reading the log for a change feed failed");
                (request.reply)(Err(ChangesError::ReplicaFailed { index: request.from }));
            }
        }
        while let Some((id, request)) = self.feeds.pop_queued() {
            self.serve_feed(id, request);
        }
    }

    fn serve_feed(&mut self, id: u64, request: FeedRequest) {
        let slot = match self.feed_slot(&request) {
            Ok(slot) => slot,
            Err(error) => return (request.reply)(Err(error)),
        };
        let hot = &self.parts.groups[slot];
        if request.from <= hot.applied {
            self.read_changes(slot, hot.applied, id, request);
        } else if hot.flags.has(SlotFlags::STOPPED) {
            (request.reply)(Err(ChangesError::ReplicaFailed { index: request.from }));
        } else {
            self.feeds.park(id, request);
        }
    }

    /// The slot whose log has, or will have, the requested entry.
    fn feed_slot(&self, request: &FeedRequest) -> Result<u32, ChangesError> {
        let groups = &self.parts.groups;
        // A new replica of a dynamic group may not have its configuration yet.
        let has_replica = |slot: &u32| match groups.table().is_dynamic(*slot) {
            true => !groups.is_vacant(*slot),
            false => self.is_hosted(*slot),
        };
        let Some(slot) = groups.slot_of(request.group).filter(has_replica) else {
            return Err(if self.has_committed_removal(request.group) {
                ChangesError::Removed
            } else {
                ChangesError::NoReplica
            });
        };
        let first = self.raft[slot as usize].first_index();
        if request.from < first {
            Err(ChangesError::Compacted { wanted: request.from, first })
        } else {
            Ok(slot)
        }
    }

    fn read_changes(&mut self, slot: u32, applied: LogIndex, id: u64, request: FeedRequest) {
        if let Err(error) = self.feed_slot(&request) {
            return (request.reply)(Err(error));
        }
        let (first, last) = (request.from.0, applied.0.min(request.from.0 + BATCH_ENTRIES_MAX - 1));
        let cached = |index| self.parts.log.cached(&self.parts.groups[slot], index);
        if cached(first).is_some() {
            self.answer_feed(slot, request, (first..=last).map_while(cached));
        } else if self.feeds.may_read() {
            self.parts.log.read_for_feed(id, slot, first, last, BATCH_BYTES);
            self.feeds.begin_read(id, (slot, self.parts.log.generation(slot)), request);
        } else {
            self.feeds.queue(id, request);
        }
    }

    fn answer_feed<'e>(
        &self,
        slot: u32,
        request: FeedRequest,
        entries: impl Iterator<Item = (EntryKind, &'e [u8])>,
    ) {
        let (mut changes, mut next, mut bytes) = (Vec::new(), request.from, 0);
        for (kind, payload) in entries {
            changes.extend(self.change_of(slot, next, kind, payload));
            (next, bytes) = (next.next(), bytes + payload.len());
            if bytes >= BATCH_BYTES as usize {
                break;
            }
        }
        (request.reply)(Ok((changes, next)));
    }

    fn change_of(&self, slot: u32, index: LogIndex, kind: EntryKind, bytes: &[u8]) -> Option<Change> {
        let (payload, call) = match kind {
            EntryKind::Empty => return None,
            EntryKind::Payload => (bytes, None),
            EntryKind::Session => match SessionEntry::decode(bytes).ok()?.op {
                SessionOp::Command { session, sequence, answered_below, command } => {
                    (command, Some(SessionCall { session, sequence, answered_below }))
                }
                _ => return None,
            },
            EntryKind::Config => {
                let membership = Membership::decode(bytes).ok()?;
                let Intent::Split { child, argument, .. } = membership.intent()? else { return None };
                return Some(Change::Split { index, child: *child, argument: argument.clone() });
            }
        };
        let is_confirmed = match self.sessions.skipped.get(slot, index.0) {
            Some(true) => return None,
            Some(false) => true,
            None => call.is_none() && !self.machine.has_split(),
        };
        Some(Change::Write { index, payload: payload.to_vec(), call, is_confirmed })
    }
}
