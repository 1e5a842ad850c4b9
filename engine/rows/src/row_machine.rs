//! The engine's contract, and all that concerns two ranges.
//!
//! A merge is decided in its commit. If this node's replica of the right range is at the very state in the entry, its extents change
//! their owner, and it only points to the left range from then on. Otherwise it lags or is gone, and the rows come from the entry. The entry has
//! no rows if all members had that state. A node that lacks them even so needs a snapshot of the left range.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use logdrive_api::panics::contained;
use logdrive_api::views::{OnRowChanged, ReadPlan, ReadView};
use logdrive_api::{
    ApplyEntry, BadSnapshot, Declaration, DigestScheme, DiskFault, DiskMachine, DiskResult, DiskSettings,
    Holdings, KeyRange, RecordWrite, Replies, Router, Shortage, SnapshotStream, levels,
};
use logdrive_shard::GroupId;

use crate::Machine;
use crate::clear::TOMBSTONES_MAX;
use crate::execute::{Executor, check_version};
use crate::frozen::FrozenRange;
use crate::layout::{self, EXTENTS, Extents, SUMMARIES, key_of};
use crate::machine::declaration;
use crate::plain;
use crate::range::RangeHandle;
use crate::rows::Partitions;
use crate::sizes::Sizes;
use crate::snapshot::{self, Loader, read_header};
use crate::store::{Commit, Store};
use crate::summary::{Header, Summary};
use crate::trial::{TrialBudget, marked, unmark};
use crate::wire::{self, Command, Entry, Query};

/// No machine has this command.
const UNKNOWN_COMMAND: &[u8] = b"\xfe is no command: logdrive checks that version_of returns None for it";

/// Runs a [`Machine`] on a [`Store`], as the engine's [`DiskMachine`].
pub struct RowMachine<M, S> {
    machine: M,
    store: S,
    declaration: Declaration,
    tombstones_max: usize,
    /// Whether `stamp` gets the payloads, and so replaces any mark that a client has sent. A wrapper may drop that call.
    is_stamping: AtomicBool,
    trial_budget: TrialBudget,
    /// A merge's commit holds it alone, because it writes the rows that describe another range. Other commits share it.
    committing: RwLock<()>,
    /// The range that has absorbed each one, or 0. A merge sets that while another thread may have the handle.
    absorbers: Mutex<BTreeMap<GroupId, Arc<AtomicU64>>>,
}

impl<M: Machine, S: Store> RowMachine<M, S> {
    /// Touches no file yet.
    pub fn new(store: impl Into<S>, machine: M) -> RowMachine<M, S> {
        let lacks_version_of = contained(|| machine.version_of(UNKNOWN_COMMAND)) == Ok(Some(0));
        RowMachine {
            machine,
            store: store.into(),
            declaration: Declaration { lacks_version_of, ..declaration::<M>() },
            tombstones_max: TOMBSTONES_MAX,
            is_stamping: AtomicBool::new(false),
            trial_budget: TrialBudget::new(),
            committing: RwLock::default(),
            absorbers: Mutex::default(),
        }
    }

    /// Sets the most rows of a span that are deleted one by one. Replicas may differ in this.
    #[doc(hidden)]
    pub fn set_tombstones_max(&mut self, rows: usize) {
        self.tombstones_max = rows;
    }

    /// The store. Clone it to keep a handle while the engine has the machine.
    pub fn store(&self) -> &S {
        &self.store
    }

