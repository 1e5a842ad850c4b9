//! Reading a group's snapshot for a backup, chunk by chunk as for a peer. The backup calls it the group's *base*.

use std::collections::VecDeque;

use logdrive_shard::{GroupId, LogIndex};

use super::handler::BackupHandler;
use crate::activities::snapshots::queries::oldest_export;
use crate::activities::snapshots::queue::{forget_unusable_snapshot, want_snapshot};
use crate::base::slot::SlotFlags;
use crate::ids::PortId;
use crate::owners::apply::Backend;
use crate::owners::requests::Requests;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::pins::Base;
use crate::parts::Parts;
use crate::snapshot::{BeginError, ReadFailure, ReadId, SnapshotHeader};
use crate::wire::maintenance::backup::{BASES_MAX, CHUNKS_MAX, ReadBase, Refusal};
use crate::wire::maintenance::encode;

/// One backup may use the store's reads divided by this. Loading and sending snapshots need the others.
const READS_DIVISOR: usize = 4;

impl BackupHandler<'_> {
    /// Opens a snapshot that the group's log continues, or asks for one. `None` if the log begins with the group.
    pub(super) fn open_base(&mut self, backup: u64, slot: u32) -> Result<Option<SnapshotHeader>, Refusal> {
        let (group, raft) = (self.parts.groups.id(slot), &self.rafts[slot as usize]);
        close_bases(&mut self.parts.requests, self.snapshots, |of, other| (of, other) == (backup, group));
        if self.parts.is_quarantined(slot) {
            return Err(Refusal::Failed(
                "its replica differs from the others, and is quarantined".to_owned(),
            ));
        }
        let newest =
            self.snapshots.store.newest(group, self.parts.log.generation(slot).number()).ok().flatten();
        let newest =
            newest.filter(|file| file.index <= raft.commit() && raft.term_at(file.index) == Some(file.term));
        let oldest = oldest_export(self.parts, raft, self.backend, self.sessions, slot);
        let newest = newest.filter(|file| file.index >= oldest).cloned();
        let is_child = self.parts.groups.table().origin(slot).is_some_and(|origin| origin.parent.is_some());
        if newest.is_none() && raft.first_index() == LogIndex(1) && oldest == LogIndex(0) {
            return if is_child { Err(Refusal::Wait) } else { Ok(None) };
        }
        let reads_max = self.parts.settings.snapshots.files.reads_max as usize;
        let open = self.snapshots.pins.bases.iter().filter(|base| base.backup == backup).count();
        if open >= (reads_max / READS_DIVISOR).clamp(1, BASES_MAX) {
            return Err(Refusal::Wait);
        }
        let file = match &newest {
            Some(header) => match self.snapshots.store.begin_send(header.id) {
                Ok(read) => Some((header.clone(), read)),
                Err(BeginError::TooMany { .. }) => return Err(Refusal::Wait),
                Err(error) => return Err(Refusal::Failed(format!("cannot open its snapshot: {error}"))),
            },
            None => self.want_base(slot).map(|()| None)?,
        };
        self.snapshots.more = true;
        self.snapshots.pins.bases.push(Base {
            backup,
            slot,
            group,
            file,
            waiting: VecDeque::new(),
            asked: 0,
        });
        newest.map(Some).ok_or(Refusal::Preparing)
    }

    fn want_base(&mut self, slot: u32) -> Result<(), Refusal> {
        if self.parts.groups[slot].flags.has(SlotFlags::STOPPED) {
            return Err(Refusal::Failed("its replica has stopped, and has no snapshot".to_owned()));
        }
        let failure = self.parts.problems.snapshot_failure(slot);
        if let Some(why) = failure.filter(|_| self.parts.now < self.snapshots.failures.pause_until) {
            return Err(Refusal::Failed(format!("cannot write a snapshot: {why}")));
        }
        if self.backend.restarts_from_snapshots() {
            forget_unusable_snapshot(self.parts, self.backend, self.snapshots, slot);
            want_snapshot(self.snapshots, slot, false);
        } else {
            self.store_handler().want_export(slot);
        }
        Ok(())
    }
}

