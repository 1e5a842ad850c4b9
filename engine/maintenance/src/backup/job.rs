//! Copying one group: a snapshot unless the directory has a chain that a replica's log continues, and then entries.

use std::time::Duration;

use logdrive_shard::{LogEnd, LogIndex, Moment, NodeId, Term};

use super::api::{BackupError, Obstacle};
use super::roll::Present;
use crate::archive::{ArchiveError, EntriesFile, GroupKey, Piece, SnapshotFile, Writer};
use crate::ask::Place;
use crate::snapshot::{HEADER_BYTES, SnapshotHeader};
use crate::transport::TransportError;
use crate::wire::EntryKind;
use crate::wire::maintenance::backup::{
    CHUNKS_MAX, Inspected, LOG_BATCH_BYTES, LogEntry, OpenBase, ReadBase, ReadLog, Refusal,
};
use crate::wire::maintenance::{Question, decode};

/// A run of entries ends at this size, so that an interrupted backup keeps it.
const RUN_BYTES_MAX: u64 = 64 << 20;
/// A shorter one is not worth a file of its own at a checkpoint.
const RUN_BYTES_MIN: u64 = 1 << 20;
/// A stored chain is given up once it has this many times the bytes of a new one. That bounds the directory, and a restore's replay.
const CHAIN_FACTOR_MAX: u64 = 2;
/// If the source does not say what a new chain would take, it is assumed to be the old one's snapshot and this.
const ASSUMED_ENTRIES_BYTES: u64 = 32 << 20;
/// How often a group may start again because its entries were discarded before they were copied.
const RESTARTS_MAX: u32 = 4;
/// How many requests in a row may fail before another replica is read.
const ERRORS_MAX: u32 = 2;
/// How long a replica may lag behind, lack capacity, and write a snapshot, before another is read.
const LAG_MAX: Duration = Duration::from_secs(1);
const BUSY_MAX: Duration = Duration::from_secs(10);
const PREPARING_MAX: Duration = Duration::from_secs(1800);

pub(super) type Reply = Result<Vec<u8>, TransportError>;

pub(super) struct Job {
    pub(super) key: GroupKey,
    pub(super) pieces: Vec<Piece>,
    /// The index to copy up to.
    pub(super) goal: u64,
    /// The replicas that have not failed since the last survey. The first one is read.
    sources: Vec<Place>,
    stage: Stage,
    /// Why the last source failed.
    pub(super) obstacle: Option<Obstacle>,
    /// The replicas whose logs do not continue the chain.
    compacted: Vec<Place>,
    /// Its last reply said that the snapshot is being written.
    pub(super) is_preparing: bool,
    waits_since: Option<Moment>,
    errors: u32,
    bases: u32,
    /// While it continues the chain of an earlier backup: the size at which it begins anew.
    bytes_max: Option<u64>,
    /// It reuses no entries of earlier backups.
    is_fresh: bool,
}

enum Stage {
    Open,
    Base {
        header: Box<SnapshotHeader>,
        file: SnapshotFile,
        next: u64,
    },
    /// `is_confirmed`: a replica has said that its log has the chain's last entry, and keeps the later ones.
    Log {
        run: Option<EntriesFile>,
        is_confirmed: bool,
    },
}

/// Why a reply brings no data.
enum Setback {
    Refused(Refusal),
    Lost(TransportError),
    Archive(ArchiveError),
}

impl From<ArchiveError> for Setback {
    fn from(error: ArchiveError) -> Setback {
        Setback::Archive(error)
    }
}

