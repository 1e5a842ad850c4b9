//! One range's handle: what it has staged, its splits, and its background work.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use logdrive_api::{DiskResult, KeyRange, RecordWrite};
use logdrive_shard::GroupId;

use crate::RequestId;
use crate::layout::{DELETED_AT_ONCE, Extents, Lane, PREFIX_BYTES, damaged, id_time};
use crate::rows::Partitions;
use crate::sizes::{Count, SMALL_BYTES, Sizes, row_bytes};
use crate::snapshot::Loader;
use crate::store::Store;
use crate::summary::{Header, Summary};
use crate::view::{Staged, View};

/// One step of background work reads about this much, and twice what was added since the last one.
const STEP_BYTES: u64 = 128 << 10;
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
    /// Further staged writes, which nothing reads before their commit.
    pub(crate) unread: Vec<RecordWrite>,
    /// Empty. It keeps an allocation for the writes of the next command.
    pub(crate) spare: Staged,
    pub(crate) unsaved: Unsaved,
    /// A child has staged that it takes the upper extents.
    pub(crate) is_forked: Cell<bool>,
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
        Ok(RangeHandle {
            id,
            header: summary.header,
            sizes: summary.sizes,
            extents,
            absorbed_by,
            staged: Staged::new(),
            unread: Vec::new(),
            spare: Staged::new(),
            unsaved,
            is_forked: Cell::new(false),
            merging: None,
            loader: None,
            background: Background::default(),
        })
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

    /// Moves all that is staged to `out`. A range that is being loaded has no summary yet.
    pub(crate) fn take_staged(&mut self, out: &mut Vec<RecordWrite>) {
        out.extend(std::mem::take(&mut self.unread));
        out.extend(std::iter::from_fn(|| self.staged.pop_first()));
        let has_summary = self.unsaved.header || self.unsaved.sizes;
        if has_summary {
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
        let key = &stored_key[PREFIX_BYTES..];
        let weight = self.sizes.weight_of(key, value.as_deref());
        if weight > 0 {
            let old = self.view(store).get(&stored_key)?;
            if old.is_none() && value.is_none() {
                return Ok(());
            }
            let bytes = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, |it| row_bytes(key, it) as i64);
            self.add_bytes(key, weight * (bytes(&value) - bytes(&old)));
        }
        self.staged.insert(stored_key, value);
        Ok(())
    }

    /// Notes that the rows have grown or shrunk at `key`.
    pub(crate) fn add_bytes(&mut self, key: &[u8], bytes: i64) {
        self.sizes.add(bytes);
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
        (self.header, self.sizes, self.extents, self.background) =
            (header, sizes, extents, Background::default());
        (self.unsaved.header, self.unsaved.extents) = (true, true);
    }

    pub(crate) fn accepts_split(&self, partitions: Partitions<'_>, argument: &[u8]) -> bool {
        self.header.keys.accepts_split(argument) && (is_reclaim(argument) || partitions.is_bound(argument))
    }

    pub(crate) fn fork(&self, store: &dyn Store, child: &mut RangeHandle, argument: &[u8]) -> DiskResult<()> {
        let mut header = Header { keys: self.upper_part(argument)?, ..self.header.clone() };
        if is_reclaim(argument) {
            // The ids of the lost range are gone with it.
            header.is_refounded = true;
            let extents = Extents::fresh(store, &header.keys)?;
            child.reshape(header, Sizes::default(), extents);
        } else {
            child.reshape(
                header,
                self.sizes.halved(),
                Extents { live: self.extents.above(argument), dead: Vec::new() },
            );
        }
        child.unsaved.handover = true;
        self.is_forked.set(true);
        Ok(())
    }

    pub(crate) fn split(&mut self, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.upper_part(argument)?;
        let (mut header, mut sizes, mut extents) =
            (self.header.clone(), self.sizes.clone(), self.extents.clone());
        self.unsaved.handover = self.is_forked.take();
        header.keys.split(child, argument);
        header.index = header.index.saturating_add(1);
        if !is_reclaim(argument) {
            if !self.unsaved.handover {
                extents.dead.extend(self.extents.above(argument));
            }
            extents.truncate(argument);
            sizes = sizes.halved();
        }
        self.reshape(header, sizes, extents);
        Ok(())
    }

    fn upper_part(&self, argument: &[u8]) -> DiskResult<KeyRange> {
        if !self.header.keys.accepts_split(argument) {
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
            self.count_rows(store, partitions, Vec::new(), &mut count, 2 * SMALL_BYTES)?;
            middle = count.middle();
        }
        Ok(middle.filter(|key| self.accepts_split(partitions, key)))
    }

    pub(crate) fn needs_tidying(&self) -> bool {
        let has_work = !self.extents.dead.is_empty() || self.sizes.slack_bytes == 0 || self.is_sweep_due();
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
        if self.sizes.slack_bytes == 0 {
            let (from, mut count) = *self.background.count.take().unwrap_or_default();
            match self.count_rows(store, partitions, from, &mut count, bytes_max)? {
                Some(from) => self.background.count = Some(Box::new((from, count))),
                None => {
                    self.sizes.set_counted(&count);
                    self.unsaved.sizes = true;
                }
            }
        }
        if self.is_sweep_due() {
            self.sweep_ids(store, bytes_max)?;
        }
        self.delete_dead(store)
    }

    /// Counts about `bytes_max` of rows, and returns the next key.
    fn count_rows(
        &self,
        store: &dyn Store,
        partitions: Partitions<'_>,
        from: Vec<u8>,
        count: &mut Count,
        bytes_max: u64,
    ) -> DiskResult<Option<Vec<u8>>> {
        let limit = count.bytes + bytes_max;
        for row in self.view(store).scan(Lane::Rows, from, None, None) {
            let (key, value) = row?;
            if count.bytes >= limit {
                return Ok(Some(key));
            }
            count.add(partitions, &key, &value);
        }
        Ok(None)
    }

    fn sweep_ids(&mut self, store: &dyn Store, bytes_max: u64) -> DiskResult<()> {
        let mut sweep =
            self.background.sweep.take().unwrap_or(Sweep { from: Vec::new(), bytes: 0, oldest: u64::MAX });
        let mut read_bytes = 0;
        for span in self
            .extents
            .live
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
        let Some(extent) = self.extents.dead.last() else { return Ok(()) };
        assert!(
            !self.extents.is_live(extent),
            "range {}: {extent:?} has rows that no split has taken",
            self.id
        );
        let (mut deleted, mut read_bytes) = (0, 0);
        for mut span in Lane::ALL.map(|lane| extent.span(lane)) {
            span.start = span.start.max(self.background.deleting.clone()).min(span.end.clone());
            for row in store.range(span)? {
                let (key, value) = row?;
                if deleted >= DELETED_AT_ONCE || read_bytes >= 8 * STEP_BYTES {
                    self.background.deleting = key;
                    return Ok(());
                }
                (deleted, read_bytes) = (deleted + 1, read_bytes + row_bytes(&key, &value));
                self.unread.push((key, None));
            }
        }
        self.extents.dead.pop();
        self.background.deleting.clear();
        (self.unsaved.sizes, self.unsaved.extents) = (true, true);
        Ok(())
    }
}

/// Whether a split that the range accepts gives an empty child the keys of a lost neighbour.
fn is_reclaim(argument: &[u8]) -> bool {
    argument.len() > KeyRange::BOUND_BYTES_MAX
}
