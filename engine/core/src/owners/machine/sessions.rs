//! The session tables of a core's groups. They are fed in log order, both when entries are applied and during recovery.
//!
//! A batch of entries is applied in one call to the state machine. The outcome of each session entry is decided before that call, in order. A
//! command that must be executed joins the call like any other entry. After the call, the other entries are answered and the replies are saved.

use std::collections::BTreeSet;

use logdrive_shard::{
    Admitted, Consumer, Difference, GroupId, Intent, LogIndex, Moment, ParcelPiece, Random,
    SESSION_REPLY_BYTES_MAX, SessionEntry, SessionKey, SessionOp, SessionRefused, SessionTable,
};

use super::outcomes::{GroupOutcomes, Outcomes};
use crate::api::{Busy, Error};
use crate::base::errors::busy;
use crate::base::slot::put;
use crate::mutant;
use crate::snapshot::{split_outcomes, with_outcomes};
use crate::wire::EntryKind;

/// The part of an entry that is meant for the machine.
#[inline]
pub(crate) fn command_of(kind: EntryKind, payload: &[u8]) -> Option<&[u8]> {
    match kind {
        EntryKind::Payload => Some(payload),
        EntryKind::Session => match SessionEntry::decode(payload).ok()?.op {
            SessionOp::Command { command, .. } => Some(command),
            _ => None,
        },
        EntryKind::Empty | EntryKind::Config => None,
    }
}

/// What a snapshot holds besides the state.
#[derive(Debug, Default)]
pub(crate) struct SavedSessions {
    /// `None` if the group never had a session.
    table: Option<SessionTable>,
    outcomes: Option<GroupOutcomes>,
}

impl SavedSessions {
    pub(crate) fn decode(bytes: &[u8]) -> Result<SavedSessions, String> {
        let (table, encoded) = split_outcomes(bytes);
        let table = (!table.is_empty())
            .then(|| SessionTable::decode(table))
            .transpose()
            .map_err(|error| error.to_string())?;
        let mut outcomes = GroupOutcomes::default();
        let is_known =
            encoded.map(|bytes| outcomes.extend(bytes).ok_or("invalid outcomes of entries")).transpose()?;
        Ok(SavedSessions { table, outcomes: is_known.map(|()| outcomes) })
    }

    /// What a core keeps of a group in a store.
    pub(crate) fn of_store(table: Option<&SessionTable>, outcomes: Option<GroupOutcomes>) -> SavedSessions {
        SavedSessions { table: table.map(SessionTable::only_consumers), outcomes }
    }
}

/// The sessions of one group.
#[derive(Debug, Default)]
struct GroupSessions {
    table: SessionTable,
    /// A time of the table, and the local moment at which it was seen. This node's clock extrapolates from there.
    base: Option<(u64, Moment)>,
    /// The length of the real table, if that is with a machine on disk.
    mirrored_len: usize,
}

impl GroupSessions {
    /// The group's current time: the table's time, extrapolated with this node's monotonic clock. Every member does this, so a new
    /// leader continues where the old one stopped, and no wall clock matters.
    fn time(&mut self, now: Moment) -> u64 {
        let known = self.table.now_millis();
        let (time, at) = *self.base.get_or_insert((known, now));
        let carried = time.saturating_add(u64::try_from(now.since(at).as_millis()).unwrap_or(u64::MAX));
        if carried < known {
            self.base = Some((known, now));
        }
        carried.max(known)
    }
}

/// The outcome of a session entry in the batch.
#[derive(Clone, Copy, Debug)]
enum SessionOutcome {
    /// It is the entry of the batch at [`BatchEntry::before`], and its reply is kept.
    Execute(SessionKey),
    /// The reply to another entry of the same batch.
    Awaits(SessionKey),
    /// Known already; the reply lies in [`Sessions::replies`].
    Known(Result<LogIndex, Error>, (usize, usize)),
}

/// A session entry of the batch that is being applied.
#[derive(Clone, Copy, Debug)]
struct BatchEntry {
    slot: u32,
    index: u64,
    /// The number of the batch's entries that precede it.
    before: usize,
    outcome: SessionOutcome,
}