impl Job {
    /// Reads and verifies what the directory has of the group. `source` is what the first source has said.
    pub(super) fn new(writer: &mut Writer, group: &Present, source: Option<Inspected>, is_full: bool) -> Job {
        let beyond = LogEnd { index: LogIndex(group.last + 1), term: Term(group.term) };
        let held = if is_full { Vec::new() } else { writer.held(&group.key, beyond) };
        let base_bytes = held.first().filter(|piece| piece.after.is_none()).map_or(0, |base| base.bytes);
        let fresh_bytes = match source {
            Some(source) if source.is_estimate => {
                source.fresh_bytes.min(base_bytes.max(2 * HEADER_BYTES as u64))
            }
            Some(source) => source.fresh_bytes,
            None => base_bytes + ASSUMED_ENTRIES_BYTES,
        };
        let bytes_max = fresh_bytes.saturating_mul(CHAIN_FACTOR_MAX);
        let pieces = Some(held).filter(|chain| (1..=bytes_max).contains(&bytes_of(chain)));
        Job {
            bytes_max: pieces.is_some().then_some(bytes_max),
            is_fresh: is_full,
            key: group.key.clone(),
            stage: if pieces.is_some() { Stage::UNCONFIRMED } else { Stage::Open },
            pieces: pieces.unwrap_or_default(),
            goal: 0,
            sources: Vec::new(),
            obstacle: None,
            compacted: Vec::new(),
            is_preparing: false,
            waits_since: None,
            errors: 0,
            bases: 0,
        }
    }

    /// Sets the goal and the sources. The current source stays, because it keeps the entries.
    pub(super) fn aim(&mut self, goal: u64, mut sources: Vec<Place>) {
        if let Some(at) = sources.iter().position(|place| Some(*place) == self.source()) {
            sources[..=at].rotate_right(1);
        }
        (self.goal, self.sources, self.obstacle, self.waits_since) = (goal, sources, None, None);
        self.compacted.clear();
    }

    /// `None` if all have failed.
    pub(super) fn source(&self) -> Option<Place> {
        self.sources.first().copied()
    }

    pub(super) fn end(&self) -> LogEnd {
        match &self.stage {
            Stage::Log { run: Some(run), .. } => run.end(),
            _ => self.pieces.last().map_or_else(LogEnd::default, |piece| piece.end),
        }
    }

    /// The size of its files, once the snapshot that it copies is complete.
    pub(super) fn bytes(&self) -> u64 {
        match &self.stage {
            Stage::Base { header, .. } => header.file_bytes(),
            Stage::Log { run: Some(run), .. } => bytes_of(&self.pieces) + run.bytes(),
            _ => bytes_of(&self.pieces),
        }
    }

    /// Gives up the chain of an earlier backup that has grown too long.
    pub(super) fn maybe_begin_anew(&mut self) {
        if !self.needs_base()
            && self.source().is_some()
            && self.bytes_max.is_some_and(|max| self.bytes() > max)
        {
            (self.pieces, self.stage, self.bytes_max, self.is_fresh) = (Vec::new(), Stage::Open, None, true);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Log { run: None, is_confirmed: true }) && self.end().index.0 >= self.goal
    }

    /// Whether it needs one of the few snapshots that its source can have open.
    pub(super) fn needs_base(&self) -> bool {
        !matches!(self.stage, Stage::Log { .. })
    }

    /// Whether its source has a snapshot open for it, or prepares one.
    pub(super) fn has_base(&self) -> bool {
        matches!(self.stage, Stage::Base { .. }) || (self.needs_base() && self.waits_since.is_some())
    }

    /// The next requests, and the expected size of their replies. Only a single request exceeds `bytes_max`.
    pub(super) fn requests(&self, backup: u64, (_, core): Place, bytes_max: u64) -> (Vec<Vec<u8>>, u64) {
        let (group, origin) = (self.key.group.0, self.key.origin.clone());
        match &self.stage {
            Stage::Open => (vec![OpenBase { backup, group, origin }.for_core(core)], 0),
            Stage::Base { header, next, .. } => {
                let count = (bytes_max / u64::from(header.chunk_bytes)).clamp(1, CHUNKS_MAX as u64);
                let chunks = *next..header.chunks().min(next + count);
                let bytes = chunks.clone().map(|chunk| u64::from(header.len_of(chunk))).sum();
                let read = |chunk| ReadBase { backup, snapshot: header.id.0, chunk }.for_core(core);
                (chunks.map(read).collect(), bytes)
            }
            Stage::Log { .. } => {
                let (after, after_term, last) = (self.end().index.0, self.end().term.0, self.goal);
                let read = ReadLog { backup, group, origin, after, after_term, last };
                (vec![read.for_core(core)], if last > after { LOG_BATCH_BYTES.into() } else { 0 })
            }
        }
    }