    fn with<T>(&self, work: impl FnOnce(Executor<'_, M>) -> T) -> T {
        let partitions = Partitions(&|key| self.machine.partition(key).len());
        let tombstones_max = if self.has_spans() { self.tombstones_max } else { usize::MAX };
        work(Executor { machine: &self.machine, partitions, store: &self.store, tombstones_max })
    }

    fn has_spans(&self) -> bool {
        self.declaration.gate.level().load(Ordering::Acquire) >= levels::SPANS
    }

    /// Whether an older build may get a command that this one cannot tell from an old command.
    fn needs_marks(&self) -> bool {
        let gate = &self.declaration.gate;
        self.declaration.lacks_version_of
            && !gate.admits(M::VERSION)
            && gate.level().load(Ordering::Acquire) >= levels::PROGRAMS
    }

    fn absorbers(&self) -> MutexGuard<'_, BTreeMap<GroupId, Arc<AtomicU64>>> {
        self.absorbers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The header and sizes in a whole snapshot. Its rows are appended to `out`, for new extents.
    fn unpack(&self, state: &[u8], out: &mut Vec<RecordWrite>) -> DiskResult<(Header, Sizes, Extents)> {
        let (header, used) = whole_header(state)?;
        let extents = Extents::fresh(&self.store, &header.keys)?;
        let mut loader = Loader::new(&extents, used);
        self.with(|it| loader.push(it.partitions, &state[used..], out))?;
        Ok((header, loader.finish()?, extents))
    }

    /// The sizes and extents of `right`, if the store has it at this header.
    fn stored(&self, right: GroupId, header: &Header) -> DiskResult<Option<(Sizes, Extents)>> {
        let summary =
            Summary::read(&self.store, right)?.filter(|it| it.header == *header && it.absorbed_by == 0);
        Ok(summary.map(|it| it.sizes).zip(Extents::read(&self.store, right)?))
    }

    /// Stages a merge. Returns whether `left` has taken the extents of `right`.
    ///
    /// With a whole state, `right` keeps its rows. Some member lags, and the merge may end only once that has a snapshot of them.
    fn absorb(&self, left: &mut RangeHandle, right: GroupId, state: &[u8]) -> DiskResult<bool> {
        let (upper, used) = whole_header(state)?;
        let missing = || {
            DiskFault::Damaged.because(format_args!(
                "this node lacks the rows of range {right}, which a merge has left in place"
            ))
        };
        let is_in_place = snapshot::is_in_place(&state[used..]);
        let adopted = is_in_place.then(|| self.stored(right, &upper)?.ok_or_else(missing)).transpose()?;
        left.unsaved.handover = adopted.is_some();
        let (upper_sizes, upper_extents) = match adopted {
            Some(adopted) => {
                left.unread.push(Summary::row(right, &upper, &Sizes::default(), left.id.0));
                left.unread.push((key_of(EXTENTS, right), None));
                adopted
            }
            None => self.unpack(state, &mut left.unread).map(|(_, sizes, extents)| (sizes, extents))?,
        };
        let (mut header, mut sizes, mut extents) =
            (left.header.clone(), left.sizes.clone(), left.extents.clone());
        header.merge(&upper);
        sizes.merge(&upper_sizes);
        extents.append(upper_extents);
        left.reshape(header, sizes, extents);
        Ok(left.unsaved.handover)
    }

    /// The caller holds `committing`. The ranges in `absorbed` give up their extents in this commit.
    fn write(
        &self,
        groups: &mut [&mut RangeHandle],
        records: &[RecordWrite],
        absorbed: &[GroupId],
    ) -> DiskResult<()> {
        let count = groups.iter().map(|range| 1 + range.staged.len()).sum();
        let (mut rows, mut handover) = (Vec::with_capacity(count), absorbed.to_vec());
        let is_loading = matches!(groups, [range] if range.loader.is_some());
        let loaded_bytes = groups.iter().map(|range| range.loaded_bytes).sum();
        for range in groups {
            if range.forked.get().is_some() {
                return Err("a fork in place was not followed by its split: a machine that wraps this one must forward every method \
                            of `DiskMachine`, also the hidden `forks_in_place`".into());
            }
            if range.absorbed_by().is_none() && !absorbed.contains(&range.id) {
                handover.extend(range.unsaved.handover.then_some(range.id));
                range.take_staged(&mut rows);
            } else if range.unsaved.header {
                return Err("the range was merged into its neighbour, which has its rows now".into());
            } else {
                // Its background work is the left range's now.
                range.unread.clear();
            }
        }
        self.store
            .write_loaded(Commit { rows: &rows, records, is_loading, handover: &handover }, loaded_bytes)
    }

    /// The version of a client's command, if this build can run it.
    fn version_of(&self, command: Command<'_>) -> Option<u32> {
        let needed = (command.version <= M::VERSION)
            .then(|| contained(|| self.machine.version_of(command.body)).ok()?)??;
        (needed <= M::VERSION).then_some(needed.max(command.version))
    }

    /// Fails if data needs a later version of the machine, and otherwise tells the node that it needs this one.
    fn use_version(&self, version: u32) -> DiskResult<()> {
        check_version::<M>(version).inspect(|()| self.declaration.gate.note_used(version))
    }

    /// An older build stops at a command of this version, even if that never reaches the machine.
    fn note_version(&self, entry: &ApplyEntry<'_>) {
        if let Some((command, _)) =
            Entry::decode(entry.payload).and_then(|(_, entry)| entry.command()).map(unmark::<M>)
            && command.version <= M::VERSION
        {
            self.declaration.gate.note_used(command.version);
            if self.version_of(command) > Some(command.version) {
                self.declaration.gate.warn_of_missing_version(entry);
            }
        }
    }

    fn check_room(&self) -> DiskResult<()> {
        if self.store.headroom_bytes() == 0 { Err(DiskFault::Full.into()) } else { Ok(()) }
    }
}

impl<M: Machine, S: Store> DiskMachine for RowMachine<M, S> {
    type Group = RangeHandle;