/// An answer to a session entry that the state machine did not see.
#[derive(Debug)]
pub(crate) struct SessionAnswer<'a> {
    pub(crate) slot: u32,
    pub(crate) index: u64,
    pub(crate) result: Result<LogIndex, Error>,
    pub(crate) reply: &'a [u8],
}

/// The sessions of all groups, by slot.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    groups: Vec<Option<Box<GroupSessions>>>,
    /// By slot: what is added to an entry's index to make a session id. The halves of a split use the same indexes, and a client that is
    /// sent from one to the other must not find a stranger's session under its id. So each dynamic group has a range of its own.
    id_offsets: Vec<u64>,
    /// The session entries of the current batch, in order.
    batch: Vec<BatchEntry>,
    /// How many of them are settled.
    done: usize,
    replies: Vec<u8>,
    /// Kept for change feeds, by whoever applies entries on the core.
    pub(crate) outcomes: Outcomes,
    /// The slots whose [`Difference`] may have changed since the core last looked.
    pub(crate) changed: BTreeSet<u32>,
}

impl Sessions {
    pub(crate) fn new(slots: usize) -> Sessions {
        Sessions {
            groups: (0..slots).map(|_| None).collect(),
            id_offsets: vec![0; slots],
            ..Sessions::default()
        }
    }

    /// Drops the sessions of all groups.
    pub(crate) fn clear(&mut self) {
        (0..self.groups.len() as u32).for_each(|slot| self.note_difference(slot));
        let (id_offsets, changed) = (std::mem::take(&mut self.id_offsets), std::mem::take(&mut self.changed));
        *self = Sessions { id_offsets, changed, ..Sessions::new(self.groups.len()) };
    }

    /// The members of a group whose states differ, if any do.
    pub(crate) fn difference(&self, slot: u32) -> Option<&Difference> {
        self.table(slot)?.difference()
    }

    /// Call it before and after a group's table is replaced.
    fn note_difference(&mut self, slot: u32) {
        self.changed.extend(self.difference(slot).map(|_| slot));
    }

    pub(crate) fn add_slot(&mut self, slot: u32, group: GroupId) {
        // Indexes are below 2^62, so the sum cannot overflow.
        put(&mut self.id_offsets, slot, (1 << 62) + (Random::new(group.0).next_u64() >> 1));
        self.note_difference(slot);
        put(&mut self.groups, slot, None);
        self.outcomes.replace(slot, GroupOutcomes::default());
    }

    /// Adds an entry to the batch that fails without reaching a session or the state machine, so that it is answered in order.
    pub(crate) fn skip(&mut self, slot: u32, index: u64, before: usize, error: Error) {
        self.batch.push(BatchEntry {
            slot,
            index,
            before,
            outcome: SessionOutcome::Known(Err(error), (0, 0)),
        });
    }

    /// Drops the sessions of a group that is reset.
    pub(crate) fn forget(&mut self, slot: u32) {
        self.note_difference(slot);
        self.groups[slot as usize] = None;
        self.outcomes.replace(slot, GroupOutcomes::default());
    }

    /// Replaces a group's sessions with those of its state at `index`.
    pub(crate) fn install(
        &mut self,
        slot: u32,
        index: LogIndex,
        SavedSessions { table, outcomes }: SavedSessions,
    ) {
        let outcomes = outcomes.unwrap_or(GroupOutcomes::after(index.0));
        self.outcomes
            .replace(slot, if mutant::FEED_GUESSES.on() { GroupOutcomes::default() } else { outcomes });
        self.note_difference(slot);
        self.groups[slot as usize] =
            table.map(|table| Box::new(GroupSessions { table, ..GroupSessions::default() }));
        self.note_difference(slot);
    }

    /// A group's present sessions, to be installed with other outcomes.
    pub(crate) fn saved_with(&self, slot: u32, outcomes: GroupOutcomes) -> SavedSessions {
        SavedSessions { table: self.table(slot).cloned(), outcomes: Some(outcomes) }
    }

    /// The bytes of a group's sessions for a snapshot; none if it never had any.
    pub(crate) fn encoded(&self, slot: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        if let Some(group) = &self.groups[slot as usize] {
            group.table.encode(&mut bytes);
        }
        bytes
    }

