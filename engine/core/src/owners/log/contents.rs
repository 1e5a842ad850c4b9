//! What a closed log holds, and copying that into other logs when a node's number of cores changes.
//!
//! The copy has each stream's newest state, its compaction and the entries that still count. The log's own reclaim leaves no more than that, so
//! recovery needs no new rule. States are copied as they are, with their votes, tombstones and recorded losses.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;
use logdrive_wal::{AppendError, Disk, EntryHeader, OpenError, Recovery, StreamId, StreamSlot};

use super::ended_ids::EndedIds;
use super::promise::{self, RecordedPromise};
use super::record::{RECORD_BYTES, decode_mark, decode_origin};
use super::restored::RestoredLog;
use crate::base::generation::{Generation, generation_of};
use crate::base::whereabouts::Mark;

/// The result of reading a log once.
#[derive(Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct LogContents {
    streams: BTreeMap<StreamId, Stream>,
    /// The position of the log's end.
    pub end: u64,
    /// It has damage that is not repaired, or whose extent is unknown. No other log could say the same.
    pub has_losses: bool,
}

/// A group's part of a log.
#[derive(Clone, Copy, Debug, Default)]
#[doc(hidden)]
pub struct GroupContents {
    /// The group that determines its core. `None` for a dynamic group whose origin is lost.
    pub root: Option<GroupId>,
    /// Where its latest log is compacted, if it is, and if the log can still be read from before there. The copy cannot.
    pub needs_state_at: Option<u64>,
    /// About what the copy takes.
    pub bytes: u64,
    /// The most that it can take.
    pub bytes_max: u64,
}

/// Why a log was not copied.
#[derive(Debug)]
#[doc(hidden)]
pub enum CopyError {
    Read(OpenError),
    /// The log read differently the second time.
    Unsteady,
    /// The new log with this number refused a record.
    Write(usize, AppendError),
}

#[derive(Debug, Default, PartialEq, Eq)]
struct Stream {
    state: Option<Vec<u8>>,
    compacted: u64,
    has_compacted_entries: bool,
    /// The first and the last entry that count.
    live: Option<(u64, u64)>,
    /// The number of entries that were read, including replaced ones, and the size of their records.
    count: u64,
    bytes: u64,
    /// Where entries were replaced: `count` at that point, and the first index. Invariant: both ascend.
    cuts: Vec<(u64, u64)>,
    /// Entries whose only readable record is a repair, which comes out of order.
    repairs: BTreeMap<u64, (EntryHeader, Vec<u8>)>,
}

impl Stream {
    /// Takes entries that replace all from `first` on.
    fn extend(&mut self, first: u64, last: u64) {
        if self.live.is_some_and(|(_, end)| first <= end) {
            self.cuts.retain(|(_, index)| *index < first);
            self.cuts.push((self.count, first));
            self.repairs.split_off(&first);
        }
        self.live = Some((self.live.map_or(first, |(start, _)| start.min(first)), last));
        self.count += last - first + 1;
    }

    /// Whether an entry counts in the end. `before` others were read before it.
    fn keeps(&self, before: u64, index: u64) -> bool {
        let next_cut = self.cuts.get(self.cuts.partition_point(|(count, _)| *count <= before));
        self.live.is_some_and(|(first, last)| (first..=last).contains(&index))
            && next_cut.is_none_or(|(_, cut)| index < *cut)
    }

    /// What a copy must agree in.
    fn outline(&self) -> impl PartialEq + '_ {
        (self.state.as_deref(), self.compacted, self.live)
    }
}

impl LogContents {
    /// Reads a log without changing it. Blocks.
    pub fn read(disk: &mut impl Disk) -> Result<LogContents, OpenError> {
        let mut contents = LogContents::default();
        let (end, is_whole) = logdrive_wal::replay(disk, &mut contents)?;
        Ok(contents.ended(end, is_whole))
    }

    fn ended(self, end: u64, is_whole: bool) -> LogContents {
        LogContents { end, has_losses: self.has_losses || !is_whole, ..self }
    }

    /// The streams of the groups that are on this core, with each group's generations in order.
    fn of_groups(&self) -> Vec<(GroupId, Generation, StreamId, &Stream)> {
        let mut streams = self.of_all_groups();
        let marks = self.marks();
        streams.retain(|(group, ..)| !matches!(marks.get(group), Some(Mark::Away(_) | Mark::Copying(_))));
        streams
    }

