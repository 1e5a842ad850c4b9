//! The core's side of concurrent reads: each group's view, and the cached rows.
//!
//! Invariant: a group's view and cached rows are those of one index, and serve only while that is its applied index. A job that
//! applies entries moves them on. Whatever else moves the index drops them, without having to know of them.

mod cache;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use logdrive_api::views::ReadPlan;
use logdrive_shard::{GroupId, LogIndex, Moment};

use self::cache::RowCache;
pub(crate) use self::cache::RowPlace;
use super::worker::job::{DiskJob, Task, Work};
use super::worker::read::{CACHED_BYTES_MAX, Read, Refresh, View};
use super::worker::reader::Reader;
use super::worker::schedule::{Kind, SLOW_AFTER, SharedSchedule, ViewRead};
use super::worker::spares::Spares;
use super::worker::store::DiskStore;
use crate::api::{Busy, Error, Page, PagePool, Replies};
use crate::base::errors::busy;
use crate::ids::PortId;
use crate::mutant;
use crate::wire::EntryKind;

/// How often views are dropped, because they keep replaced memtables and files, and how often running reads are looked at.
const SWEEP_INTERVAL: Duration = Duration::from_millis(200);
/// After this many sweeps a read counts as long, and as hung.
const LONG_SWEEPS: u32 = 5;
const HUNG_SWEEPS: u32 = 150;
/// A group drops its cached rows after this many writes without a get, which then cost nothing again.
const UNREAD_WRITES_MAX: usize = 16_384;

/// A read that the core answers without its reader: its origin, the size of its request, and the answer.
pub(crate) type Abandoned = ((PortId, u64), usize, Error);

/// A dequeued read on its way through the cache.
pub(crate) struct ReadyRead {
    pub(crate) handle: u32,
    /// That of its group.
    pub(crate) time: u64,
    pub(crate) plan: ReadPlan,
    pub(crate) row: Option<RowPlace>,
}

pub(crate) struct Reading {
    /// By slot, for the groups that have had concurrent reads.
    groups: Vec<Option<Box<GroupReading>>>,
    /// The groups with reads for the schedule.
    due: Vec<u32>,
    /// Those that have got a view since the last sweep.
    viewed: Vec<u32>,
    retired: Vec<Arc<View>>,
    schedule: SharedSchedule,
    /// By reader.
    death_flags: Vec<Arc<AtomicBool>>,
    cache: Option<RowCache>,
    cache_bytes: usize,
    generations: u64,
    spare_changes: Spares<Replies>,
    /// Those of answered reads.
    pub(crate) buffers: Vec<Vec<u8>>,
    /// Those that have left with their replies come back here.
    pages: PagePool,
    /// Empty between turns.
    pub(crate) done: Vec<ViewRead>,
    /// The reads in the schedule.
    scheduled: usize,
    next_poll: Moment,
    pub(crate) next_sweep: Moment,
    pub(crate) has_long_read: bool,
}

#[derive(Default)]
struct GroupReading {
    id: GroupId,
    index: LogIndex,
    view: Option<Arc<View>>,
    /// That of its cached rows; 0 if it has none.
    generation: u64,
    unread_writes: usize,
    /// This many further commits take a view before a read asks for one, which saves that read a job.
    eager_views: u8,
    /// They go to the schedule once there is a view.
    waiting: Vec<ViewRead>,
}

impl Reading {
    pub(crate) fn new(store: &DiskStore) -> Reading {
        let (host, settings) = (store.read_host(), store.settings());
        Reading {
            groups: Vec::new(),
            due: Vec::new(),
            viewed: Vec::new(),
            retired: Vec::new(),
            schedule: SharedSchedule::new(settings, host.readers, store.reply_bytes()),
            death_flags: (0..host.readers).map(|_| Arc::default()).collect(),
            cache: None,
            cache_bytes: (settings.row_cache_bytes / u64::from(host.cores.max(1))) as usize,
            generations: 0,
            spare_changes: Spares::default(),
            buffers: Vec::new(),
            pages: PagePool::default(),
            done: Vec::new(),
            scheduled: 0,
            next_poll: Moment::NEVER,
            next_sweep: Moment::NEVER,
            has_long_read: false,
        }
    }

