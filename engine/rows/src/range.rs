//! One range's handle: what it has staged, its splits, and its background work.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use logdrive_api::{DiskResult, KeyRange, RecordWrite};
use logdrive_shard::GroupId;

use crate::RequestId;
use crate::bounds::Bounds;
use crate::layout::{Extents, Lane, PREFIX_BYTES, damaged, discard, id_time};
use crate::rows::Partitions;
use crate::sizes::{Correction, Count, Estimate, GUESSES_PER_SPAN, SMALL_BYTES, Sizes, is_large, row_bytes};
use crate::snapshot::Loader;
use crate::store::Store;
use crate::summary::{Header, Summary};
use crate::view::{Staged, View};

/// One step of background work reads about this much, and twice what was added since the last one.
const STEP_BYTES: u64 = 128 << 10;
/// An estimate may give the size of dead rows to a range that is nearly empty. Reading this much finds that out.
const GLANCE_BYTES: u64 = 4 << 10;
/// Fewer rows are moved one by one, which keeps the allocations of both maps.
const APPENDED_ROWS_MIN: usize = 12;
/// The most memory for the writes of one batch, and for its replies. Its last command may exceed that.
pub(crate) const BATCH_BYTES_MAX: usize = 64 << 20;
/// An expired id stays for up to this long, so that a sweep finds many.
const SWEEP_DELAY_MS: u64 = RequestId::LIFETIME_MS / 4;

/// The handle of a range in a [`RowMachine`](crate::RowMachine).
#[derive(Debug)]
pub struct RangeHandle {
    pub(crate) id: GroupId,
    pub(crate) header: Header,
    pub(crate) sizes: Sizes,
    pub(crate) extents: Extents,
    /// The group that has taken over its rows, or 0. That group's commit sets it.
    pub(crate) absorbed_by: Arc<AtomicU64>,
    pub(crate) staged: Staged,
    /// At least the memory that commands have added to `staged`.
    pub(crate) staged_bytes: usize,
    /// Further staged writes, which nothing reads before their commit.
    pub(crate) unread: Vec<RecordWrite>,
    /// Empty. It keeps an allocation for the writes of the next command.
    pub(crate) spare: Staged,
    pub(crate) unsaved: Unsaved,
    /// A child has staged that it takes the upper extents, and this share of the size.
    pub(crate) forked: OnceLock<Option<f64>>,
    /// How much of what is staged comes from loads.
    pub(crate) loaded_bytes: usize,
    /// The group to absorb in the next commit, and its state.
    pub(crate) merging: Option<(GroupId, Arc<[u8]>)>,
    pub(crate) loader: Option<Box<Loader>>,
    background: Background,
}

/// What the next commit must write, beside the rows.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Unsaved {
    pub(crate) header: bool,
    pub(crate) sizes: bool,
    /// In a new range, they wait for the first other change.
    pub(crate) extents: bool,
    /// Extents pass to or from another group.
    pub(crate) handover: bool,
}

/// The progress of the background work. It starts over when the handle is lost.
#[derive(Debug, Default)]
struct Background {
    /// The next key in the store of the last dead extent.
    deleting: Vec<u8>,
    /// The next key, and the rows before it.
    count: Option<Box<(Vec<u8>, Count)>>,
    wants_count: AtomicBool,
    wants_glance: bool,
    /// The greatest size since the last count.
    peak_bytes: u64,
    correction: Correction,
    /// Whether a large value was written since the last correction. A pass may have begun before it.
    has_new_large_value: bool,
    /// An estimate wavers, which would hide from the catalog that a range grows at one end. So it stays for a while.
    estimated_middle: OnceLock<Vec<u8>>,
    /// By how much the rows have grown and shrunk since that estimate.
    changed_bytes: u64,
    sweep: Option<Sweep>,
    added_bytes: u64,
}

#[derive(Debug)]
struct Sweep {
    from: Vec<u8>,
    /// The ids before `from` that stay.
    bytes: u64,
    /// The earliest time of those, and of the ids that were added meanwhile.
    oldest: u64,
}