    /// Takes the replies to [`Job::requests`]. Returns whether they brought it forward. `served_at` is when its source last gave
    /// data to any job.
    pub(super) fn on_replies(
        &mut self,
        writer: &mut Writer,
        mut replies: impl Iterator<Item = Reply>,
        (now, served_at): (Moment, Moment),
    ) -> Result<bool, BackupError> {
        let taken = replies.try_for_each(|reply| {
            self.on_reply(writer, &reply.map_err(Setback::Lost)?)?;
            (self.errors, self.waits_since) = (0, None);
            Ok(())
        });
        self.is_preparing = matches!(taken, Err(Setback::Refused(Refusal::Preparing)));
        let cause = match taken {
            Ok(()) => return Ok(true),
            Err(Setback::Archive(ArchiveError::BadFile { flaw, .. })) => {
                format!("its snapshot is damaged: {flaw}")
            }
            Err(Setback::Archive(error)) => return Err(error.into()),
            Err(Setback::Lost(_)) if self.errors < ERRORS_MAX => {
                self.errors += 1;
                return Ok(false);
            }
            Err(Setback::Lost(error)) => error.to_string(),
            Err(Setback::Refused(refusal @ (Refusal::Wait | Refusal::Preparing))) => {
                let since = *self.waits_since.get_or_insert(now);
                let (since, limit, cause) = match refusal {
                    Refusal::Preparing => (since, PREPARING_MAX, "its snapshot is not ready"),
                    _ if self.needs_base() => (since.max(served_at), BUSY_MAX, "it is busy"),
                    _ => (since, LAG_MAX, "it lags behind"),
                };
                if now.since(since) < limit {
                    return Ok(false);
                }
                cause.to_owned()
            }
            Err(Setback::Refused(Refusal::Gone)) if self.needs_base() => {
                "it has closed its snapshot".to_owned()
            }
            Err(Setback::Refused(Refusal::Gone)) => {
                self.compacted.push(self.sources[0]);
                "it has discarded the entries".to_owned()
            }
            Err(Setback::Refused(Refusal::NoReplica)) => "its replica is gone".to_owned(),
            Err(Setback::Refused(Refusal::Failed(cause))) => cause,
        };
        self.leave_source(writer, cause).map(|()| true)
    }

    fn on_reply(&mut self, writer: &mut Writer, reply: &[u8]) -> Result<(), Setback> {
        match &mut self.stage {
            Stage::Open => self.on_header(writer, accept(decode(reply))?)?,
            Stage::Base { file, next, .. } => {
                file.write(&accept::<Vec<u8>>(decode(reply))?)?;
                *next += 1;
            }
            Stage::Log { .. } => self.on_entries(writer, &accept::<Vec<LogEntry>>(decode(reply))?)?,
        }
        if matches!(&self.stage, Stage::Base { header, next, .. } if *next == header.chunks())
            && let Stage::Base { file, .. } = std::mem::replace(&mut self.stage, Stage::Open)
        {
            self.begin_chain(vec![writer.end_snapshot(file)?]);
        }
        Ok(())
    }

    fn on_header(&mut self, writer: &mut Writer, bytes: Option<Vec<u8>>) -> Result<(), Setback> {
        let Some(bytes) = bytes else {
            self.begin_chain(Vec::new());
            return Ok(());
        };
        let header = Box::new(SnapshotHeader::decode(&bytes).map_err(|_| invalid_reply())?);
        let end = LogEnd { index: header.index, term: header.term };
        let held = writer.held(&self.key, end);
        let factor = if self.is_fresh { 1 } else { CHAIN_FACTOR_MAX };
        let is_usable = |last: &Piece| last.end == end && (last.after.is_none() || !self.is_fresh);
        if held.last().is_some_and(is_usable) && bytes_of(&held) <= factor * header.file_bytes() {
            self.begin_chain(held);
            return Ok(());
        }
        let mut file = writer.begin_snapshot(&self.key)?;
        file.write(&bytes)?;
        self.stage = Stage::Base { header, file, next: 0 };
        Ok(())
    }

