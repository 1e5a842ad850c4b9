//! An independent check of a log's durability claims. As the log grows, it reads the batches that would
//! survive a power loss.

use super::SimDevice;
use crate::buffer::ALIGNMENT;
use crate::format::{
    BATCH_HEADER_BYTES, BLOCK, BatchHeader, FileName, HeaderBlock, Lsn, SegmentHeader, SegmentId,
    parse_file_name,
};
use crate::offline::{Batch, Record};

/// A claim by the log that the medium contradicts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Untrue {
    /// The log reports data as durable that is not on the medium.
    #[error("the log claims to be durable up to {said}, but the medium has no batch at {at}")]
    NotDurable {
        /// Where the next batch is missing.
        at: u64,
        /// The durable end that the log reports.
        said: u64,
    },
    /// The log includes a batch that does not link to its predecessor.
    #[error(
        "the log counts the batch at {at}, which links to checksum {follows:#x}, but its predecessor has {before:#x}"
    )]
    Unchained {
        /// The batch's position.
        at: u64,
        /// The checksum that it links to.
        follows: u32,
        /// The predecessor's actual checksum.
        before: u32,
    },
    /// The log includes a batch that an earlier open cut off.
    #[error(
        "the log counts the batch at {at} in {segment}; an earlier open ended the log at {end} and started {begun}"
    )]
    CameBack {
        /// The batch's position.
        at: u64,
        /// Its file.
        segment: String,
        /// The end that was found.
        end: u64,
        /// The file in which the log continued from that end.
        begun: String,
    },
}

/// A segment, as it is on the medium.
#[derive(Clone, Debug)]
struct Place {
    name: String,
    start: Lsn,
    segment_id: SegmentId,
    /// Checksum of its header.
    crc: u32,
}

/// Incrementally reads the durable part of a log on a simulated disk. It sees only bytes on the medium, in
/// files with durable names.
#[derive(Clone, Debug, Default)]
pub struct DurableLog {
    lsn: u64,
    place: Option<Place>,
    /// Checksum of the batch before the position, or of the header of the segment that begins there, if it is
    /// known.
    chain: Option<u32>,
    /// The end that an open found, and the segment that continued from it. Data past that end in older
    /// segments is void.
    found: Option<(u64, SegmentId)>,
    bytes: Vec<u8>,
}

impl DurableLog {
    /// The position up to which it was read.
    pub fn position(&self) -> u64 {
        self.lsn
    }

    /// Locates the next batch afresh after another process opens the log. A cut-off tail may remain in the
    /// old segment.
    pub fn reopened(&mut self) {
        (self.place, self.chain) = (None, None);
    }

    /// A process has opened the log, and found its end at `end`.
    pub fn opened(&mut self, device: &SimDevice, end: u64) {
        self.reopened();
        self.found = segments(device).map(|place| place.segment_id).max().map(|newest| (end, newest));
    }

    /// Where the oldest segment on the medium begins: everything before it is gone.
    pub fn oldest(device: &SimDevice) -> Option<u64> {
        segments(device).map(|place| place.start.0).min()
    }

