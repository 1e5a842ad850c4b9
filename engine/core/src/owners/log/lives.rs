//! Dropping the records of a group's old lives, so that its moves do not add up.
//!
//! Each life has streams of its own, and the log would copy their last records forward for ever. Recovery starts a group from its
//! latest life. It needs the one before for a remnant, or if the disk loses the latest state record. So those two stay.

use std::collections::BTreeSet;

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, StreamId, StreamSlot, Wal};

use crate::base::generation::{Generation, generation_of, stream_of};

/// The first feature level at which old lives leave the log.
pub(crate) const LEVEL_WITHOUT_OLD_LIVES: u16 = 8;

/// A stream goes once the log has a state of this many later lives.
const LIVES_KEPT: usize = 2;
/// The most new streams examined in one turn.
const STREAMS_PER_TURN: usize = 256;

const LAST_GENERATION: Generation = Generation { life: u16::MAX, log: u16::MAX };

/// The streams of each group.
#[derive(Debug, Default)]
pub(super) struct Lives {
    /// Those that are examined, and not forgotten.
    streams: BTreeSet<(GroupId, Generation)>,
}

impl Lives {
    /// Examines the groups that have a new stream. A stream that cannot go yet is tried again at its group's next one, or after a start.
    pub(super) fn poll<D: Disk>(
        &mut self,
        wal: &mut Wal<D>,
        is_in_use: impl Fn(GroupId, StreamSlot) -> bool,
    ) {
        for _ in 0..STREAMS_PER_TURN {
            let Some(new) = wal.pop_new_stream() else { return };
            let (group, generation) = generation_of(wal.stream_id(new));
            if group == GroupId(0) {
                // The core's own streams have no lives.
                continue;
            }
            self.streams.insert((group, generation));
            for old in self.superseded(wal, group) {
                let stream = wal.stream(stream_of(group, old));
                // Nothing reads it again, so what it has lost does not matter either.
                if !is_in_use(group, stream)
                    && wal.entries(stream).is_none()
                    && wal.heal(stream).is_ok()
                    && wal.forget(stream)
                {
                    self.streams.remove(&(group, old));
                }
            }
        }
    }

    /// A group's streams, oldest first. `None` until all of the log's are examined.
    pub(super) fn of_group<D: Disk>(&self, wal: &Wal<D>, group: GroupId) -> Option<Vec<StreamId>> {
        let known = self.streams.range((group, Generation::default())..=(group, LAST_GENERATION));
        (!wal.has_new_streams()).then(|| known.map(|it| stream_of(group, it.1)).collect())
    }

    /// Forgets all `streams` of a group, or returns false.
    pub(super) fn forget<D: Disk>(&mut self, wal: &mut Wal<D>, group: GroupId, streams: &[StreamId]) -> bool {
        let slots = Vec::from_iter(streams.iter().map(|id| wal.stream(*id)));
        // A start that found an old life without the state that ends it would revive the replica. So that state has to go last.
        let last = slots.iter().copied().rfind(|stream| wal.has_state(*stream));
        let may_go = slots.iter().all(|stream| wal.entries(*stream).is_none() && wal.heal(*stream).is_ok())
            && last.is_none_or(|last| wal.repeat_state(last).is_ok());
        if may_go && slots.into_iter().all(|stream| wal.forget(stream)) {
            streams.iter().for_each(|id| _ = self.streams.remove(&(group, generation_of(*id).1)));
            return true;
        }
        false
    }

    /// A group's generations before the lives that stay.
    fn superseded<D: Disk>(&self, wal: &mut Wal<D>, group: GroupId) -> Vec<Generation> {
        let (mut kept, mut superseded) = (Vec::<u16>::new(), Vec::new());
        let known = self.streams.range((group, Generation::default())..=(group, LAST_GENERATION));
        for &(_, generation) in known.rev() {
            if kept.contains(&generation.life) {
                continue;
            }
            let stream = wal.stream(stream_of(group, generation));
            if kept.len() == LIVES_KEPT {
                superseded.push(generation);
            } else if wal.has_state(stream) {
                kept.push(generation.life);
            }
        }
        superseded
    }
}

#[cfg(test)]
mod tests {
    use logdrive_wal::{EntryHeader, Options, SimDisk, SimOptions};

    use super::*;
    use crate::owners::log::contents::LogContents;

    fn new_log() -> Wal<SimDisk> {
        let options = Options {
            segment_bytes: 64 << 10,
            batch_bytes_max: 16 << 10,
            payload_bytes_max: 8 << 10,
            budget_bytes: 64 << 20,
            ..Options::default()
        };
        Wal::open(SimDisk::new(SimOptions::default()), options, 0, &mut LogContents::default()).unwrap()
    }

    fn begin(wal: &mut Wal<SimDisk>, group: u64, life: u16, log: u16) -> StreamSlot {
        let stream = wal.stream(stream_of(GroupId(group), Generation { life, log }));
        wal.put_state(stream, b"state").unwrap();
        stream
    }

    #[test]
    fn each_group_keeps_its_last_two_lives() {
        let (mut wal, mut lives) = (new_log(), Lives::default());
        // Recovery finds them in any order, and moves between cores leave gaps.
        let streams = [(1, 9, 0), (1, 2, 0), (2, 1, 0), (1, 5, 1), (1, 2, 1), (1, 5, 0), (1, 0, 0)]
            .map(|(group, life, log)| begin(&mut wal, group, life, log));
        lives.poll(&mut wal, |_, _| false);
        assert_eq!(streams.map(|it| wal.has_state(it)), [true, false, true, true, false, true, false]);
        assert_eq!(lives.streams.len(), 4);
    }

    #[test]
    fn life_without_a_state_supersedes_none() {
        let (mut wal, mut lives) = (new_log(), Lives::default());
        let streams = [0, 1].map(|life| begin(&mut wal, 1, life, 0));
        wal.stream(stream_of(GroupId(1), Generation { life: 2, log: 0 }));
        lives.poll(&mut wal, |_, _| false);
        assert_eq!(streams.map(|it| wal.has_state(it)), [true, true]);
    }

    #[test]
    fn old_life_stays_while_it_has_entries_or_is_in_use() {
        let (mut wal, mut lives) = (new_log(), Lives::default());
        let streams = [0, 1, 2, 3].map(|life| begin(&mut wal, 1, life, 0));
        wal.append(streams[0], EntryHeader { index: 1, tag: 1, note: 0 }, b"entry").unwrap();
        lives.poll(&mut wal, |_, stream| stream == streams[1]);
        assert_eq!(streams.map(|it| wal.has_state(it)), [true; 4]);

        wal.compact(streams[0], 1).unwrap();
        begin(&mut wal, 1, 4, 0);
        lives.poll(&mut wal, |_, _| false);
        assert_eq!(streams.map(|it| wal.has_state(it)), [false, false, false, true]);
    }
}