    pub(crate) fn free_spare_buffers(&mut self) {
        self.spare_changes = Spares::default();
    }

    pub(crate) fn plan(&self, store: &DiskStore, request: &[u8]) -> ReadPlan {
        if self.death_flags.is_empty() { ReadPlan::InOrder } else { store.machine().plan_read(request) }
    }

    /// Where the cache would have a row, until its group's index moves.
    pub(crate) fn locate(&mut self, slot: u32, applied: LogIndex, key: &[u8]) -> RowPlace {
        self.generations += 1;
        let (new, group) = (self.generations, self.group_at(slot, applied));
        let generation = if group.generation == 0 { new } else { group.generation };
        (group.generation, group.unread_writes) = (generation, 0);
        self.cache.get_or_insert_with(|| RowCache::new(self.cache_bytes)).locate((generation, key)).0
    }

    pub(crate) fn prefetch(&self, row: RowPlace) {
        self.cache.iter().for_each(|cache| cache.prefetch(row));
    }

    /// The cached reply for a row.
    pub(crate) fn cached(&mut self, key: (RowPlace, &[u8]), applied: LogIndex) -> Option<&[u8]> {
        self.cache.as_mut()?.get(key, applied)
    }

    /// Takes the buffer of a large reply. Without readers at work, nobody would use it again.
    pub(crate) fn page_of(&self, reply: &mut Vec<u8>) -> Option<Page> {
        (self.next_sweep != Moment::NEVER).then(|| self.pages.page_of(reply))?
    }

    /// Takes a read whose index is applied. Returns whether it needs a job of its group, for a view.
    pub(crate) fn push(
        &mut self,
        (slot, id): (u32, GroupId),
        applied: LogIndex,
        read: Read,
        plan: ReadPlan,
    ) -> bool {
        let group = self.group_at(slot, applied);
        let (kind, fill, eager_views) = match plan {
            ReadPlan::Row(key) => (Kind::Row, Some((group.generation, key)), 1),
            ReadPlan::Plain => (Kind::Plain, None, 3),
            _ => (Kind::Query, None, 3),
        };
        group.waiting.push(ViewRead { fill, ..ViewRead::new(read, id, kind) });
        (group.id, group.eager_views) = (id, eager_views);
        let (has_view, is_first) = (group.view.is_some(), group.waiting.len() == 1);
        self.due.extend((has_view && is_first).then_some(slot));
        !has_view
    }

    /// The number of a group's reads that are not in the schedule yet.
    #[inline]
    pub(crate) fn waiting(&self, slot: u32) -> usize {
        self.groups.get(slot as usize).and_then(Option::as_ref).map_or(0, |group| group.waiting.len())
    }

    /// What a group's next job must do for reads.
    pub(crate) fn before_job(&mut self, slot: u32, applied: LogIndex, task: &Task) -> Refresh {
        let (index, batch) = match task {
            Task::Apply(batch) => (Some(applied.plus(batch.kinds.len() as u64)), Some(batch)),
            Task::Fork { .. } | Task::ConfirmFork { .. } | Task::Renumber(_) | Task::Wipe => (None, None),
            Task::BeginLoad | Task::Load(_) | Task::FinishLoad { .. } => (None, None),
            _ => (Some(applied), None),
        };
        let mut refresh = Refresh { index, ..Refresh::default() };
        let Some(Some(group)) = self.groups.get_mut(slot as usize) else { return refresh };
        let is_eager = batch.is_some() && group.eager_views > 0;
        group.eager_views -= u8::from(is_eager);
        refresh.wants_view = index.is_some() && (is_eager || !group.waiting.is_empty());
        refresh.retired = std::mem::take(&mut self.retired);
        // A configuration may split or merge.
        let followed = batch.filter(|batch| group.generation > 0 && batch.kinds[0] != EntryKind::Config);
        refresh.changes = followed.map(|batch| self.spare_changes.take(batch.bytes));
        refresh
    }