    /// Reads up to `end`, the log's [`Wal::durable_end`](crate::Wal::durable_end). Returns true if it crossed
    /// into another segment.
    pub fn follow(
        &mut self,
        device: &SimDevice,
        end: u64,
        record: &mut dyn FnMut(&Record<'_>),
    ) -> Result<bool, Untrue> {
        let mut moved_on = false;
        while self.lsn < end {
            let mut header = self.read_batch(device);
            if header.is_none() {
                self.find(device);
                moved_on = true;
                header = self.read_batch(device);
            }
            let Some(header) = header else { return Err(Untrue::NotDurable { at: self.lsn, said: end }) };
            self.judge(&header)?;
            let batch = Batch::read(header, &self.bytes);
            for found in batch.records().flatten() {
                record(&found);
            }
            self.lsn += header.padded();
            self.chain = Some(header.crc);
        }
        Ok(moved_on)
    }

    /// Whether this segment's data at the current position was cut off by an open.
    fn is_cut(&self, segment_id: SegmentId) -> bool {
        self.found.is_some_and(|(end, newest)| self.lsn >= end && segment_id < newest)
    }

    /// Whether the batch at the position may be the next one of the log.
    fn judge(&self, header: &BatchHeader) -> Result<(), Untrue> {
        let (at, follows) = (self.lsn, header.previous_crc);
        if let Some(before) = self.chain.filter(|before| *before != follows) {
            return Err(Untrue::Unchained { at, follows, before });
        }
        match self.found {
            Some((end, newest)) if self.is_cut(header.segment_id) => Err(Untrue::CameBack {
                at,
                segment: header.segment_id.file_name(),
                end,
                begun: newest.file_name(),
            }),
            _ => Ok(()),
        }
    }

    /// The batch at the position, checked; its bytes are in `bytes`.
    fn read_batch(&mut self, device: &SimDevice) -> Option<BatchHeader> {
        let place = self.place.as_ref()?;
        let offset = BLOCK + Lsn(self.lsn).since(place.start);
        self.bytes.resize(ALIGNMENT, 0);
        if device.read_durable(&place.name, offset, &mut self.bytes) < BATCH_HEADER_BYTES {
            return None;
        }
        let header = BatchHeader::decode(&self.bytes)?;
        let here = header.segment_id == place.segment_id && header.lsn.0 == self.lsn && !header.seal;
        if !here || header.check_header(&self.bytes).is_err() {
            return None;
        }
        let len = header.length as usize;
        self.bytes.resize(len.max(ALIGNMENT), 0);
        let read = device.read_durable(&place.name, offset, &mut self.bytes);
        (read >= len && header.check(&self.bytes).is_ok()).then_some(header)
    }

    /// The segment that has the batch at the position.
    fn find(&mut self, device: &SimDevice) {
        if self.lsn == 0 {
            self.lsn = DurableLog::oldest(device).unwrap_or(0);
        }
        let candidates = segments(device).filter(|place| place.start.0 <= self.lsn);
        let mut candidates: Vec<Place> = candidates.collect();
        // Prefer the segment that starts last, and a successor over an empty segment with the same start. A
        // cut-off segment may start later still, but is the right one only if the log is wrong.
        candidates.sort_by_key(|place| (!self.is_cut(place.segment_id), place.start.0, place.segment_id.0));
        while let Some(place) = candidates.pop() {
            self.place = Some(place);
            if self.read_batch(device).is_some() {
                self.chain = self.chain_before(device);
                return;
            }
        }
        (self.place, self.chain) = (None, None);
    }

    /// The checksum that the next batch must link to, found by reading its segment from the start.
    fn chain_before(&mut self, device: &SimDevice) -> Option<u32> {
        let end = self.lsn;
        let Place { start, crc, .. } = *self.place.as_ref()?;
        self.lsn = start.0;
        let mut chain = Some(crc);
        while self.lsn < end && chain.is_some() {
            let header = self.read_batch(device);
            self.lsn += header.map_or(0, |header| header.padded());
            chain = header.map(|header| header.crc);
        }
        let is_there = self.lsn == end;
        self.lsn = end;
        chain.filter(|_| is_there)
    }
}

/// The segments on the medium.
fn segments(device: &SimDevice) -> impl Iterator<Item = Place> {
    let mut block = vec![0; BLOCK as usize];
    device.durable_names().into_iter().filter_map(move |name| {
        let Some(FileName::Segment(segment_id)) = parse_file_name(&name) else { return None };
        block.fill(0);
        device.read_durable(&name, 0, &mut block);
        match SegmentHeader::decode(&block) {
            HeaderBlock::Header(header) if header.segment_id == segment_id => {
                Some(Place { name, start: header.start, segment_id, crc: header.crc })
            }
            _ => None,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offline::RecordKind;
    use crate::{EntryHeader, Options, Recovery, SimDisk, SimOptions, StreamId, Wal};

    struct Nothing;

    impl Recovery for Nothing {
        fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
        fn state(&mut self, _: StreamId, _: &[u8]) {}
        fn compacted(&mut self, _: StreamId, _: u64) {}
    }

    fn log() -> Wal<SimDisk> {
        let options =
            Options { segment_bytes: 64 << 10, payload_bytes_max: 8 << 10, log_id: 1, ..Options::default() };
        Wal::open(SimDisk::new(SimOptions::default()), options, 0, &mut Nothing).unwrap()
    }

    fn append(log: &mut Wal<SimDisk>, index: u64) {
        let stream = log.stream(StreamId(7));
        let ticket =
            log.append(stream, EntryHeader { index, tag: 3, note: 0 }, &[index as u8; 3000]).unwrap();
        while log.durable() < ticket {
            log.submit(1);
            log.poll(1);
        }
    }

    #[test]
    fn reported_durable_data_is_on_medium_across_segments() {
        let mut log = log();
        let device = log.disk().device();
        let mut follower = DurableLog::default();
        let (mut seen, mut segments) = (Vec::new(), 0);
        for index in 1..=100 {
            append(&mut log, index);
            let left = follower.follow(&device, log.durable_end(), &mut |record| {
                if record.kind == RecordKind::Entry {
                    assert_eq!((record.stream, record.tag, record.payload.len()), (7, 3, 3000));
                    seen.push(record.index);
                }
            });
            segments += u32::from(left.unwrap());
            assert_eq!(follower.position(), log.durable_end());
        }
        assert_eq!(seen, (1..=100).collect::<Vec<_>>());
        assert!(segments > 3, "{segments}");
    }

    #[test]
    fn false_durability_claim_is_detected() {
        let mut log = log();
        let device = log.disk().device();
        let mut follower = DurableLog::default();
        append(&mut log, 1);
        follower.follow(&device, log.durable_end(), &mut |_| {}).unwrap();
        let at = log.durable_end();
        let missing = follower.follow(&device, at + 4096, &mut |_| {}).unwrap_err();
        assert_eq!(missing, Untrue::NotDurable { at, said: at + 4096 });
    }

    /// A log of a few entries, read up to its end.
    fn read_log() -> (SimDevice, DurableLog, u64) {
        let mut log = log();
        let device = log.disk().device();
        let mut follower = DurableLog::default();
        (1..4).for_each(|index| append(&mut log, index));
        follower.follow(&device, log.durable_end(), &mut |_| {}).unwrap();
        let end = log.durable_end();
        (1..4).for_each(|index| append(&mut log, index + 3));
        (device, follower, end)
    }

    #[test]
    fn batch_with_wrong_predecessor_is_detected() {
        let (device, mut follower, at) = read_log();
        let before = follower.chain.unwrap();
        follower.chain = Some(before ^ 1);
        let broken = follower.clone().follow(&device, at + 4096, &mut |_| {}).unwrap_err();
        assert_eq!(broken, Untrue::Unchained { at, follows: before, before: before ^ 1 });
        follower.reopened();
        follower.follow(&device, at + 4096, &mut |_| {}).unwrap();
        assert!(follower.chain.is_some_and(|chain| chain != before), "read from the segment's beginning");
    }

    #[test]
    fn only_old_segment_data_past_recovered_end_counts_as_cut() {
        let (device, mut follower, at) = read_log();
        follower.opened(&device, at);
        follower.find(&device);
        let newest = follower.place.clone().unwrap().segment_id;
        assert!(!follower.is_cut(newest));
        follower.found = Some((at, newest.next()));
        assert!(follower.is_cut(newest));
        follower.lsn -= 4096;
        assert!(!follower.is_cut(newest), "before the end nothing is");
    }

    #[test]
    fn resurrected_tail_is_detected() {
        let (device, mut follower, at) = read_log();
        let newest = segments(&device).map(|place| place.segment_id).max().unwrap();
        follower.opened(&device, at);
        follower.clone().follow(&device, at + 4096, &mut |_| {}).unwrap();
        follower.found = Some((at, newest.next()));
        let broken = follower.follow(&device, at + 4096, &mut |_| {}).unwrap_err();
        assert!(matches!(broken, Untrue::CameBack { at: there, .. } if there == at), "{broken}");
    }
}