    /// The marks of moves that no later generation has replaced.
    fn marks(&self) -> BTreeMap<GroupId, Mark> {
        let latest: BTreeMap<_, _> =
            self.of_all_groups().into_iter().map(|(group, .., stream)| (group, stream)).collect();
        latest
            .into_iter()
            .filter_map(|(group, stream)| Some((group, decode_mark(stream.state.as_deref()?)?)))
            .collect()
    }

    /// The groups that have a mark of a move here, each with whether the next start must decide which core has it.
    pub fn moves(&self) -> impl Iterator<Item = (GroupId, bool)> + use<> {
        self.marks().into_iter().map(|(group, mark)| (group, matches!(mark, Mark::Copied(_))))
    }

    fn of_all_groups(&self) -> Vec<(GroupId, Generation, StreamId, &Stream)> {
        let streams = self.streams.iter().filter(|(id, _)| generation_of(**id).0 != GroupId(0));
        let mut streams: Vec<_> =
            streams.map(|(id, stream)| (generation_of(*id).0, generation_of(*id).1, *id, stream)).collect();
        streams.sort_unstable_by_key(|(group, generation, ..)| (*group, *generation));
        streams
    }

    /// Every group that has a record, including those of which only a tombstone is left.
    pub fn groups(&self) -> BTreeMap<GroupId, GroupContents> {
        let mut groups = BTreeMap::<_, GroupContents>::new();
        for (id, generation, _, stream) in self.of_groups() {
            let (group, state) = (groups.entry(id).or_default(), stream.state.as_deref().unwrap_or_default());
            let root = match generation < Generation::FIRST_DYNAMIC {
                true => Some(id),
                false => decode_origin(state).map(|(origin, _)| origin.root(id)),
            };
            group.root = root.or(group.root);
            group.needs_state_at = stream.has_compacted_entries.then_some(stream.compacted);
            // The log keeps a second copy of each state.
            let fixed = 2 * state.len() as u64 + 3 * RECORD_BYTES;
            let live = stream.live.map_or(0, |(first, last)| last - first + 1);
            group.bytes += fixed + live * stream.bytes.div_ceil(stream.count.max(1));
            group.bytes_max += fixed + stream.bytes;
        }
        groups
    }

    fn ended_ids(logs: &[LogContents]) -> EndedIds {
        let mut ended = EndedIds::default();
        for (id, stream) in logs.iter().flat_map(|log| &log.streams) {
            EndedIds::block_in(*id)
                .zip(stream.state.as_deref())
                .map(|(block, state)| ended.read(block, state));
        }
        ended
    }

    /// Tells whether any of these logs records that a group ended long ago. Its tombstone may then be gone.
    pub fn long_ended(logs: &[LogContents]) -> impl Fn(GroupId) -> bool + use<> {
        let ended = LogContents::ended_ids(logs);
        move |group| ended.contains(group)
    }

    /// What each new log gets, since a group may come from any old one: the longest promise, and all ids that have ended.
    fn shared_records(old: &[LogContents]) -> Vec<(StreamId, Vec<u8>)> {
        let promises = old.iter().filter_map(|log| log.streams.get(&promise::STREAM)?.state.clone());
        let longest = promises.max_by_key(|record| RecordedPromise::duration_in(record));
        let ended = LogContents::ended_ids(old);
        let blocks = ended.0.iter().map(|(block, bits)| EndedIds::record(*block, bits));
        longest.map(|state| (promise::STREAM, state)).into_iter().chain(blocks).collect()
    }

    /// Writes the records that belong to no group.
    pub fn copy_shared<D: Disk>(old: &[LogContents], new: &mut [RestoredLog<D>]) -> Result<(), CopyError> {
        for (id, state) in LogContents::shared_records(old) {
            for (at, log) in new.iter_mut().enumerate() {
                let stream = log.stream(id);
                log.write(|wal| wal.put_state(stream, &state))
                    .map_err(|error| CopyError::Write(at, error))?;
            }
        }
        Ok(())
    }

    /// Reads the same log again, and copies each group to the new log that `home` names.
    pub fn copy<D: Disk>(
        &self,
        disk: &mut impl Disk,
        new: &mut [RestoredLog<D>],
        home: &dyn Fn(GroupId) -> usize,
    ) -> Result<(), CopyError> {
        let mut targets = BTreeMap::new();
        for (group, _, id, stream) in self.of_groups() {
            let at = home(group);
            let slot = new[at].stream(id);
            let mut written = new[at].write(|wal| wal.compact(slot, stream.compacted));
            if let Some(state) = &stream.state {
                written = written.and_then(|()| new[at].write(|wal| wal.put_state(slot, state)));
            }
            written.map_err(|error| CopyError::Write(at, error))?;
            targets.insert(id, (stream, at, slot));
        }
        let mut copier = Copier { targets, new, read: LogContents::default(), result: Ok(()) };
        let (end, is_whole) = logdrive_wal::replay(disk, &mut copier).map_err(CopyError::Read)?;
        if copier.read.ended(end, is_whole) == *self { copier.result } else { Err(CopyError::Unsteady) }
    }