    fn records(&self, prefix: &[u8]) -> DiskResult<Vec<(Vec<u8>, Vec<u8>)>> {
        self.store.records(prefix)
    }

    fn open(&self, group: GroupId) -> DiskResult<RangeHandle> {
        self.store.set_present(group, true);
        let _no_merge = self.committing.read();
        let absorbed_by = Arc::clone(self.absorbers().entry(group).or_default());
        let range = RangeHandle::open(&self.store, group, absorbed_by)?;
        self.use_version(range.header.version).map(|()| range)
    }

    fn apply(
        &self,
        range: &mut RangeHandle,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        if M::VERSION > 0 {
            entries.iter().for_each(|entry| self.note_version(entry));
        }
        let before = range.sizes.row_bytes;
        self.with(|executor| executor.apply_all(range, entries, replies))?;
        self.store.check(range.id)?;
        // The entries are applied later, with the same result.
        if range.sizes.row_bytes > before { self.check_room() } else { Ok(()) }
    }

    fn commit(&self, groups: &mut [&mut RangeHandle], records: &[RecordWrite]) -> DiskResult<()> {
        if groups.iter().all(|range| range.merging.is_none()) {
            let _no_merge = self.committing.read();
            return self.write(groups, records, &[]);
        }
        let (_alone, mut adoptions) = (self.committing.write(), Vec::new());
        for left in groups.iter_mut() {
            if let Some((right, state)) = left.merging.take()
                && self.absorb(left, right, &state)?
            {
                adoptions.push((right, left.id));
            }
        }
        self.write(groups, records, &Vec::from_iter(adoptions.iter().map(|adoption| adoption.0)))?;
        // The left range writes these rows only after this call.
        for (right, left) in adoptions {
            self.absorbers().entry(right).or_default().store(left.0, Ordering::SeqCst);
        }
        Ok(())
    }

    fn is_commit_due(&self, range: &RangeHandle) -> bool {
        // A merge that fails should fail no other range.
        range.merging.is_some()
    }

    fn sync(&self) -> DiskResult<()> {
        self.store.sync()
    }

    fn query(&self, range: &RangeHandle, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, range, request, reply).map(drop)
    }

    fn query_at(
        &self,
        time: u64,
        range: &RangeHandle,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        self.with(|executor| executor.query(range, time, request, reply))
    }

    fn plan_read(&self, request: &[u8]) -> ReadPlan {
        plain::plan(request)
    }

    fn view(&self, range: &RangeHandle) -> Option<Box<dyn ReadView>> {
        Some(Box::new(FrozenRange::of(&self.store, range).ok()?))
    }

    fn query_view(
        &self,
        time: u64,
        view: &dyn ReadView,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let FrozenRange { range, rows } =
            (view as &dyn Any).downcast_ref().ok_or("the view is another machine's")?;
        self.with(|live| Executor { store: rows, ..live }.query(range, time, request, reply))
    }

    fn changed_rows(&self, range: &RangeHandle, on_changed: &mut OnRowChanged<'_>) -> bool {
        plain::changed_rows(range, on_changed)
    }

    fn snapshot(&self, range: &RangeHandle) -> DiskResult<SnapshotStream> {
        let stream = snapshot::stream(&self.store, &range.header, &range.extents, range.size_to_correct())?;
        self.store.check(range.id)?;
        let Some(left) = range.absorbed_by() else { return Ok(stream) };
        Ok(Box::new(std::iter::once(Ok(snapshot::of_absorbed(&range.header, left)))))
    }

    fn load(&self, range: &mut RangeHandle, bytes: &[u8]) -> DiskResult<usize> {
        if let Some(loader) = &mut range.loader {
            return Ok(self.with(|it| loader.push(it.partitions, bytes, &mut range.unread))?);
        }
        let Some((header, used)) = read_header(bytes)? else { return Ok(0) };
        self.use_version(header.version)?;
        (range.extents, range.header) = (Extents::fresh(&self.store, &header.keys)?, header);
        (range.loader, range.unsaved.extents) = (Some(Box::new(Loader::new(&range.extents, used))), true);
        Ok(used)
    }

