//! Compacting neighbouring layers into one, a table at a time.
//!
//! Each **step** appends the next keys to a new layer just above the inputs, and removes the input tables that it has passed. A table
//! that it has passed in part stays, hidden by the copies. So the list is valid after every step, a compaction of any size needs room
//! for about one table of each layer, and other work can run between two steps. A table that overlaps no other row moves unread.

use std::io;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

use super::layers::{Cursors, Layer, LayerId, may_have};
use super::lsm::{PIECE_BYTES, Table};
use super::output::{Compression, Output, Shape};
use super::policy::{self, Candidate, LAYERS_DUE};
use super::{Shared, contain, now};
use crate::StoreError;
use crate::error::failed;
use crate::lock::lock;
use crate::options::MEMTABLES_PER_MEMORY;

pub(super) const RUNNING_MAX: usize = 4;
/// Tables grow with the store, so that it has about this many, until they are a unit of space.
const TABLES_WANTED: u64 = 128;
/// Smaller tables move unchanged, as long as the store would have no more than this many of their size.
const MOVED_TABLES_MAX: u64 = 4096;
/// A step that writes little ends after this many entries.
const STEP_ENTRIES_MAX: u64 = 4 << 20;
/// The oldest layer may be compressed from this many units of space on.
const COMPRESSED_UNITS_MIN: u64 = 8;
/// A layer has filters in memory if it has at most one entry for this many bytes of a memtable.
const MEMTABLE_BYTES_PER_FILTERED_ENTRY: u64 = 32;
/// The more a store exceeds its memory, the more seeks reach the disk. They then cost up to this many times as much.
const SEEK_FACTOR_MAX: u64 = 8;

#[derive(Clone)]
pub(super) struct Compaction {
    inputs: Vec<LayerId>,
    output: LayerId,
    shape: Shape,
    is_for_reads: bool,
    /// The lower keys are done.
    from: Vec<u8>,
    /// The most space that its copies take, and what they take now.
    room_bytes: u64,
    held_bytes: u64,
    /// A thread runs its next step.
    is_taken: bool,
}

#[derive(PartialEq, Eq)]
pub(super) enum Progress {
    Stepped,
    Idle,
    /// Work is due, but lacks room or meets damage.
    Hindered,
}

impl Shared {
    /// Runs one step of the latest compaction that no other thread has.
    pub(super) fn compact(&self) -> Result<Progress, StoreError> {
        let output = match self.take_compaction() {
            Ok(output) => output,
            Err(progress) => return Ok(progress),
        };
        self.update_pace();
        let is_roomy = self.is_roomy();
        let _turn = (is_roomy.then(|| self.beside_others()), (!is_roomy).then(|| self.alone()));
        let found = lock(&self.compactions).iter().find(|it| it.output == output).cloned();
        let Some(mut compaction) = found else { return Ok(Progress::Stepped) };
        let stepped = contain(|| Ok(self.step(&mut compaction, is_roomy)?));
        let mut running = lock(&self.compactions);
        if let Some(at) = running.iter().position(|it| it.output == output) {
            match stepped {
                Ok(Progress::Idle | Progress::Hindered) => drop(running.remove(at)),
                _ => running[at] = Compaction { is_taken: false, ..compaction },
            }
        }
        self.space.hold(running.iter().map(|it| it.held_bytes).sum());
        drop(running);
        self.space.measure();
        self.update_pace();
        let progress = stepped.map_err(failed("compact", &self.dir))?;
        Ok(if progress == Progress::Idle { Progress::Stepped } else { progress })
    }

    /// Begins a compaction that reads have paid for, unless there is more urgent work.
    pub(super) fn plan_for_reads(&self) {
        let mut running = lock(&self.compactions);
        if running.len() <= usize::from(self.is_roomy())
            && !self.space.is_pressed()
            && let Some(new) = self.plan(&self.tables().layers, &running, true)
        {
            running.push(new);
            self.background.notify();
        }
    }

    /// Leaves their layers as they are. The caller is [alone](Shared::alone).
    pub(super) fn abandon_compactions(&self) {
        lock(&self.compactions).clear();
        self.space.hold(0);
    }

    /// Whether a compaction has copied a part of this table, and will soon remove it.
    pub(super) fn is_being_compacted(&self, layer: &Layer, table: &Table) -> bool {
        lock(&self.compactions).iter().any(|it| it.inputs.contains(&layer.id) && *table.first() < *it.from)
    }

    /// Whether a compaction reads or writes this layer.
    pub(super) fn is_in_compaction(&self, layer: &Layer) -> bool {
        lock(&self.compactions).iter().any(|it| it.has(layer))
    }

    /// The oldest compaction may take hours without being behind, so its inputs do not count.
    pub(super) fn update_pace(&self) {
        let running = lock(&self.compactions);
        let beside = |oldest: &Compaction| self.tables().layers.len().saturating_sub(oldest.inputs.len());
        let allowed = self.layers_due() - LAYERS_DUE;
        self.pacer.set_backlog(running.first().map_or(0, beside).saturating_sub(allowed));
    }