impl RangeHandle {
    pub(crate) fn open(
        store: &dyn Store,
        id: GroupId,
        absorbed_by: Arc<AtomicU64>,
    ) -> DiskResult<RangeHandle> {
        let stored = Summary::read(store, id)?;
        let extents = match &stored {
            Some(summary) if summary.absorbed_by == 0 => {
                Extents::read(store, id)?.ok_or_else(|| damaged("extents"))?
            }
            _ => Extents::fresh(store, &KeyRange::default())?,
        };
        let unsaved = Unsaved { extents: stored.is_none(), ..Unsaved::default() };
        let summary = stored.unwrap_or_default();
        absorbed_by.store(summary.absorbed_by, Ordering::SeqCst);
        let background = Background { wants_glance: summary.sizes.slack_bytes == 0, ..Background::default() };
        Ok(RangeHandle { unsaved, background, ..RangeHandle::new(id, summary, extents, absorbed_by) })
    }

    /// A copy for queries, which no later merge affects.
    pub(crate) fn detached(&self) -> RangeHandle {
        let summary = Summary { header: self.header.clone(), ..Summary::default() };
        let absorbed_by = Arc::new(self.absorbed_by.load(Ordering::SeqCst).into());
        RangeHandle::new(self.id, summary, self.extents.clone(), absorbed_by)
    }

    fn new(id: GroupId, summary: Summary, extents: Extents, absorbed_by: Arc<AtomicU64>) -> RangeHandle {
        RangeHandle {
            id,
            header: summary.header,
            sizes: summary.sizes,
            extents,
            absorbed_by,
            staged: Staged::new(),
            staged_bytes: 0,
            unread: Vec::new(),
            spare: Staged::new(),
            unsaved: Unsaved::default(),
            forked: OnceLock::new(),
            loaded_bytes: 0,
            merging: None,
            loader: None,
            background: Background::default(),
        }
    }

    /// Ask after reading rows: they may have changed their owner meanwhile.
    pub(crate) fn absorbed_by(&self) -> Option<GroupId> {
        Some(self.absorbed_by.load(Ordering::SeqCst)).filter(|left| *left > 0).map(GroupId)
    }

    pub(crate) fn moved(&self, key: &[u8]) -> Option<GroupId> {
        self.absorbed_by().or_else(|| self.header.keys.moved(key))
    }

    pub(crate) fn view<'a>(&'a self, store: &'a dyn Store) -> View<'a> {
        View { store, extents: &self.extents, staged: &self.staged }
    }

    /// Whether it must commit before another command.
    pub(crate) fn is_overstaged(&mut self) -> bool {
        if self.staged_bytes <= BATCH_BYTES_MAX {
            return false;
        }
        // Overwritten rows take no memory. The margin keeps this count rare.
        self.staged_bytes = self.staged.iter().map(|(key, value)| staged_bytes(key, value.as_deref())).sum();
        self.staged_bytes > BATCH_BYTES_MAX / 4 * 3
    }

    /// Moves all that is staged to `out`. A range that is being loaded has no summary yet.
    pub(crate) fn take_staged(&mut self, out: &mut Vec<RecordWrite>) {
        self.staged_bytes = 0;
        out.extend(std::mem::take(&mut self.unread));
        if std::mem::take(&mut self.loaded_bytes) > 0 || self.staged.len() >= APPENDED_ROWS_MIN {
            out.extend(std::mem::take(&mut self.staged));
        }
        out.extend(std::iter::from_fn(|| self.staged.pop_first()));
        let has_summary = self.unsaved.header || self.unsaved.sizes;
        if has_summary {
            // A count stays due through a restart, and for the range that absorbs this one.
            if self.is_count_due() {
                self.sizes.guessed_bytes = u64::MAX;
            }
            out.push(Summary::row(self.id, &self.header, &self.sizes, 0));
        }
        if (has_summary || self.loader.is_some()) && std::mem::take(&mut self.unsaved).extents {
            out.push(self.extents.row(self.id));
        }
    }