    /// Follows a job that began at index `before`. Returns the reads that must run in order, because it has yielded no view.
    pub(crate) fn after_job(
        &mut self,
        slot: u32,
        before: LogIndex,
        refresh: Refresh,
        counts: bool,
    ) -> Vec<Read> {
        let Refresh { index, wants_view, mut view, changes, .. } = refresh;
        let index = index.filter(|_| counts);
        self.retired.extend(view.take_if(|_| index.is_none()));
        let Some(Some(group)) = self.groups.get_mut(slot as usize) else { return Vec::new() };
        if index.is_none() || group.index != before || (index != Some(before) && changes.is_none()) {
            group.generation = 0;
        }
        if let Some(changes) = changes {
            if let Some(cache) = self.cache.as_mut().filter(|_| !mutant::CACHE_MISSES_WRITES.on()) {
                for n in (0..changes.len()).step_by(2) {
                    cache.update((group.generation, changes.get(n)), changes.get(n + 1));
                }
            }
            group.unread_writes += changes.len() / 2;
            group.generation = if group.unread_writes > UNREAD_WRITES_MAX { 0 } else { group.generation };
            self.spare_changes.put(changes);
        }
        let had_view = group.view.is_some();
        if (index != Some(group.index) || view.is_some()) && !(had_view && mutant::VIEW_OUTLIVES_COMMIT.on())
        {
            self.retired.extend(std::mem::replace(&mut group.view, view));
        }
        group.index = index.unwrap_or(before);
        if group.view.is_some() {
            self.viewed.extend((!had_view).then_some(slot));
            self.due.extend((!group.waiting.is_empty()).then_some(slot));
        } else if wants_view {
            return group.waiting.drain(..).map(|read| read.read).collect();
        }
        Vec::new()
    }

    /// Drops a group's view and its cached rows. The reads in the schedule keep theirs.
    pub(crate) fn forget(&mut self, slot: u32) {
        if let Some(Some(group)) = self.groups.get_mut(slot as usize) {
            group.generation = 0;
            self.retired.extend(group.view.take());
        }
    }

    /// Also refuses the group's reads that have not begun. The caller answers those that it returns.
    pub(crate) fn refuse(&mut self, slot: u32, error: Error) -> Vec<ViewRead> {
        self.forget(slot);
        let Some(Some(group)) = self.groups.get_mut(slot as usize) else { return Vec::new() };
        if self.scheduled > 0 {
            self.schedule.lock().refuse(Some(group.id), |_| Err(error));
            self.next_poll = Moment(0);
        }
        std::mem::take(&mut group.waiting)
    }

    /// Hands over this turn's reads, starts readers, and fills `done`.
    pub(crate) fn poll(&mut self, now: Moment, queued_max: u32, jobs: &mut Vec<DiskJob>) {
        self.next_poll = Moment::NEVER;
        if self.next_sweep == Moment::NEVER && self.viewed.len() + self.retired.len() > 0 {
            self.next_sweep = now.after(SWEEP_INTERVAL);
        }
        if self.scheduled == 0 && self.due.is_empty() {
            return;
        }
        self.pages.take_returned(&mut self.buffers);
        let mut schedule = self.schedule.lock();
        for slot in self.due.drain(..) {
            if let Some(GroupReading { view: Some(view), waiting, .. }) =
                self.groups[slot as usize].as_deref_mut()
            {
                self.scheduled += waiting.len();
                self.retired.extend(schedule.push(waiting, view, queued_max));
            }
        }
        schedule.recycle(&mut self.buffers);
        schedule.take_done(&mut self.done);
        while let Some((number, first)) = schedule.add_reader(now) {
            let (schedule, is_dying) = (self.schedule.clone(), Arc::clone(&self.death_flags[number]));
            jobs.push(DiskJob(Work::Reads(Box::new(Reader {
                schedule,
                number,
                is_dying,
                next: Some(first),
            }))));
        }
        schedule.take_done(&mut self.done);
        // A reader may get stuck before it reports, and nothing signals that memory is free again.
        if schedule.has_queued() {
            self.next_poll = now.after(SLOW_AFTER);
        }
        drop(schedule);
        self.buffers.clear();
        self.scheduled -= self.done.len();
    }