    /// Whether this log has all that the `old` ones hold of the groups that belong `here`, and the records of no group.
    pub fn is_copy_of(&self, old: &[LogContents], here: &dyn Fn(GroupId) -> bool) -> bool {
        let empty = Stream::default();
        let has = |(group, _, id, stream): (GroupId, Generation, StreamId, &Stream)| {
            !here(group) || self.streams.get(&id).unwrap_or(&empty).outline() == stream.outline()
        };
        !self.has_losses
            && LogContents::shared_records(old).iter().all(|(id, _)| self.streams.contains_key(id))
            && old.iter().flat_map(LogContents::of_groups).all(has)
    }
}

impl Recovery for LogContents {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let stream = self.streams.entry(stream).or_default();
        stream.extend(header.index, header.index);
        stream.bytes += payload.len() as u64 + RECORD_BYTES;
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.streams.entry(stream).or_default().state = Some(state.to_vec());
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        let stream = self.streams.entry(stream).or_default();
        stream.compacted = stream.compacted.max(index);
        stream.has_compacted_entries |= stream.live.is_some_and(|(first, _)| first <= index);
        stream.live =
            stream.live.filter(|(_, last)| *last > index).map(|(first, last)| (first.max(index + 1), last));
    }

    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        match last {
            u64::MAX => self.has_losses = true,
            _ => self.streams.entry(stream).or_default().extend(first, last),
        }
    }

    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let stream = self.streams.entry(stream).or_default();
        stream.repairs.insert(header.index, (header, payload.to_vec()));
        stream.bytes += payload.len() as u64 + RECORD_BYTES;
    }

    fn unknown_lost_here(&mut self) {
        self.has_losses = true;
    }

    fn state_in_doubt(&mut self, _: StreamId) {
        self.has_losses = true;
    }

    fn streams_unknown(&mut self) {
        self.has_losses = true;
    }
}

/// The second reading of a log.
struct Copier<'a, D: Disk> {
    /// By stream: what the first reading found, the new log, and the stream there.
    targets: BTreeMap<StreamId, (&'a Stream, usize, StreamSlot)>,
    new: &'a mut [RestoredLog<D>],
    /// What this reading has found so far.
    read: LogContents,
    result: Result<(), CopyError>,
}

impl<D: Disk> Copier<'_, D> {
    /// Copies those of the next entries that count. Without a readable `record`, their repairs take their place.
    fn copy(&mut self, id: StreamId, first: u64, last: u64, record: Option<(EntryHeader, &[u8])>) {
        let Some(&(stream, at, slot)) = self.targets.get(&id) else { return };
        let before = self.read.streams.get(&id).map_or(0, |stream| stream.count);
        for index in (first..=last).filter(|index| stream.keeps(before + (index - first), *index)) {
            if self.result.is_err() {
                return;
            }
            let repair = || stream.repairs.get(&index).map(|(header, payload)| (*header, &payload[..]));
            self.result = record.or_else(repair).ok_or(CopyError::Unsteady).and_then(|(header, payload)| {
                let written = self.new[at].write(|wal| wal.append(slot, header, payload));
                written.map_err(|error| CopyError::Write(at, error))
            });
        }
    }
}

impl<D: Disk> Recovery for Copier<'_, D> {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.copy(stream, header.index, header.index, Some((header, payload)));
        self.read.entry(stream, header, payload);
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.read.state(stream, state);
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        self.read.compacted(stream, index);
    }

    fn damaged(&mut self, stream: StreamId, first: u64, last: u64) {
        if last < u64::MAX {
            self.copy(stream, first, last, None);
        }
        self.read.damaged(stream, first, last);
    }

    fn repaired(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.read.repaired(stream, header, payload);
    }

    fn unknown_lost_here(&mut self) {
        self.read.unknown_lost_here();
    }

    fn state_in_doubt(&mut self, stream: StreamId) {
        self.read.state_in_doubt(stream);
    }

    fn streams_unknown(&mut self) {
        self.read.streams_unknown();
    }
}
