//! A group's sessions in the store: a table, and the changes since. A table can reach a megabyte, too much for every commit.

use logdrive_shard::bytes::Reader;
use logdrive_shard::{Bookmark, Consumer, Difference, LogIndex, Moment, ParcelPiece, SESSION_HEADER_MAX};

use super::record::{DAMAGED, Identity, Record, SESSIONS};
use crate::api::{DiskResult, RecordWrite};
use crate::base::generation::Generation;
use crate::owners::machine::sessions::{SavedSessions, Sessions};

const CHANGES_MAX: u8 = 64;
/// The change for a command with a short reply.
const USUAL_CHANGE_BYTES: usize = SESSION_HEADER_MAX + 40;

pub(super) struct SessionJournal {
    /// The group is in slot 0.
    pub(super) live: Sessions,
    pub(super) changes: u8,
    /// How many more bytes of changes are cheaper than a new table.
    room: usize,
}

impl SessionJournal {
    pub(super) fn new(id: Identity, table: &[u8]) -> DiskResult<SessionJournal> {
        let mut live = Sessions::new(1);
        if id.life >= Generation::FIRST_DYNAMIC.life {
            live.add_slot(0, id.group);
        }
        live.install(0, LogIndex(0), SavedSessions::decode(table)?);
        Ok(SessionJournal { live, changes: 0, room: table.len() })
    }

    pub(super) fn read(id: Identity, record: &Record) -> DiskResult<SessionJournal> {
        let mut journal = SessionJournal::new(id, record.parts.get(&SESSIONS).map_or(&[], |table| table))?;
        while journal.changes < record.session_changes {
            journal.changes += 1;
            let change =
                record.parts.get(&(SESSIONS + journal.changes)).filter(|_| journal.changes <= CHANGES_MAX);
            journal.replay(change.ok_or(DAMAGED)?)?;
        }
        Ok(journal)
    }

    /// Feeds the table as the batch did: first all entries, then all replies.
    fn replay(&mut self, change: &[u8]) -> DiskResult<()> {
        self.room = self.room.saturating_sub(change.len());
        let (mut change, mut replies) = (Reader::new(change), Vec::new());
        while change.left() > 0 {
            let index = change.u64().ok_or(DAMAGED)?;
            let (entry, reply) = (take_bytes(&mut change)?, take_bytes(&mut change)?);
            replies.extend(self.live.admit(0, index, entry, replies.len(), Moment(0)).map(|_| reply));
        }
        for (n, reply) in replies.iter().enumerate() {
            while self.live.next_before(n).is_some() {}
            self.live.executed(n, reply);
        }
        while self.live.next_before(replies.len()).is_some() {}
        self.live.end_batch();
        Ok(())
    }

    /// The write for a settled batch, given the index, entry and reply of each session entry.
    pub(super) fn save<'a>(
        &mut self,
        id: Identity,
        entries: impl ExactSizeIterator<Item = (u64, &'a [u8], &'a [u8])>,
    ) -> RecordWrite {
        let mut value = Vec::with_capacity(entries.len() * USUAL_CHANGE_BYTES);
        for (index, entry, reply) in entries {
            if value.len() > self.room {
                break;
            }
            value.extend(index.to_le_bytes());
            let is_all_needed = Consumer::decode(entry).is_some()
                || Bookmark::decode_entry(entry).is_some()
                || ParcelPiece::decode(entry).is_some()
                || Difference::is_entry(entry);
            let kept = if is_all_needed { entry.len() } else { SESSION_HEADER_MAX };
            for bytes in [&entry[..entry.len().min(kept)], reply] {
                value.extend((bytes.len() as u64).to_le_bytes());
                value.extend_from_slice(bytes);
            }
        }
        if value.len() <= self.room && self.changes < CHANGES_MAX {
            (self.changes, self.room) = (self.changes + 1, self.room - value.len());
        } else {
            value.clear();
            value.reserve(2 * USUAL_CHANGE_BYTES + self.room);
            self.live.table(0).into_iter().for_each(|table| table.encode(&mut value));
            (self.changes, self.room) = (0, value.len());
        }
        (id.key(SESSIONS + self.changes), Some(value))
    }

    /// The writes that replace the table, and delete all changes. Stale ones may hold the pieces of a parcel.
    pub(super) fn rewrite(&mut self, id: Identity) -> Vec<RecordWrite> {
        let table = self.live.encoded(0);
        (self.changes, self.room) = (0, table.len());
        let changes = (1..=CHANGES_MAX).map(|change| (id.key(SESSIONS + change), None));
        changes.chain([(id.key(SESSIONS), Some(table))]).collect()
    }
}

fn take_bytes<'a>(change: &mut Reader<'a>) -> DiskResult<&'a [u8]> {
    let len = change.u64().ok_or(DAMAGED)?;
    Ok(change.bytes(usize::try_from(len)?).ok_or(DAMAGED)?)
}