    fn take_compaction(&self) -> Result<LayerId, Progress> {
        let mut running = lock(&self.compactions);
        let layers = &self.tables().layers;
        let idle = layers.iter().filter(|layer| !running.iter().any(|it| it.has(layer))).count();
        let is_due = idle + running.len() >= self.layers_due() && running.len() < RUNNING_MAX;
        if is_due && let Some(new) = self.plan(layers, &running, false) {
            running.push(new);
        }
        let next = running.iter_mut().rfind(|it| !it.is_taken);
        let next = next.ok_or(if is_due { Progress::Hindered } else { Progress::Idle })?;
        next.is_taken = true;
        Ok(next.output)
    }

    fn plan(&self, layers: &[Layer], running: &[Compaction], is_for_reads: bool) -> Option<Compaction> {
        let memories = self.tables().largest_layer_bytes / (MEMTABLES_PER_MEMORY * self.memtable_bytes_max);
        let seek_factor = memories.clamp(1, SEEK_FACTOR_MAX);
        let candidates = Vec::from_iter(layers.iter().map(|layer| Candidate {
            bytes: layer.sum(Table::plain_bytes),
            entries: layer.sum(Table::entry_count),
            deletions: layer.sum(Table::deletion_count),
            read_cost: seek_factor * layer.sum(Table::seek_cost) + layer.sum(Table::probe_cost),
            is_free: self.are_readable(&layer.tables) && !running.iter().any(|it| it.has(layer)),
        }));
        let (unit, is_roomy) = (self.space.unit_bytes, self.is_roomy());
        let plain_bytes = |inputs: Range<usize>| candidates[inputs].iter().map(|it| it.bytes).sum::<u64>();
        let bytes_max = (plain_bytes(0..layers.len()) / TABLES_WANTED).max(self.memtable_bytes_max).min(unit);
        let largest = Vec::from_iter(layers.iter().filter_map(|it| it.tables.iter().map(Table::bytes).max()));
        let room_for = |inputs: Range<usize>| {
            plain_bytes(inputs.clone()).min(largest[inputs].iter().sum::<u64>() + 2 * bytes_max)
        };
        let room = self.space.step_bytes_max().saturating_sub(running.iter().map(|it| it.room_bytes).sum());
        let fits = |inputs| room_for(inputs) <= room;
        let inputs = match is_for_reads {
            true => policy::choose_for_reads(&candidates, self.fixed_cost_bytes(), fits),
            false => policy::choose(&candidates, running.is_empty(), is_roomy, fits),
        }?;
        let (chosen, has_oldest) = (&layers[inputs.clone()], inputs.end == layers.len());
        let is_large = has_oldest && plain_bytes(inputs.clone()) >= COMPRESSED_UNITS_MIN * unit;
        let compression = match chosen.iter().flat_map(|it| &it.tables).any(Table::is_compressed) {
            true if !is_roomy => Compression::Always,
            false if !is_large => Compression::Never,
            _ => Compression::IfWorthwhile,
        };
        let entries: u64 = candidates[inputs.clone()].iter().map(|it| it.entries).sum();
        let is_recent = !has_oldest && entries <= self.memtable_bytes_max / MEMTABLE_BYTES_PER_FILTERED_ENTRY;
        Some(Compaction {
            inputs: chosen.iter().map(|layer| layer.id).collect(),
            output: self.next_layer.fetch_add(1, Relaxed),
            shape: Shape {
                bytes_min: self.table_bytes_min(),
                bytes_max,
                parts_lanes: false,
                compression,
                is_recent,
            },
            is_for_reads,
            from: Vec::new(),
            room_bytes: room_for(inputs),
            held_bytes: 0,
            is_taken: false,
        })
    }

    fn layers_due(&self) -> usize {
        let memtables = self.tables().largest_layer_bytes / self.memtable_bytes_max;
        if self.is_roomy() { policy::layers_due(memtables) } else { LAYERS_DUE }
    }