    /// Stages a row of the machine.
    pub(crate) fn stage(
        &mut self,
        store: &dyn Store,
        stored_key: Vec<u8>,
        value: Option<Vec<u8>>,
    ) -> DiskResult<()> {
        if self.note_write(store, &stored_key, &value)? {
            self.staged.insert(stored_key, value);
        }
        Ok(())
    }

    /// Stages the rows of a command, and leaves `written` empty.
    pub(crate) fn stage_all(&mut self, store: &dyn Store, written: &mut Staged) -> DiskResult<()> {
        if written.len() < APPENDED_ROWS_MIN || !self.is_worth_appending(written.len()) {
            return std::iter::from_fn(|| written.pop_first())
                .try_for_each(|(key, value)| self.stage(store, key, value));
        }
        let mut failure = None;
        written.retain(|key, value| {
            failure.is_none()
                && self.note_write(store, key, value).map_err(|error| failure = Some(error)) == Ok(true)
        });
        self.staged.append(written);
        failure.map_or(Ok(()), Err)
    }

    /// Appending searches nothing, but passes over both maps.
    fn is_worth_appending(&self, rows: usize) -> bool {
        8 * rows > self.staged.len()
    }

    /// Updates the size for a write that is not staged yet. Returns whether the write is needed.
    fn note_write(
        &mut self,
        store: &dyn Store,
        stored_key: &[u8],
        value: &Option<Vec<u8>>,
    ) -> DiskResult<bool> {
        let key = &stored_key[PREFIX_BYTES..];
        value.iter().for_each(|value| self.note_value(value));
        let bytes = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, |it| row_bytes(key, it));
        let (mut weight, mut old) = (self.sizes.weight_of(key), None);
        // Deleting an absent row would leave a tombstone for reads to pass.
        if weight > 0 || value.is_none() {
            old = self.view(store).get(stored_key)?;
            if old.is_none() && value.is_none() {
                return Ok(false);
            }
            old.iter().for_each(|old| self.sizes.note_value(old));
            weight = self.sizes.weight_of(key);
            self.add_bytes(key, weight * (bytes(value) as i64 - bytes(&old) as i64));
        }
        self.staged_bytes += staged_bytes(stored_key, value.as_deref());
        if weight != 1 {
            self.sizes.note_guess(bytes(value).max(bytes(&old)));
        }
        Ok(true)
    }

    /// Stages rows that were absent, by their keys in the store.
    pub(crate) fn stage_loaded(&mut self, rows: Vec<(Vec<u8>, &[u8])>) {
        for (stored_key, value) in &rows {
            let key = &stored_key[PREFIX_BYTES..];
            self.note_value(value);
            self.add_bytes(key, row_bytes(key, value) as i64);
            self.loaded_bytes += stored_key.len() + value.len();
        }
        let rows = rows.into_iter().map(|(key, value)| (key, Some(value.to_vec())));
        if self.is_worth_appending(rows.len()) {
            self.staged.append(&mut rows.collect());
        } else {
            self.staged.extend(rows);
        }
    }

    fn note_value(&mut self, value: &[u8]) {
        self.sizes.note_value(value);
        self.background.has_new_large_value |= is_large(value);
        self.background.count.iter_mut().for_each(|count| count.1.note_value(value));
    }

    /// Notes that the rows have grown or shrunk at `key`.
    fn add_bytes(&mut self, key: &[u8], bytes: i64) {
        self.background.peak_bytes = self.background.peak_bytes.max(self.sizes.row_bytes);
        self.sizes.add(bytes);
        let Background { estimated_middle, changed_bytes, .. } = &mut self.background;
        if estimated_middle.get().is_some() {
            *changed_bytes += bytes.unsigned_abs();
            if *changed_bytes > self.sizes.row_bytes / 4 {
                (*estimated_middle, *changed_bytes) = (OnceLock::new(), 0);
            }
        }
        if let Some((from, count)) = self.background.count.as_deref_mut() {
            self.background.added_bytes += bytes.max(0).unsigned_abs();
            if *key < **from {
                count.bytes = count.bytes.saturating_add_signed(bytes);
            }
        }
    }

    /// Stages an id that was absent.
    pub(crate) fn stage_id(&mut self, stored_key: Vec<u8>, value: Vec<u8>) {
        let (key, time) = (&stored_key[PREFIX_BYTES..], id_time(&stored_key));
        let bytes = row_bytes(key, &value);
        self.sizes.id_bytes += bytes;
        self.sizes.sweep_at = self.sizes.sweep_at.min(time + SWEEP_DELAY_MS);
        if let Some(sweep) = &mut self.background.sweep {
            self.background.added_bytes += bytes;
            sweep.bytes += if *key < *sweep.from { bytes } else { 0 };
            sweep.oldest = sweep.oldest.min(time);
        }
        self.staged.insert(stored_key, Some(value));
    }

    /// Stages another state, with new bounds.
    pub(crate) fn reshape(&mut self, header: Header, sizes: Sizes, extents: Extents) {
        let (wants_count, wants_glance) = (self.is_count_due().into(), self.background.wants_glance);
        self.background = Background { wants_count, wants_glance, ..Background::default() };
        (self.header, self.sizes, self.extents) = (header, sizes, extents);
        (self.unsaved.header, self.unsaved.extents) = (true, true);
    }

    pub(crate) fn accepts_split(&self, partitions: Partitions<'_>, argument: &[u8]) -> bool {
        self.header.keys.accepts_long_split(argument)
            && (KeyRange::is_reclaim(argument) || partitions.is_bound(argument))
    }

    pub(crate) fn fork(&self, store: &dyn Store, child: &mut RangeHandle, argument: &[u8]) -> DiskResult<()> {
        let header = Header { keys: self.upper_part(argument)?, ..self.header.clone() };
        let share = *self.forked.get_or_init(|| self.upper_share(store, argument));
        if KeyRange::is_reclaim(argument) {
            let extents = Extents::fresh(store, &header.keys)?;
            child.reshape(header, Sizes::default(), extents);
        } else {
            let [_, sizes] = self.sizes.divided(share.unwrap_or(0.5));
            child.reshape(header, sizes, self.extents.above(argument));
            child.doubt_size(share);
        }
        child.unsaved.handover = true;
        Ok(())
    }

    pub(crate) fn split(&mut self, store: &dyn Store, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.upper_part(argument)?;
        let (mut header, mut sizes, mut extents) =
            (self.header.clone(), self.sizes.clone(), self.extents.clone());
        let forked = self.forked.take();
        self.unsaved.handover = forked.is_some();
        header.keys.split(child, argument);
        header.index = header.index.saturating_add(1);
        if !KeyRange::is_reclaim(argument) {
            extents.truncate(argument, self.unsaved.handover);
            let share = forked.unwrap_or_else(|| self.upper_share(store, argument));
            [sizes, _] = sizes.divided(share.unwrap_or(0.5));
            self.doubt_size(share);
        }
        self.reshape(header, sizes, extents);
        Ok(())
    }

    /// The share of the rows that a split gives away. `None` if both parts are better counted.
    fn upper_share(&self, store: &dyn Store, argument: &[u8]) -> Option<f64> {
        if KeyRange::is_reclaim(argument) || self.sizes.row_bytes <= SMALL_BYTES || self.is_count_due() {
            return None;
        }
        Estimate::of(store, &self.extents.live, &self.sizes)?.share_from(argument)
    }

    /// Notes that the rows within `bounds` are about to go, without reading them.
    pub(crate) fn subtract(&mut self, store: &dyn Store, bounds: Bounds<'_>) {
        let share = Estimate::of(store, &self.extents.live, &self.sizes).and_then(|estimate| {
            Some(
                estimate.share_from(bounds.from)?
                    - bounds.end.map_or(Some(0.0), |end| estimate.share_from(end))?,
            )
        });
        let [_, gone] = self.sizes.divided(share.unwrap_or(0.0));
        self.add_bytes(bounds.from, -(gone.row_bytes as i64));
        self.sizes.note_guess(gone.row_bytes.saturating_mul(GUESSES_PER_SPAN));
        // The next start glances at a range without slack.
        self.sizes.slack_bytes = 0;
        let share = share.filter(|_| self.sizes.row_bytes > SMALL_BYTES);
        self.doubt_size(share.filter(|_| !self.is_count_due()));
        // Passes that have begun may include these rows. A count goes on if it can, or frequent deletes would let none end.
        self.background.correction = Correction::default();
        let is_small = share.is_some_and(|share| share < 0.125);
        let is_passed = |next: &[u8]| bounds.end.is_some_and(|end| end <= next);
        self.background.count.take_if(|count| *bounds.from < *count.0 && !(is_small && is_passed(&count.0)));
    }

    fn doubt_size(&mut self, share: Option<f64>) {
        (self.background.wants_glance, self.background.wants_count) =
            (share.is_some(), share.is_none().into());
    }

    /// For a pass over all committed rows.
    pub(crate) fn size_to_correct(&self) -> (u64, bool, Correction) {
        (self.sizes.row_bytes, self.sizes.has_large_values, Arc::clone(&self.background.correction))
    }

    fn is_count_due(&self) -> bool {
        let Background { wants_count, peak_bytes, count, .. } = &self.background;
        let has_halved = *peak_bytes > SMALL_BYTES && self.sizes.row_bytes < peak_bytes / 2;
        has_halved || self.sizes.is_count_due() || count.is_some() || wants_count.load(Ordering::Relaxed)
    }

    fn upper_part(&self, argument: &[u8]) -> DiskResult<KeyRange> {
        if !self.header.keys.accepts_long_split(argument) {
            return Err(format!("the range cannot split at \"{}\"", argument.escape_ascii()).into());
        }
        Ok(self.header.keys.upper_part(argument))
    }

    pub(crate) fn split_key(
        &self,
        store: &dyn Store,
        partitions: Partitions<'_>,
    ) -> DiskResult<Option<Vec<u8>>> {
        let mut middle = Some(self.sizes.middle.clone());
        if self.sizes.row_bytes <= SMALL_BYTES {
            let mut count = Count::default();
            self.count_rows(store, partitions, &[], &mut count, 2 * SMALL_BYTES)?;
            middle = count.middle();
        } else if self.sizes.slack_bytes == 0 {
            let kept = &self.background.estimated_middle;
            let estimate = || {
                let key = Estimate::of(store, &self.extents.live, &self.sizes)?.middle(partitions)?;
                self.accepts_split(partitions, &key).then(|| kept.get_or_init(|| key))
            };
            middle = kept.get().or_else(estimate).cloned();
            self.background.wants_count.fetch_or(middle.is_none(), Ordering::Relaxed);
        }
        Ok(middle.filter(|key| self.accepts_split(partitions, key)))
    }

    pub(crate) fn needs_tidying(&self) -> bool {
        let has_work = !self.extents.dead.is_empty()
            || self.is_count_due()
            || self.background.wants_glance
            || self.background.correction.get().is_some()
            || self.is_sweep_due();
        has_work && self.absorbed_by().is_none() && self.loader.is_none()
    }

    /// When an idle range needs a timestamp, so that its ids expire.
    ///
    /// A refounded range needs one at once. It refuses the ids from before its next timestamp, and so does a range that merges with it.
    pub(crate) fn next_expiry(&self) -> Option<u64> {
        if self.header.is_refounded && self.absorbed_by().is_none() {
            return Some(1);
        }
        self.sizes.sweep_at.checked_add(RequestId::LIFETIME_MS).filter(|_| !self.is_sweep_due())
    }

    fn is_sweep_due(&self) -> bool {
        self.sizes.sweep_at <= self.header.expired_below
    }

    /// Takes one step of each kind of work that is due.
    pub(crate) fn tidy(&mut self, store: &dyn Store, partitions: Partitions<'_>) -> DiskResult<()> {
        // A pass must outrun the writes ahead of it.
        let bytes_max = STEP_BYTES + 2 * std::mem::take(&mut self.background.added_bytes);
        self.revise_size(store, partitions, bytes_max)?;
        if self.is_sweep_due() {
            self.sweep_ids(store, bytes_max)?;
        }
        self.delete_dead(store)
    }

    fn revise_size(
        &mut self,
        store: &dyn Store,
        partitions: Partitions<'_>,
        bytes_max: u64,
    ) -> DiskResult<()> {
        if let Some(&(bytes, has_large_values)) = self.background.correction.get() {
            // Other passes that have begun would correct the same error again.
            self.background.correction = Correction::default();
            self.sizes.has_large_values =
                std::mem::take(&mut self.background.has_new_large_value) || has_large_values;
            self.sizes.add(bytes);
            self.unsaved.sizes = true;
        }
        let is_due = self.is_count_due();
        if !std::mem::take(&mut self.background.wants_glance) && !is_due {
            return Ok(());
        }
        let (from, mut count) = *self.background.count.take().unwrap_or_default();
        match self.count_rows(
            store,
            partitions,
            &from,
            &mut count,
            if is_due { bytes_max } else { GLANCE_BYTES },
        )? {
            Some(from) => self.background.count = is_due.then(|| Box::new((from, count))),
            None => {
                self.sizes.set_counted(&count);
                self.unsaved.sizes = true;
                let Background { wants_count, peak_bytes, correction, .. } = &mut self.background;
                (*wants_count, *peak_bytes, *correction) = Default::default();
            }
        }
        Ok(())
    }

    /// Counts about `bytes_max` of committed rows, and returns the next key.
    fn count_rows(
        &self,
        store: &dyn Store,
        partitions: Partitions<'_>,
        from: &[u8],
        count: &mut Count,
        bytes_max: u64,
    ) -> DiskResult<Option<Vec<u8>>> {
        let (limit, mut next) = (count.bytes + bytes_max, None);
        self.view(store).visit(from, None, false, |key, value| {
            if count.bytes >= limit {
                next = Some(key.to_vec());
            } else {
                count.add(partitions, key, value);
            }
            next.is_none()
        })?;
        Ok(next)
    }

    fn sweep_ids(&mut self, store: &dyn Store, bytes_max: u64) -> DiskResult<()> {
        let mut sweep =
            self.background.sweep.take().unwrap_or(Sweep { from: Vec::new(), bytes: 0, oldest: u64::MAX });
        let mut read_bytes = 0;
        for span in self
            .extents
            .of(Lane::Ids)
            .iter()
            .filter_map(|extent| extent.part(Lane::Ids, &sweep.from, None))
            .collect::<Vec<_>>()
        {
            for row in store.range(span)? {
                let (stored_key, value) = row?;
                let (key, time) = (&stored_key[PREFIX_BYTES..], id_time(&stored_key));
                if read_bytes >= bytes_max {
                    self.background.sweep = Some(Sweep { from: key.to_vec(), ..sweep });
                    return Ok(());
                }
                let bytes = row_bytes(key, &value);
                read_bytes += bytes;
                if time < self.header.expired_below {
                    self.unread.push((stored_key, None));
                } else {
                    (sweep.bytes, sweep.oldest) = (sweep.bytes + bytes, sweep.oldest.min(time));
                }
            }
        }
        (self.sizes.id_bytes, self.sizes.sweep_at) =
            (sweep.bytes, sweep.oldest.saturating_add(SWEEP_DELAY_MS));
        self.unsaved.sizes = true;
        Ok(())
    }

    fn delete_dead(&mut self, store: &dyn Store) -> DiskResult<()> {
        let Some((lanes, extent)) = self.extents.dead.last() else { return Ok(()) };
        for &lane in *lanes {
            let mut span = extent.span(lane);
            assert!(!self.extents.is_live(lane, &span), "range {}: {extent:?} is still in use", self.id);
            span.start = span.start.max(self.background.deleting.clone()).min(span.end.clone());
            if let Some(next) = discard(store, span, &mut self.unread)? {
                self.background.deleting = next;
                return Ok(());
            }
        }
        self.extents.dead.pop();
        self.background.deleting.clear();
        (self.unsaved.sizes, self.unsaved.extents) = (true, true);
        Ok(())
    }
}

/// The memory of a staged write.
pub(crate) fn staged_bytes(key: &[u8], value: Option<&[u8]>) -> usize {
    size_of::<RecordWrite>() + key.len() + value.map_or(0, <[u8]>::len)
}
