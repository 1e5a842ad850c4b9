//! Serving change feeds from the log. A feed gets only entries that this node has applied.

use logdrive_api::{is_time_entry, split_time};
use logdrive_shard::{Group, Intent, LogIndex, Membership, SessionEntry, SessionOp};
use logdrive_wal::ReadDone;

use super::handler::FeedHandler;
use super::reach::{first_fed, first_stored};
use crate::api::{Change, ChangesError, SessionCall, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::slot::SlotFlags;
use crate::consensus::hosting::is_hosted;
use crate::consensus::identity::{has_committed_removal, retired_by};
use crate::levels;
use crate::owners::feeds::FeedRequest;
use crate::owners::log::record::note_kind;
use crate::owners::machine::outcomes::{Outcome, Outcomes};
use crate::owners::machine::sessions::Sessions;
use crate::panics::contained;
use crate::parts::Parts;
use crate::wire::EntryKind;

const BATCH_ENTRIES_MAX: u64 = 1024;
/// A batch ends with the entry that reaches this size.
const BATCH_BYTES: u32 = 256 << 10;
/// Only a recovery or a restore takes a log this far, or a merge with a group that had one.
const JUMPED_INDEX_MIN: u64 = 1 << 40;
/// No replica lags this far behind a feed of its own history.
const AHEAD_MAX: u64 = 1 << 32;

/// What turns a replica's entries into changes.
struct Source<'a> {
    machine: &'a ErasedMachine,
    outcomes: &'a Outcomes,
    raft: &'a Group,
    slot: u32,
    is_exact: bool,
}

impl<'a> Source<'a> {
    fn new(
        parts: &Parts,
        rafts: &'a [Group],
        machine: &'a ErasedMachine,
        sessions: &'a Sessions,
        slot: u32,
    ) -> Source<'a> {
        let (outcomes, raft) = (&sessions.outcomes, &rafts[slot as usize]);
        Source { machine, outcomes, raft, slot, is_exact: parts.level >= levels::SAVED_OUTCOMES }
    }

    fn change_of(
        &self,
        index: LogIndex,
        kind: EntryKind,
        bytes: &[u8],
    ) -> Result<Option<Change>, ChangesError> {
        match kind {
            EntryKind::Empty => Ok(None),
            EntryKind::Payload => self.write_of(index, bytes, None),
            EntryKind::Session => match SessionEntry::decode(bytes).map(|entry| entry.op) {
                Ok(SessionOp::Command { session, sequence, answered_below, command }) => {
                    self.write_of(index, command, Some(SessionCall { session, sequence, answered_below }))
                }
                _ => Ok(None),
            },
            EntryKind::Config => {
                Ok(Membership::decode(bytes).ok().and_then(|membership| match membership.intent()? {
                    Intent::Split { child, argument, .. } => {
                        Some(Change::split(index, *child, argument.clone()))
                    }
                    Intent::Absorb { right, .. } => Some(Change::merge(index, *right)),
                    _ => None,
                }))
            }
        }
    }

    fn write_of(
        &self,
        index: LogIndex,
        payload: &[u8],
        call: Option<SessionCall>,
    ) -> Result<Option<Change>, ChangesError> {
        let Source { machine, outcomes, raft, slot, is_exact } = *self;
        let (payload, time) = match split_time(payload) {
            (command, Some(time)) if contained(|| machine.time_at(command)) == Ok(Some(command.len())) => {
                if is_time_entry(payload) {
                    return Ok(None);
                }
                (command, Some(time))
            }
            _ => (payload, None),
        };
        let (has_executed, reply) = match outcomes.get(slot, index.0) {
            Outcome::Skipped => return Ok(None),
            Outcome::Executed(reply) => (true, reply.filter(|_| machine.feeds_replies())),
            Outcome::Unknown => (call.is_none() && !machine.has_split(), None),
        };
        let is_confirmed = has_executed && reply.is_some() == machine.feeds_replies();
        if is_exact && !is_confirmed {
            let first = index.max(LogIndex(outcomes.known_after(slot))).next();
            return Err(ChangesError::Compacted { wanted: index, first });
        }
        let (term, payload, reply) =
            (raft.term_at(index).unwrap_or_default(), payload.to_vec(), reply.map(<[u8]>::to_vec));
        Ok(Some(Change::write(index, term, payload, time, reply, call, is_confirmed)))
    }
}