    /// Offers the reply of a finished read to the cache.
    pub(crate) fn fill(&mut self, ViewRead { read, fill, index, .. }: &ViewRead) {
        if let (Some(cache), Some((generation, key)), Ok(false)) = (&mut self.cache, fill, read.result)
            && read.reply.len() <= CACHED_BYTES_MAX
        {
            cache.fill((*generation, &read.request[key.clone()]), *index, &read.reply);
        }
    }

    /// Drops all views, and looks at the running reads. Call it after [`Reading::poll`]. Describes one that hangs for each group.
    pub(crate) fn sweep(
        &mut self,
        now: Moment,
        jobs: &mut Vec<DiskJob>,
        abandoned: &mut Vec<Abandoned>,
    ) -> Vec<String> {
        for slot in self.viewed.drain(..) {
            if let Some(group) = &mut self.groups[slot as usize] {
                self.retired.extend(group.view.take());
                group.waiting.shrink_to_fit();
            }
        }
        let (mut schedule, mut hung) = (self.schedule.lock(), BTreeMap::new());
        let is_in_use = schedule.sweep(now, &mut self.retired);
        self.next_sweep = if is_in_use { now.after(SWEEP_INTERVAL) } else { Moment::NEVER };
        self.has_long_read = false;
        self.death_flags.resize_with(schedule.running.len(), Arc::default);
        for (read, is_dying) in schedule.running.iter_mut().zip(&self.death_flags) {
            let Some(read) = read else { continue };
            read.sweeps = read.sweeps.saturating_add(1);
            let (is_query, is_dying) = (read.kind == Kind::Query, is_dying.load(Relaxed));
            self.has_long_read |= read.sweeps >= LONG_SWEEPS;
            if read.sweeps == LONG_SWEEPS && is_query {
                read.context.note_long_run();
            }
            read.reservation.take_if(|_| read.sweeps >= LONG_SWEEPS);
            let is_hung = read.sweeps > HUNG_SWEEPS;
            if is_hung {
                let (call, seconds) = (
                    if is_query { "a query" } else { "a read of rows" },
                    (SWEEP_INTERVAL * read.sweeps).as_secs(),
                );
                hung.insert(
                    read.group,
                    format!(
                        "group {}: {call} has not returned for {seconds} s, which stops no write",
                        read.group
                    ),
                );
            }
            let is_awaited = || {
                read.context.deadline() != Moment::NEVER
                    && read.context.check_wanted(now, Duration::ZERO, Busy::GroupReads).is_ok()
            };
            if (is_dying || (is_hung && !is_awaited()))
                && let Some((from, bytes)) = read.unanswered.take()
            {
                let why = if is_dying { "ends the process" } else { "does not return, and loses its view" };
                tracing::error!(group = %read.group, "a read {why}; correct the program, or stop the client that sends it");
                abandoned.push((
                    from,
                    bytes,
                    if is_query { Error::QueryFailed } else { busy(Busy::GroupReads) },
                ));
                jobs.extend(is_hung.then(|| DiskJob(Work::Release(vec![Arc::clone(&read.view)], true))));
                self.scheduled -= 1;
            }
        }
        drop(schedule);
        if !self.retired.is_empty() {
            jobs.push(DiskJob(Work::Release(std::mem::take(&mut self.retired), false)));
        }
        if !is_in_use {
            (self.buffers, self.pages, self.done) = Default::default();
        }
        hung.into_values().collect()
    }

    #[inline]
    pub(crate) fn next_work(&self, now: Moment) -> Moment {
        if self.due.is_empty() { self.next_poll.min(self.next_sweep).max(now) } else { now }
    }

    fn group_at(&mut self, slot: u32, applied: LogIndex) -> &mut GroupReading {
        self.groups.resize_with(self.groups.len().max(slot as usize + 1), || None);
        let group = self.groups[slot as usize].get_or_insert_default();
        if group.index != applied {
            (group.index, group.generation) = (applied, 0);
            self.retired.extend(group.view.take());
        }
        group
    }
}

impl Drop for Reading {
    /// Leaves the readers nothing more to do.
    fn drop(&mut self) {
        self.schedule.lock().refuse(None, |_| Err(Error::Stopped));
    }
}