/// Queues a request for a chunk. It is answered when the chunk is read, or the snapshot is closed.
pub(super) fn read_base(
    requests: &mut Requests,
    snapshots: &mut Snapshots,
    from: (PortId, u64),
    read: &ReadBase,
) -> Result<(), Refusal> {
    let has_chunk = |base: &Base| {
        let header = base.file.as_ref().map(|file| &file.0).filter(|_| base.backup == read.backup);
        header.is_some_and(|header| header.id.0 == read.snapshot && read.chunk < header.chunks())
    };
    let at = snapshots.pins.bases.iter().position(has_chunk).ok_or(Refusal::Gone)?;
    let waiting = &mut snapshots.pins.bases[at].waiting;
    if waiting.len() >= CHUNKS_MAX {
        return Err(Refusal::Wait);
    }
    requests.begin(from.0, 0);
    waiting.push_back((read.chunk, from));
    ask_store(snapshots, at);
    Ok(())
}

/// Answers the request for a chunk. Gives the bytes back if they are for a peer.
pub(crate) fn on_base_chunk(
    requests: &mut Requests,
    snapshots: &mut Snapshots,
    read: ReadId,
    number: u64,
    bytes: Vec<u8>,
) -> Option<Vec<u8>> {
    let Some(at) = base_of(snapshots, read) else { return Some(bytes) };
    let base = &mut snapshots.pins.bases[at];
    let position = base.waiting.iter().take(base.asked).position(|waiting| waiting.0 == number);
    if let Some((_, from)) = position.and_then(|position| base.waiting.remove(position)) {
        base.asked -= 1;
        answer(requests, from, Ok(bytes));
    }
    ask_store(snapshots, at);
    None
}

/// Closes a snapshot that cannot be read, if a backup reads it.
pub(crate) fn on_base_failed(
    parts: &mut Parts,
    backend: &Backend,
    snapshots: &mut Snapshots,
    read: ReadId,
    failure: &ReadFailure,
) {
    let Some(at) = base_of(snapshots, read) else { return };
    let Base { slot, group, waiting, .. } = snapshots.pins.bases.swap_remove(at);
    for (_, from) in waiting {
        answer(
            &mut parts.requests,
            from,
            Err(Refusal::Failed(format!("cannot read its snapshot: {failure}"))),
        );
    }
    if parts.groups.id(slot) == group && !parts.groups.is_vacant(slot) {
        tracing::error!(%group, %failure, "cannot read a snapshot for a backup; a new one is taken if no other is usable");
        forget_unusable_snapshot(parts, backend, snapshots, slot);
    }
}

/// Closes the snapshots that `is_meant` selects by backup and group.
pub(crate) fn close_bases(
    requests: &mut Requests,
    snapshots: &mut Snapshots,
    is_meant: impl Fn(u64, GroupId) -> bool,
) {
    for base in snapshots.pins.bases.extract_if(.., |base| is_meant(base.backup, base.group)) {
        if let Some((_, read)) = base.file {
            snapshots.store.end_read(read);
            snapshots.more = true;
        }
        base.waiting.into_iter().for_each(|(_, from)| answer(requests, from, Err(Refusal::Gone)));
    }
}

fn ask_store(snapshots: &mut Snapshots, at: usize) {
    let base = &mut snapshots.pins.bases[at];
    let Some((_, read)) = base.file else { return };
    // If the read has ended, an event reports it.
    while let Some(&(chunk, _)) = base.waiting.get(base.asked)
        && snapshots.store.read_chunk(read, chunk) == Ok(true)
    {
        base.asked += 1;
        snapshots.more = true;
    }
}

fn base_of(snapshots: &Snapshots, read: ReadId) -> Option<usize> {
    snapshots.pins.bases.iter().position(|base| base.file.as_ref().is_some_and(|file| file.1 == read))
}

fn answer(requests: &mut Requests, from: (PortId, u64), chunk: Result<Vec<u8>, Refusal>) {
    requests.finish(from, 0, Ok(LogIndex(0)), &encode(&chunk));
}