impl FeedHandler<'_> {
    /// Asks for a feed's next batch, and returns the request's id.
    pub(crate) fn request_changes(&mut self, request: FeedRequest) -> u64 {
        let id = self.feeds.new_id();
        self.serve_feed(id, request);
        id
    }

    /// The same for a consumer, which the machine may refuse. Jumps and moves read the changes of any machine.
    pub(crate) fn request_for_consumer(&mut self, request: FeedRequest) -> u64 {
        use ChangesError::{Merged, NoReplica, Removed};
        let is_gone = || matches!(self.feed_slot(&request), Err(Merged { .. } | NoReplica | Removed));
        if !self.parts.refuses_feeds || is_gone() {
            return self.request_changes(request);
        }
        (request.reply)(Err(ChangesError::Refused));
        self.feeds.new_id()
    }

    /// Serves the feeds that wait for a group's entries up to `last`. Call it once they are applied, before they leave the cache.
    #[inline(never)]
    pub(crate) fn wake_feeds(&mut self, slot: u32, last: LogIndex) {
        let horizon = horizon(&self.rafts[slot as usize]);
        while let Some((id, request)) = self.feeds.pop_due(self.parts.groups.id(slot), last, horizon) {
            self.read_changes(slot, last, id, request);
            self.follow_move(slot);
        }
    }

    pub(crate) fn on_feed_read(&mut self, ReadDone { token: id, result }: ReadDone) {
        let Some((source, request)) = self.feeds.end_read(id) else { return };
        // The group may have been compacted, replaced or removed during the read.
        let is_current = self.feed_slot(&request).is_ok_and(|slot| {
            source == (slot, self.parts.log.generation(slot))
                && request.from >= first_stored(self.parts, &self.rafts[slot as usize], slot)
        });
        match result {
            _ if !is_current => self.serve_feed(id, request),
            // A state that is rebuilt has gone back, and its outcomes with it.
            Ok(entries)
                if request.from.plus(entries.len() as u64) > self.parts.groups[source.0].applied.next() =>
            {
                self.serve_feed(id, request)
            }
            Ok(entries) => {
                let entries = entries.iter().map(|(header, payload)| (note_kind(header.note), &payload[..]));
                answer_feed(
                    Source::new(self.parts, self.rafts, self.machine, self.sessions, source.0),
                    request,
                    entries,
                );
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
        // A new replica of a dynamic group may not have its configuration yet.
        let has_replica = |slot: &u32| match self.parts.groups.table().is_dynamic(*slot) {
            true => !self.parts.groups.is_vacant(*slot),
            false => is_hosted(self.rafts, &self.parts.groups, *slot),
        };
        let Some(slot) = self.parts.groups.slot_of(request.group).filter(has_replica) else {
            retired_by(&self.parts.groups, request.group)
                .map_or(Ok(()), |by| check_not_merged(&by.1, request.from))?;
            return Err(if has_committed_removal(&self.parts.groups, request.group) {
                ChangesError::Removed
            } else {
                ChangesError::NoReplica
            });
        };
        check_not_merged(self.rafts[slot as usize].committed_membership().1, request.from)?;
        if self.parts.is_quarantined(slot) {
            return Err(ChangesError::ReplicaFailed { index: request.from });
        }
        let first = first_fed(self.parts, &self.rafts[slot as usize], self.sessions, slot);
        let wanted = request.from;
        let is_in_reach = (first..=horizon(&self.rafts[slot as usize])).contains(&wanted);
        if is_in_reach { Ok(slot) } else { Err(ChangesError::Compacted { wanted, first }) }
    }

    fn read_changes(&mut self, slot: u32, applied: LogIndex, id: u64, request: FeedRequest) {
        if let Err(error) = self.feed_slot(&request) {
            return (request.reply)(Err(error));
        }
        let carried =
            self.sessions.outcomes.carried(slot, first_stored(self.parts, &self.rafts[slot as usize], slot));
        if let Some(carried) = carried.filter(|carried| (carried.from..=carried.to).contains(&request.from)) {
            return (request.reply)(Ok(carried.batch(request.from, BATCH_BYTES as usize)));
        }
        let (first, last) = (request.from.0, applied.0.min(request.from.0 + BATCH_ENTRIES_MAX - 1));
        let cached = |index| self.parts.log.cached(&self.parts.groups[slot], index);
        if cached(first).is_some() {
            answer_feed(
                Source::new(self.parts, self.rafts, self.machine, self.sessions, slot),
                request,
                (first..=last).map_while(cached),
            );
        } else if self.feeds.may_read() {
            self.parts.log.read_for_feed(id, slot, first, last, BATCH_BYTES);
            self.feeds.begin_read(id, (slot, self.parts.log.generation(slot)), request);
        } else {
            self.feeds.queue(id, request);
        }
    }
}

/// Tells a feed where to go on, once it has all that a merged group had.
fn check_not_merged(last: &Membership, from: LogIndex) -> Result<(), ChangesError> {
    match last.intent() {
        Some(&Intent::Merged { left, absorbed_at, frozen_at, .. }) if from >= frozen_at => {
            Err(ChangesError::Merged { group: left, position: absorbed_at.next() })
        }
        _ => Ok(()),
    }
}

/// The last position that a feed may wait for. Later ones are of another history, such as another restore of the same backup. A replica
/// that is fenced or in a merge may be about to jump, and cannot tell.
fn horizon(raft: &Group) -> LogIndex {
    let may_jump =
        || raft.lost().log.is_some() || raft.membership().intent().and_then(Intent::merge_partner).is_some();
    match raft.last_index().0 >= JUMPED_INDEX_MIN && !may_jump() {
        true => raft.last_index().plus(AHEAD_MAX),
        false => LogIndex(u64::MAX),
    }
}

fn answer_feed<'e>(
    source: Source<'_>,
    request: FeedRequest,
    entries: impl Iterator<Item = (EntryKind, &'e [u8])>,
) {
    let (mut changes, mut next, mut bytes) = (Vec::new(), request.from, 0);
    for (kind, payload) in entries {
        match source.change_of(next, kind, payload) {
            Ok(change) => {
                bytes += if let Some(Change::Write { reply: Some(reply), .. }) = &change {
                    reply.len()
                } else {
                    0
                };
                changes.extend(change);
            }
            Err(error) if next == request.from => return (request.reply)(Err(error)),
            Err(_) => break,
        }
        (next, bytes) = (next.next(), bytes + payload.len());
        if bytes >= BATCH_BYTES as usize {
            break;
        }
    }
    (request.reply)(Ok((changes, next)));
}
