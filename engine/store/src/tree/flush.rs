//! Turning the sealed memtables into a new layer. All its tables enter the list together, so rows and records are of one instant.
//!
//! The list holds a limited number of layers. If compaction cannot keep them below that, the store stops taking writes.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::Ordering;

use super::layers::{Layer, may_have};
use super::list::LOWER_LEVELS;
use super::lsm::Entry;
use super::output::{Compression, Output, Shape};
use super::{DATABASE, Shared, Tree, contain, journal};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;
use crate::runs::Merged;

/// No memtable is begun from this many layers on. The flushes that repairs need may go on for a while.
const LAYERS_FOR_WRITES_MAX: usize = 200 + LOWER_LEVELS;
const LAYERS_MAX: usize = 250 + LOWER_LEVELS;
/// From this many layers on, reclaiming adds no more.
const LAYERS_FOR_RECLAIMING_MAX: usize = 100;
const FLUSHES_REMEMBERED: usize = 8;
/// The samples that stand for the smallest table.
const SAMPLES_PER_TABLE: u64 = 8;
/// Random writes leave one row of each earlier flush between two neighbouring keys, and rarely this many.
const ROWS_BY_CHANCE: u64 = 8;

/// Evenly spaced keys of the latest flushes. Many of them between two neighbouring keys show a seam: several writers each append
/// in their own place, and a table across the gap would overlap their earlier ones.
#[derive(Default)]
pub(super) struct Samples(VecDeque<Vec<Vec<u8>>>);

impl Tree {
    /// Lets `repair` write although there are too many layers, because it removes the obstacle. Calls must not overlap.
    pub(crate) fn repairing<R>(&self, repair: impl FnOnce() -> R) -> R {
        self.shared.is_repairing.store(true, Ordering::Relaxed);
        let result = repair();
        self.shared.is_repairing.store(false, Ordering::Relaxed);
        result
    }
}

impl Shared {
    /// Writes the sealed memtables to tables, and deletes their journals.
    pub(super) fn flush(&self) -> Result<(), StoreError> {
        let mut samples = lock(&self.flushing);
        let active = self.active_journal.load(Ordering::Acquire);
        let flushed = contain(|| {
            self.check_home()?;
            self.flush_sealed(&mut samples)?;
            Ok(journal::delete_before(&self.dir.join(DATABASE), active)?)
        });
        let flushed = flushed.map_err(failed("write to", &self.dir));
        self.background.note_flush(&flushed);
        self.space.measure();
        flushed
    }

    /// All rows get the last sequence number: only its order among the tables matters.
    fn flush_sealed(&self, samples: &mut Samples) -> lsm_tree::Result<()> {
        let Some((seqno, runs)) = self.memtables.sealed() else { return Ok(()) };
        self.check_layers(LAYERS_MAX)?;
        let is_load = !self.is_flushed(self.last_load.load(Ordering::Relaxed));
        let shape = Shape {
            bytes_min: self.table_bytes_min(),
            bytes_max: self.space.unit_bytes,
            parts_lanes: is_load,
            compression: Compression::Never,
            is_recent: true,
        };
        let (mut rows, mut output, older) =
            (Merged::new(&runs, &[]), Output::new(&self.folder, shape), self.tables());
        let mut earlier = Vec::from_iter(samples.0.iter().flatten().map(Vec::as_slice));
        earlier.sort_unstable();
        let (mut earlier, mut own, mut sample_at) = (&earlier[..], Vec::new(), 0);
        let step = shape.bytes_min / SAMPLES_PER_TABLE;
        let rows_by_chance = if is_load { 0 } else { ROWS_BY_CHANCE * samples.0.len() as u64 };
        while let Some((key, value)) = rows.peek() {
            if value.is_some() || may_have(&older.layers, key) {
                let entry = Entry::new((key, value), seqno);
                let gap_bytes_min = shape.bytes_min + rows_by_chance * entry.bytes();
                let passed = earlier.iter().take_while(|sample| **sample <= key).count();
                if earlier[..passed].partition_point(|sample| *sample < key) as u64 >= gap_bytes_min / step {
                    output.seam()?;
                }
                earlier = &earlier[passed..];
                output.push(entry)?;
                while sample_at + step <= output.bytes {
                    own.push(key.to_vec());
                    sample_at += step;
                }
            }
            rows.advance();
        }
        let layer = Layer { id: self.next_layer.fetch_add(1, Ordering::Relaxed), tables: output.finish()? };
        self.change(|layers| layers.insert(0, layer))?;
        self.flushed.store(seqno, Ordering::Release);
        self.memtables.on_flushed(seqno);
        samples.0.push_front(own);
        samples.0.truncate(FLUSHES_REMEMBERED);
        Ok(())
    }

    pub(super) fn check_room_for_memtable(&self) -> Result<(), StoreError> {
        let is_repairing = self.is_repairing.load(Ordering::Relaxed);
        self.check_layers(if is_repairing { LAYERS_MAX } else { LAYERS_FOR_WRITES_MAX })
            .map_err(failed("write to", &self.dir))
    }

    pub(super) fn may_flush_to_reclaim(&self) -> bool {
        self.check_layers(LAYERS_FOR_RECLAIMING_MAX).is_ok()
    }

    fn check_layers(&self, layers_max: usize) -> io::Result<()> {
        let why = "too many files wait for a compaction that lacks room or meets damage";
        match self.tables().layers.len() < layers_max {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::StorageFull, why)),
        }
    }
}