    fn begin_chain(&mut self, pieces: Vec<Piece>) {
        (self.pieces, self.stage, self.bytes_max) = (pieces, Stage::UNCONFIRMED, None);
        self.bases += 1;
    }

    fn on_entries(&mut self, writer: &mut Writer, entries: &[LogEntry]) -> Result<(), Setback> {
        let end = self.end();
        let Stage::Log { run, is_confirmed } = &mut self.stage else { return Ok(()) };
        if entries.is_empty() && end.index.0 < self.goal {
            return Err(Setback::Refused(Refusal::Wait));
        }
        *is_confirmed = true;
        for entry in entries {
            let kind = EntryKind::from_number(entry.kind).ok_or_else(invalid_reply)?;
            let run = match run {
                Some(run) => run,
                None => run.insert(writer.begin_entries(&self.key, end)?),
            };
            run.push(kind, Term(entry.term), &entry.payload)?;
        }
        if run.as_ref().is_some_and(|run| run.end().index.0 >= self.goal || run.bytes() >= RUN_BYTES_MAX) {
            self.end_run(writer)?;
        }
        Ok(())
    }

    /// Keeps the entries that it has so far.
    pub(super) fn end_run(&mut self, writer: &mut Writer) -> Result<(), ArchiveError> {
        if let Stage::Log { run, .. } = &mut self.stage
            && let Some(run) = run.take()
        {
            self.pieces.push(writer.end_entries(run)?);
        }
        Ok(())
    }

    pub(super) fn end_long_run(&mut self, writer: &mut Writer) -> Result<(), ArchiveError> {
        let is_long =
            matches!(&self.stage, Stage::Log { run: Some(run), .. } if run.bytes() >= RUN_BYTES_MIN);
        if is_long { self.end_run(writer) } else { Ok(()) }
    }

    /// Reads no replica on this node.
    pub(super) fn leave_node(&mut self, writer: &mut Writer, node: NodeId) -> Result<(), BackupError> {
        if self.source().is_some_and(|place| place.0 == node) {
            return self.leave_source(writer, "it does not answer".to_owned());
        }
        self.sources.retain(|place| place.0 != node);
        Ok(())
    }

    /// Goes on with the next replica. If none is left, it starts again from a snapshot of those that have compacted their logs.
    fn leave_source(&mut self, writer: &mut Writer, cause: String) -> Result<(), BackupError> {
        self.end_run(writer)?;
        let (node, _) = self.sources.remove(0);
        tracing::debug!(group = %self.key.group, %node, cause, "a backup gives up on a replica");
        (self.obstacle, self.errors, self.waits_since) =
            (Some(Obstacle::Unreadable { node, cause }), 0, None);
        self.stage = if self.needs_base() { Stage::Open } else { Stage::UNCONFIRMED };
        if self.sources.is_empty() && !self.compacted.is_empty() {
            if self.bases > RESTARTS_MAX {
                return Err(BackupError::TooSlow { group: self.key.group });
            }
            (self.sources, self.stage) = (std::mem::take(&mut self.compacted), Stage::Open);
        }
        Ok(())
    }
}

impl Stage {
    const UNCONFIRMED: Stage = Stage::Log { run: None, is_confirmed: false };
}

fn bytes_of(chain: &[Piece]) -> u64 {
    chain.iter().map(|piece| piece.bytes).sum()
}

fn accept<T>(answer: Option<Result<T, Refusal>>) -> Result<T, Setback> {
    answer.ok_or_else(invalid_reply)?.map_err(Setback::Refused)
}

fn invalid_reply() -> Setback {
    Setback::Refused(Refusal::Failed("its reply is invalid".to_owned()))
}