    /// [`Sessions::encoded`] for the child of a split at `index`.
    pub(crate) fn encoded_for_child(&self, slot: u32, index: LogIndex) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.table(slot).inspect(|table| table.for_child(index.next()).encode(&mut bytes));
        bytes
    }

    /// [`Sessions::encoded`], followed by the outcomes of the entries after `index`. Only feature level 6 reads this.
    pub(crate) fn encoded_with_outcomes(&self, slot: u32, index: LogIndex) -> Vec<u8> {
        let mut bytes = with_outcomes(&self.encoded(slot));
        self.outcomes.encode(slot, index.0, &mut bytes);
        bytes
    }

    /// A group's table, if it has one.
    pub(crate) fn table(&self, slot: u32) -> Option<&SessionTable> {
        self.groups.get(slot as usize)?.as_ref().map(|group| &group.table)
    }

    /// The consumers that hold a group's log.
    pub(crate) fn consumers(&self, slot: u32) -> &[Consumer] {
        self.table(slot).map_or(&[], SessionTable::consumers)
    }

    /// Notes an entry that did not reach the state machine, if a feed could take it for a write.
    #[cold]
    pub(crate) fn note_skipped(&mut self, slot: u32, index: u64, (kind, payload): (EntryKind, &[u8])) {
        if command_of(kind, payload).is_some() {
            self.outcomes.note(slot, index, None);
        }
    }

    fn group(&mut self, slot: u32) -> &mut GroupSessions {
        self.groups[slot as usize].get_or_insert_default()
    }

    /// Writes the entry for `op` into `entry`, stamped with the group's time. `is_pooled`: every node knows the pool of replies.
    pub(crate) fn encode(
        &mut self,
        slot: u32,
        now: Moment,
        expires_after_millis: u64,
        op: SessionOp<'_>,
        is_pooled: bool,
        entry: &mut Vec<u8>,
    ) {
        let time_millis = self.group(slot).time(now);
        entry.clear();
        let stamped = SessionEntry { time_millis, expires_after_millis, op };
        if is_pooled { stamped.encode_pooled(entry) } else { stamped.encode(entry) }
    }

    /// The entry for a piece of a parcel. Its time keeps the sessions in the parcel from looking old.
    pub(crate) fn encode_piece(&mut self, slot: u32, now: Moment, offset: u64, bytes: &[u8]) -> Vec<u8> {
        let mut entry = Vec::new();
        ParcelPiece { time_millis: self.group(slot).time(now), offset, bytes }.encode(&mut entry);
        entry
    }

    pub(crate) fn take_parcel(&mut self, slot: u32) -> Vec<u8> {
        self.groups[slot as usize].as_mut().map(|group| group.table.take_parcel()).unwrap_or_default()
    }

    /// Applies the intent of a configuration. Returns whether the sessions may have changed.
    pub(crate) fn follow(&mut self, slot: u32, intent: Option<&Intent>) -> bool {
        let is_closed = matches!(intent, Some(Intent::Freeze { .. } | Intent::Merged { .. }));
        (is_closed || self.table(slot).is_some()) && self.group(slot).table.follow(intent)
    }

    /// Adds the sessions of a group that the entry at `index` absorbs.
    pub(crate) fn absorb(&mut self, slot: u32, table: SessionTable, right: GroupId, index: LogIndex) {
        self.group(slot).table.absorb(table, right, index);
    }

    /// Adds a session entry to the batch, which has `before` entries for the state machine so far. Returns its command if that must
    /// be executed as the next of them.
    pub(crate) fn admit<'e>(
        &mut self,
        slot: u32,
        index: u64,
        entry: &'e [u8],
        before: usize,
        now: Moment,
    ) -> Option<&'e [u8]> {
        if Difference::is_entry(entry) {
            self.changed.insert(slot);
        }
        let group = self.groups[slot as usize].get_or_insert_default();
        let start = self.replies.len();
        let mut execute = None;
        let outcome = match group.table.admit_with_id(index, index + self.id_offsets[slot as usize], entry) {
            Admitted::Execute { key, command } => {
                execute = Some(command);
                SessionOutcome::Execute(key)
            }
            Admitted::Awaits(key) => SessionOutcome::Awaits(key),
            Admitted::Opened(session) => {
                self.replies.extend_from_slice(&session.to_le_bytes());
                SessionOutcome::Known(Ok(LogIndex(index)), (start, self.replies.len()))
            }
            Admitted::Closed | Admitted::KeptAlive => {
                SessionOutcome::Known(Ok(LogIndex(index)), (start, start))
            }
            Admitted::Again { index, reply } => {
                self.replies.extend_from_slice(reply);
                SessionOutcome::Known(Ok(LogIndex(index)), (start, self.replies.len()))
            }
            Admitted::Refused(refused) => SessionOutcome::Known(Err(error(refused)), (start, start)),
        };
        group.time(now);
        self.batch.push(BatchEntry { slot, index, before, outcome });
        execute
    }

    /// Whether the batch has entries of sessions that are not settled.
    pub(crate) fn has_unsettled(&self) -> bool {
        self.done < self.batch.len()
    }

    /// The next answer that comes before entry `n` of the batch, if one does.
    pub(crate) fn next_before(&mut self, n: usize) -> Option<SessionAnswer<'_>> {
        let &BatchEntry { slot, index, before, outcome } = self.batch.get(self.done)?;
        if before > n {
            return None;
        }
        let (result, reply) = match outcome {
            SessionOutcome::Execute(_) => return None,
            SessionOutcome::Known(result, (start, end)) => (result, &self.replies[start..end]),
            SessionOutcome::Awaits(key) => {
                let table = self.groups[slot as usize].as_ref().map(|group| &group.table);
                let unknown = Err(SessionRefused::Unknown { session: key.session });
                match table.map_or(unknown, |table| table.outcome_of(key)) {
                    Ok(reply) => (Ok(LogIndex(key.index)), reply),
                    Err(refused) => (Err(error(refused)), &[][..]),
                }
            }
        };
        self.done += 1;
        Some(SessionAnswer { slot, index, result, reply })
    }

    /// Entry `n` of the batch was executed: its reply is kept if it belongs to a session.
    pub(crate) fn executed(&mut self, n: usize, reply: &[u8]) {
        let Some(&BatchEntry { slot, before, outcome: SessionOutcome::Execute(key), .. }) =
            self.batch.get(self.done)
        else {
            return;
        };
        if before == n {
            self.group(slot).table.executed(key, reply);
            self.done += 1;
        }
    }

    /// The batch is settled.
    pub(crate) fn end_batch(&mut self) {
        assert!(!self.has_unsettled(), "every session entry of a batch is settled");
        self.batch.clear();
        self.replies.clear();
        self.done = 0;
    }

    /// A digest of a group's sessions, equal on nodes that applied the same entries. It is 0 if no session entry was ever applied,
    /// although a leader creates a table as soon as a session is requested.
    pub(crate) fn digest(&self, slot: u32) -> u64 {
        self.table(slot).filter(|table| **table != SessionTable::default()).map_or(0, SessionTable::digest)
    }

    /// Follows the time, the length, the consumers and the difference of a table that is with a machine on disk.
    pub(crate) fn mirror(&mut self, slot: u32, now: Moment, table: &SessionTable) {
        if self.difference(slot) != table.difference() {
            self.changed.insert(slot);
        }
        let (group, time) = (self.group(slot), table.now_millis());
        if group.time(now) < time {
            group.base = Some((time, now));
        }
        (group.table, group.mirrored_len) = (table.only_consumers(), table.len());
    }

    /// Sessions open in a group.
    pub(crate) fn open(&self, slot: u32) -> usize {
        self.groups[slot as usize].as_ref().map_or(0, |group| group.table.len() + group.mirrored_len)
    }
}

/// Converts a refusal into the error for the client.
fn error(refused: SessionRefused) -> Error {
    match refused {
        SessionRefused::Unknown { session } => Error::UnknownSession { session },
        SessionRefused::Sequence { sequence, from, .. } => Error::SessionSequence { sequence, from },
        SessionRefused::ReplyDropped { bytes } => {
            Error::ReplyTooLarge { bytes, limit: SESSION_REPLY_BYTES_MAX }
        }
        SessionRefused::OutOfOrder => Error::OutOfOrder,
        SessionRefused::TooManyConsumers => Error::BadConsumer,
        SessionRefused::Frozen => busy(Busy::Merging),
        SessionRefused::Merged { group } => Error::Moved { group },
        _ => Error::SessionFormat,
    }
}