    /// Checks the files that have `key` within their bounds. Returns the first key of the next one.
    fn mend_at<'a>(&self, inputs: &'a [Layer], key: &[u8]) -> io::Result<Option<&'a [u8]>> {
        self.mend_tables(inputs.iter().filter_map(|layer| layer.covering(key)))?;
        let next =
            |layer: &'a Layer| layer.starting_at(key).iter().map(Table::first).find(|first| *first > key);
        Ok(inputs.iter().filter_map(next).min())
    }

    /// Whether a step may take its time: it holds up no other work.
    fn may_rest(&self) -> bool {
        self.is_roomy() && self.turnstile.try_lock().is_ok() && !self.background.is_closed()
    }

    /// The compaction goes on if it has `Stepped` or failed.
    fn step(&self, compaction: &mut Compaction, is_roomy: bool) -> lsm_tree::Result<Progress> {
        let tables = self.tables();
        let Some(place) = compaction.place(&tables.layers) else { return Ok(Progress::Idle) };
        let (inputs, older) = (&tables.layers[place.clone()], &tables.layers[place.end..]);
        let left: u64 = inputs.iter().map(|layer| layer.sum(Table::plain_bytes)).sum();
        let is_last = left <= 2 * compaction.shape.bytes_max;
        let bytes = if is_last { left } else { compaction.shape.bytes_max };
        if bytes > self.space.step_bytes_max() || !inputs.iter().all(|layer| self.are_readable(&layer.tables))
        {
            return Ok(Progress::Hindered);
        }
        let lent = (!is_roomy).then(|| self.space.lend(bytes));
        let from = &compaction.from;
        let mut entries = Cursors::scan(inputs.iter().map(|layer| layer.starting_at(from)), from);
        let copied = self.copy(&mut entries, compaction, (inputs, older), is_last);
        self.suspect(entries.failed.iter());
        let (new, next) = copied?;
        let is_passed = |table: &Table| next.as_deref().is_none_or(|next| table.last() < next);
        let passed = inputs.iter().flat_map(|layer| layer.tables.iter().take_while(|table| is_passed(table)));
        let held = compaction.held_bytes + new.iter().map(Table::bytes).sum::<u64>();
        let held = held.saturating_sub(passed.map(Table::bytes).sum()).min(compaction.room_bytes);
        self.change(|layers| {
            let place = compaction.place(layers).expect("only its own steps and lone work change its inputs");
            layers[place.clone()].iter_mut().for_each(|layer| layer.tables.retain(|table| !is_passed(table)));
            match layers.iter_mut().find(|layer| layer.id == compaction.output) {
                Some(layer) => layer.tables.extend(new),
                None => layers.insert(place.start, Layer { id: compaction.output, tables: new }),
            }
        })?;
        // Until the files are gone and the copies are counted, the end of the loan would look like a shortage.
        drop((entries, tables));
        let before: u64 = lock(&self.compactions).iter().map(|it| it.held_bytes).sum();
        self.space.hold(before + held.saturating_sub(compaction.held_bytes));
        drop(lent);
        let Some(next) = next else { return Ok(Progress::Idle) };
        (compaction.from, compaction.held_bytes) = (next, held);
        Ok(Progress::Stepped)
    }

    /// Returns the tables of one step, and the first key of the next.
    fn copy(
        &self,
        entries: &mut Cursors,
        compaction: &Compaction,
        (inputs, older): (&[Layer], &[Layer]),
        is_last: bool,
    ) -> lsm_tree::Result<(Vec<Table>, Option<Vec<u8>>)> {
        let (shape, mut unchecked) = (compaction.shape, self.mend_at(inputs, &compaction.from)?);
        let moved_bytes_min =
            (self.tables().bytes / MOVED_TABLES_MAX).min(shape.bytes_max / 2).max(shape.bytes_min / 2);
        let may_move = |table: &Table| {
            table.plain_bytes() >= moved_bytes_min
                && table.has_divided_index()
                && (table.deletion_count() == 0 || !older.is_empty())
        };
        let (mut output, mut count) = (Output::new(&self.folder, shape), 0);
        let mut piece = (0, now());
        while let Some(next) = entries.peek()? {
            if !is_last && (output.bytes >= shape.bytes_max || count >= STEP_ENTRIES_MAX) {
                return Ok((output.finish()?, Some(next.to_vec())));
            }
            if !compaction.is_for_reads && output.bytes >= piece.0 + PIECE_BYTES {
                self.pacer.rest(output.bytes - piece.0, piece.1, || self.may_rest());
                piece = (output.bytes, now());
            }
            let reached = unchecked.is_some_and(|first| first <= next).then(|| next.to_vec());
            if let Some(table) = entries.take_table(may_move) {
                output.push_table(table)?;
                continue;
            }
            if let Some(key) = reached {
                unchecked = self.mend_at(inputs, &key)?;
            }
            let hidden = entries.hidden;
            let Some(entry) = entries.next().transpose()? else { break };
            // A row that a deletion hides may be in a table that outlasts this step.
            if entry.value().is_some()
                || (entries.hidden > hidden && !is_last)
                || may_have(older, entry.key())
            {
                output.push(entry)?;
            }
            count += 1;
        }
        Ok((output.finish()?, None))
    }
}

impl Compaction {
    fn has(&self, layer: &Layer) -> bool {
        layer.id == self.output || self.inputs.contains(&layer.id)
    }

    /// Where its inputs are, if any is left.
    fn place(&self, layers: &[Layer]) -> Option<Range<usize>> {
        let is_input = |layer: &Layer| self.inputs.contains(&layer.id);
        Some(layers.iter().position(is_input)?..layers.iter().rposition(is_input)? + 1)
    }
}