    fn finish_load(&self, range: &mut RangeHandle) -> DiskResult<()> {
        let loader = range.loader.take().ok_or(BadSnapshot::Truncated { bytes: 0 })?;
        if let Some(left) = loader.absorbed_by {
            let summary = Summary::row(range.id, &range.header, &Sizes::default(), left);
            self.store
                .write(Commit { rows: &[summary, (key_of(EXTENTS, range.id), None)], ..Commit::default() })?;
            range.absorbed_by.store(left, Ordering::SeqCst);
        } else {
            (range.sizes, range.unsaved.header) = (loader.finish()?, true);
        }
        Ok(())
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        // An absorbed range has no extents, and never returns.
        if matches!(self.store.get(&key_of(EXTENTS, group)), Ok(Some(_))) {
            self.store.save_handovers();
        }
        // Without its summary, no merge takes its extents.
        let no_merge = self.committing.read();
        self.store.write(Commit { rows: &[(key_of(SUMMARIES, group), None)], ..Commit::default() })?;
        self.absorbers().remove(&group);
        drop(no_merge);
        layout::free(&self.store, group).inspect(|()| self.store.set_present(group, false))
    }

    fn verify(&self, has_run: bool) -> DiskResult<()> {
        self.store.verify(has_run)
    }

    fn recover(&self) -> DiskResult<()> {
        self.store.recover()
    }

    fn scrub(&self) -> DiskResult<Vec<GroupId>> {
        self.store.scrub()
    }

    fn discard_damage(&self, group: GroupId, is_replaced: bool) -> DiskResult<()> {
        self.store.discard_damage(group, is_replaced)
    }

    fn headroom_bytes(&self) -> u64 {
        self.store.headroom_bytes()
    }

    fn shortage(&self) -> Option<Shortage> {
        self.store.shortage()
    }

    fn settings(&self) -> DiskSettings {
        let mut settings = self.store.settings();
        settings.refuses_feeds = M::WHOLE_RANGE;
        settings.declaration = Some(self.declaration.clone());
        settings
    }

    fn digest_scheme(&self, _range: &RangeHandle) -> DigestScheme {
        DigestScheme::SnapshotBytes { version: 1 }
    }

    fn state_bytes(&self, range: &RangeHandle) -> u64 {
        range.sizes.total()
    }

    fn key_range(&self, range: &RangeHandle) -> Option<KeyRange> {
        Some(range.header.keys.clone())
    }

    fn holdings(&self, range: &RangeHandle) -> Holdings {
        match range.absorbed_by() {
            Some(_) => Holdings::Absorbed { has_snapshot: false },
            None => self.key_range(range).into(),
        }
    }

    fn split_key(&self, range: &RangeHandle) -> DiskResult<Option<Vec<u8>>> {
        self.with(|it| range.split_key(it.store, it.partitions))
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        Entry::decode(payload).is_some_and(|(_, entry)| match entry.command() {
            Some(command) => {
                unmark::<M>(command).0.version > M::VERSION || self.machine.may_grow(command.body)
            }
            None => matches!(entry, Entry::Load(_)),
        })
    }

    fn is_costly(&self, payload: &[u8]) -> bool {
        Entry::decode(payload).is_some_and(|(_, entry)| match entry {
            Entry::Command(command) => {
                unmark::<M>(command).0.version <= M::VERSION && self.machine.is_costly(command.body)
            }
            _ => matches!(entry, Entry::Span(_)),
        })
    }

    fn needs_tidying(&self, range: &RangeHandle) -> bool {
        range.needs_tidying()
    }

    fn tidy(&self, range: &mut RangeHandle) -> DiskResult<()> {
        if range.needs_tidying() {
            self.with(|it| range.tidy(it.store, it.partitions))?;
        }
        self.store.check(range.id)
    }

