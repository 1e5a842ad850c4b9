//! Writing local snapshots as the state machine produces them.

use logdrive_shard::{GroupId, LogIndex, Moment, Random};
use logdrive_wal::Disk;

use super::content::Encoder;
use super::error::{BeginError, UnknownId, WriteFailure};
use super::format::{HEADER_BYTES, MEMBERSHIP_MAX, SESSIONS_MAX, SnapshotHeader};
use super::names::SnapshotId;
use super::output::{LocalWrite, Source, feed, feed_sessions};
use super::store::SnapshotStore;
use super::types::{SnapshotMeta, WriteId};

impl<D: Disk> SnapshotStore<D> {
    /// Starts a file. `state_bytes` estimates the state's size, so that a lack of space is detected early.
    /// The previous snapshot's size is a good guess.
    ///
    /// # Errors
    /// [`BeginError`]; nothing was started.
    pub fn begin_write(&mut self, meta: SnapshotMeta, state_bytes: u64) -> Result<WriteId, BeginError> {
        self.begin_local(meta, state_bytes, None)
    }

    /// Turns a write that has just begun into evidence, which the store never lists, loads or removes. Returns the file's name.
    #[doc(hidden)]
    pub fn keep_as_evidence(&mut self, write: WriteId) -> Option<String> {
        let output = self.outputs.get_mut(&write.0)?;
        output.is_evidence = true;
        Some(output.final_name())
    }

    /// The name of the evidence that has this state already.
    #[doc(hidden)]
    pub fn evidence_of(&self, group: GroupId, life: u32, index: LogIndex) -> Option<String> {
        let found =
            self.evidence.iter().rfind(|key| (key.group, key.life, key.index) == (group, life, index));
        found.map(|key| key.evidence())
    }

    /// `due`: if it may join a bundle, when to write that.
    pub(super) fn begin_local(
        &mut self,
        meta: SnapshotMeta,
        state_bytes: u64,
        due: Option<Moment>,
    ) -> Result<WriteId, BeginError> {
        check_meta(&meta)?;
        self.check_writes()?;
        let file_bytes = (HEADER_BYTES as u64 + meta.sessions.len() as u64).saturating_add(state_bytes);
        self.check_space(file_bytes, self.reserve_after((meta.group, meta.life), file_bytes))?;
        let header = self.new_header(&meta);
        let encoder = Encoder::new(header.id, header.chunk_bytes, header.compression);
        let key = header.key();
        let writing = LocalWrite { encoder, sessions: meta.sessions, fed: 0, finished: false, header };
        Ok(self.begin_output(key, Source::Local(Box::new(writing)), due))
    }

    /// Appends state and returns how many bytes were accepted. After a partial write,
    /// [`super::StoreEvent::Writable`] signals more room.
    ///
    /// # Errors
    /// The write has failed (see [`super::StoreEvent::WriteFailed`]) or was already finished.
    pub fn write(&mut self, write: WriteId, bytes: &[u8]) -> Result<usize, UnknownId> {
        let unknown = UnknownId(write.0);
        let output = self.outputs.get_mut(&write.0).ok_or(unknown)?;
        if output.failure.is_some() {
            return Err(unknown);
        }
        feed_sessions(output, &mut self.io);
        let sessions_are_in = match &output.source {
            Source::Local(writing) if !writing.finished => writing.fed == writing.sessions.len(),
            _ => return Err(unknown),
        };
        let mut taken = 0;
        while sessions_are_in && taken < bytes.len() && output.has_room() {
            taken += feed(output, &mut self.io, &bytes[taken..]);
        }
        if taken < bytes.len() {
            output.wants_room = true;
            self.stats.full += 1;
        }
        Ok(taken)
    }

    /// Marks the end of the state. [`super::StoreEvent::Durable`] follows when the file is complete.
    ///
    /// # Errors
    /// The write has failed or was already finished.
    pub fn finish(&mut self, write: WriteId) -> Result<(), UnknownId> {
        let unknown = UnknownId(write.0);
        let output = self.outputs.get_mut(&write.0).filter(|o| o.failure.is_none()).ok_or(unknown)?;
        match &mut output.source {
            Source::Local(writing) if !writing.finished => writing.finished = true,
            _ => return Err(unknown),
        }
        output.wants_room = false;
        self.moved = true;
        Ok(())
    }

    /// Aborts a write or reception. [`super::StoreEvent::WriteFailed`] follows once its file is removed.
    ///
    /// # Errors
    /// It has already ended.
    pub fn abort(&mut self, write: WriteId) -> Result<(), UnknownId> {
        let Some(output) = self.outputs.get_mut(&write.0) else {
            return self.abort_bundled(|other, _| other == write).then_some(()).ok_or(UnknownId(write.0));
        };
        output.fail(&mut self.io, WriteFailure::Aborted);
        self.moved = true;
        Ok(())
    }

    /// The header of a new snapshot, without its totals.
    pub(super) fn new_header(&mut self, meta: &SnapshotMeta) -> SnapshotHeader {
        SnapshotHeader {
            id: self.new_id(meta),
            group: meta.group,
            life: meta.life,
            index: meta.index,
            term: meta.term,
            membership_index: meta.membership_index,
            membership: meta.membership.clone(),
            sessions_bytes: meta.sessions.len() as u64,
            content_bytes: 0,
            content_crc: 0,
            compression: self.settings.compression,
            stored_bytes: 0,
            chunks_crc: 0,
            chunk_bytes: self.settings.chunk_bytes,
        }
    }

    /// Generates an id that is unique barring a 64-bit collision.
    fn new_id(&mut self, meta: &SnapshotMeta) -> SnapshotId {
        let parts = [meta.group.0, u64::from(meta.life), meta.index.0, meta.term.0, self.ids];
        self.ids += 1;
        SnapshotId(parts.into_iter().fold(self.settings.id_seed, |state, part| mix(state ^ part)))
    }
}

pub(super) fn check_meta(meta: &SnapshotMeta) -> Result<(), BeginError> {
    debug_assert!(meta.membership_index <= meta.index, "the configuration cannot be newer than the state");
    if meta.membership_index > meta.index {
        return Err(BeginError::Future { membership: meta.membership_index, index: meta.index });
    }
    let (bytes, max) = (meta.membership.len() as u64, MEMBERSHIP_MAX as u64);
    if bytes > max {
        return Err(BeginError::Membership { bytes, max });
    }
    let (bytes, max) = (meta.sessions.len() as u64, SESSIONS_MAX);
    if bytes > max {
        return Err(BeginError::Sessions { bytes, max });
    }
    Ok(())
}

/// The finalizer of SplitMix64: a permutation, so that different numbers stay different at each step.
fn mix(number: u64) -> u64 {
    Random::new(number).next_u64()
}
