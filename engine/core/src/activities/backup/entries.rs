//! Reading committed entries for a backup, from the cache or as a change feed does from the disk. A recovery reads those that follow damage.

use logdrive_shard::{Group, GroupId, Intent, LogIndex, Membership, Term};
use logdrive_wal::{ReadDone, ReadError};

use super::bases::close_bases;
use super::handler::BackupHandler;
use super::survey::find_replica;
use crate::ids::PortId;
use crate::owners::log::record::note_kind;
use crate::wire::EntryKind;
use crate::wire::maintenance::backup::{LOG_BATCH_BYTES, LogEntry, ReadLog, Refusal};
use crate::wire::maintenance::encode;
use crate::wire::maintenance::recovery::{ReadRemains, Remains};

/// The most reads of the disk in flight.
const READS_MAX: usize = 16;
const BATCH_ENTRIES_MAX: u64 = 8192;

impl BackupHandler<'_> {
    /// `None` if the entries are being read, and the answer follows.
    pub(super) fn on_read_log(
        &mut self,
        from: (PortId, u64),
        read: ReadLog,
    ) -> Result<Option<Vec<LogEntry>>, Refusal> {
        self.take_lease(read.backup)?;
        close_bases(&mut self.parts.requests, self.snapshots, |backup, group| {
            (backup, group.0) == (read.backup, read.group)
        });
        let slot = self.continuing_slot(&read)?;
        self.pin_log(read.backup, slot, LogIndex(read.after));
        if read.last <= read.after {
            return Ok(Some(Vec::new()));
        }
        let raft = &self.rafts[slot as usize];
        let (first, last) = (read.after + 1, read.last.min(read.after + BATCH_ENTRIES_MAX));
        let last = last.min(raft.applicable().0);
        if last < first {
            return Err(Refusal::Wait);
        }
        let cached = |index| self.parts.log.cached(&self.parts.groups[slot], index);
        if cached(first).is_some() {
            let entries = self.restorable(batch(raft, first, (first..=last).map_while(cached)))?;
            self.advance_pin(read.backup, slot, LogIndex(read.after + entries.len() as u64));
            return Ok(Some(entries));
        }
        self.begin_read(from, slot, (first, last), Some(read)).then_some(None).ok_or(Refusal::Wait)
    }

    /// `None` if the entries are being read, and the answer follows.
    pub(super) fn on_read_remains(
        &mut self,
        from: (PortId, u64),
        read: &ReadRemains,
    ) -> Option<Result<Remains, String>> {
        let (groups, wal) = (&self.parts.groups, self.parts.log.wal());
        let intact = groups.slot_of(GroupId(read.group)).and_then(|slot| {
            let (oldest, mut last) = wal.entries(groups[slot].stream)?;
            let mut first = oldest.max(read.from);
            for &(start, end) in wal.damaged_ranges(groups[slot].stream) {
                match start <= first {
                    true => first = first.max(end.checked_add(1)?),
                    false => last = last.min(start - 1),
                }
            }
            (first <= last).then(|| (slot, (first, last.min(first.saturating_add(BATCH_ENTRIES_MAX)))))
        });
        let Some((slot, indexes)) = intact else { return Some(Ok(Remains::End)) };
        (!self.begin_read(from, slot, indexes, None)).then(|| Err("backups are reading its log".to_owned()))
    }

    /// Returns false if too many reads are in flight.
    fn begin_read(
        &mut self,
        from: (PortId, u64),
        slot: u32,
        (first, last): (u64, u64),
        read: Option<ReadLog>,
    ) -> bool {
        if self.backups.reads.len() >= READS_MAX {
            return false;
        }
        let token = self.feeds.new_id();
        self.parts.log.read_for_feed(token, slot, first, last, LOG_BATCH_BYTES);
        self.parts.requests.begin(from.0, 0);
        self.backups.reads.insert(token, (from, read));
        true
    }

    /// Answers the request that a read of the disk was for. Gives the read back if it is a change feed's.
    pub(crate) fn on_log_read(&mut self, done: ReadDone) -> Option<ReadDone> {
        let Some((from, read)) = self.backups.reads.remove(&done.token) else { return Some(done) };
        let Some(read) = read else {
            self.parts.requests.finish(from, 0, Ok(LogIndex(0)), &encode(&remains(done)));
            return None;
        };
        // The group may have been compacted, replaced or removed during the read.
        let answer = self.continuing_slot(&read).and_then(|slot| {
            let found =
                done.result.map_err(|error| Refusal::Failed(format!("cannot read its log: {error}")))?;
            let raft = &self.rafts[slot as usize];
            let found = found.iter().take_while(|(header, _)| header.index <= raft.commit().0);
            let found = found.map(|(header, payload)| (note_kind(header.note), &payload[..]));
            let entries = self.restorable(batch(raft, read.after + 1, found))?;
            self.advance_pin(read.backup, slot, LogIndex(read.after + entries.len() as u64));
            Ok(entries)
        });
        self.parts.requests.finish(from, 0, Ok(LogIndex(0)), &encode(&answer));
        None
    }

    /// A restore could not apply a merge that has left the data in place, so the backup must begin again with a later snapshot.
    fn restorable(&self, entries: Vec<LogEntry>) -> Result<Vec<LogEntry>, Refusal> {
        let absorbs = |entry: &LogEntry| {
            entry.kind == EntryKind::Config as u8
                && Membership::decode(&entry.payload)
                    .is_ok_and(|it| matches!(it.intent(), Some(Intent::Absorb { .. })))
        };
        if self.backend.hands_data_over() && entries.iter().any(absorbs) {
            Err(Refusal::Gone)
        } else {
            Ok(entries)
        }
    }

    /// The slot whose log has the entry that the coordinator has last. An index alone would not tell two histories apart.
    fn continuing_slot(&self, read: &ReadLog) -> Result<u32, Refusal> {
        let slot = find_replica(self.rafts, &self.parts.groups, read.group, &read.origin)?;
        let raft = &self.rafts[slot as usize];
        match raft.term_at(LogIndex(read.after)) {
            Some(term) if term == Term(read.after_term) => Ok(slot),
            _ if read.after > raft.commit().0 => Err(Refusal::Wait),
            _ => Err(Refusal::Gone),
        }
    }
}

fn remains(done: ReadDone) -> Result<Remains, String> {
    let found = match done.result {
        Ok(found) => found.into_iter(),
        Err(ReadError::Damaged { .. } | ReadError::Corrupt { .. }) => return Ok(Remains::Damaged),
        Err(error) => return Err(error.to_string()),
    };
    let entries = found.map(|(header, payload)| {
        (header.index, LogEntry { term: header.tag, kind: note_kind(header.note) as u8, payload })
    });
    Ok(Remains::Entries(entries.collect()))
}

fn batch<'e>(raft: &Group, first: u64, found: impl Iterator<Item = (EntryKind, &'e [u8])>) -> Vec<LogEntry> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for (index, (kind, payload)) in (first..).zip(found) {
        let term =
            raft.term_at(LogIndex(index)).expect("the log reaches from the entry before to the commit");
        entries.push(LogEntry { term: term.0, kind: kind as u8, payload: payload.to_vec() });
        bytes += payload.len();
        if bytes >= LOG_BATCH_BYTES as usize {
            break;
        }
    }
    entries
}