    /// Only the leader asks. It spoils a command that it or another node could not run, so that no client can stop a replica.
    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        // A wrapper may have dropped the stamp.
        let may_run = |it: Command<'_>| {
            let (it, outcome) = unmark::<M>(it);
            self.version_of(it) == Some(it.version)
                && self.declaration.gate.admits(it.version)
                && (outcome.is_none() || self.is_stamping.load(Ordering::Relaxed))
        };
        let entry = Entry::decode(payload)?.1;
        let (is_known, place) = match entry {
            Entry::Command(_) => (!M::WHOLE_RANGE || self.has_spans(), wire::TIME_AT),
            Entry::Span(_) => (self.has_spans(), wire::spans::TIME_AT),
            _ => (!matches!(entry, Entry::Later), wire::TIME_AT),
        };
        Some(if is_known && entry.command().is_none_or(may_run) { place } else { wire::REFUSAL_AT })
    }

    fn stamp(&self, payload: &mut [u8]) {
        if M::VERSION > 0
            && let Some((_, entry)) = Entry::decode(payload)
            && let Some((command, _)) = entry.command().map(unmark::<M>)
            && let Some(version) = self.version_of(command)
        {
            let (place, part) = match entry {
                Entry::Span(write) => (wire::spans::VERSION_AT, Some(write.bounds)),
                _ => (wire::VERSION_AT, None),
            };
            let field = if self.needs_marks() {
                marked(&self.machine, &self.trial_budget, Command { version, ..command }, part)
            } else {
                version
            };
            payload[place..][..4].copy_from_slice(&field.to_le_bytes());
            // All cores share this cache line, so they write it only once.
            if !self.is_stamping.load(Ordering::Relaxed) {
                self.is_stamping.store(true, Ordering::Relaxed);
            }
        }
    }

    fn time_entry(&self) -> &[u8] {
        &wire::TIME_ENTRY
    }

    fn correction_entry(&self) -> &[u8] {
        &wire::CORRECTION_ENTRY
    }

    fn applied_time(&self, range: &RangeHandle) -> u64 {
        range.header.time
    }

    fn next_expiry(&self, range: &RangeHandle) -> Option<u64> {
        range.next_expiry()
    }

    fn refound(&self, range: &mut RangeHandle) -> DiskResult<()> {
        (range.header.is_refounded, range.unsaved.header) = (true, true);
        if M::WHOLE_RANGE {
            range.header.doubt();
        }
        Ok(())
    }

    fn supports_splits(&self) -> bool {
        true
    }

    fn forks_in_place(&self) -> bool {
        true
    }

    fn accepts_split(&self, range: &RangeHandle, argument: &[u8]) -> bool {
        self.with(|it| range.accepts_split(it.partitions, argument))
    }

    fn fork(&self, parent: &RangeHandle, child: &mut RangeHandle, argument: &[u8]) -> DiskResult<()> {
        parent.fork(&self.store, child, argument)?;
        // The ids and numbers of the lost range are gone with it.
        if KeyRange::is_reclaim(argument) { self.refound(child) } else { Ok(()) }
    }

    fn split(&self, parent: &mut RangeHandle, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        parent.split(&self.store, child, argument)
    }

    fn entry_moved(&self, range: &RangeHandle, payload: &[u8]) -> Option<GroupId> {
        range.moved(Entry::decode(payload)?.1.key()?)
    }

    fn router(&self, range: &RangeHandle) -> Option<Router> {
        let keys = Some(range.header.keys.clone()).filter(|keys| *keys != KeyRange::default())?;
        Some(Box::new(move |payload| keys.moved(Entry::decode(payload)?.1.key()?)))
    }

    fn query_moved(&self, range: &RangeHandle, request: &[u8]) -> Option<GroupId> {
        range.moved(Query::decode(request)?.0)
    }

    fn supports_merges(&self) -> bool {
        true
    }

    fn accepts_merge(&self, range: &RangeHandle, right: GroupId, state: &[u8]) -> bool {
        let fits =
            |upper: &Header| range.header.keys.accepts_merge(&upper.keys) && upper.version <= M::VERSION;
        let unpack = || self.unpack(state, &mut Vec::new()).ok().map(|(upper, ..)| upper);
        range.header.keys.next() == Some(right)
            && header_in_place(state).or_else(unpack).is_some_and(|it| fits(&it))
    }

    fn state_in_place(&self, range: &RangeHandle) -> DiskResult<Option<Vec<u8>>> {
        self.store.check(range.id)?;
        let is_intact = !self.store.is_damaged(range.id) && self.stored(range.id, &range.header)?.is_some();
        Ok(is_intact.then(|| snapshot::in_place(&range.header)))
    }

    fn merge(&self, range: &mut RangeHandle, right: GroupId, state: &[u8]) -> DiskResult<()> {
        let (upper, _) = whole_header(state)?;
        self.use_version(upper.version)?;
        if !range.header.keys.accepts_merge(&upper.keys) {
            return Err(format!("group {right} does not begin where this range ends").into());
        }
        range.merging = Some((right, state.into()));
        Ok(())
    }
}

impl<M, S> fmt::Debug for RowMachine<M, S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RowMachine").finish_non_exhaustive()
    }
}

fn whole_header(state: &[u8]) -> Result<(Header, usize), BadSnapshot> {
    read_header(state)?.ok_or(BadSnapshot::Truncated { bytes: state.len() as u64 })
}

/// The header of a state whose rows stay in place.
fn header_in_place(state: &[u8]) -> Option<Header> {
    let (header, used) = whole_header(state).ok()?;
    snapshot::is_in_place(&state[used..]).then_some(header)
}
