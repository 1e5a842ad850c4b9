//! Machines on disk. A node's store is the journal of the calls that changed it. A crash cuts the journal, and the next start repeats
//! the rest to a new machine. So any [`DiskMachine`] can lose its unsynced commits. The journal also counts each group's commands.

use std::any::Any;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive::api::views::{OnRowChanged, ReadPlan, ReadView};
use logdrive::api::{
    ApplyEntry, DiskMachine, DiskResult, DiskSettings, RecordWrite, Replies, Shortage, SnapshotStream,
};
use logdrive::core::DiskStore;
use logdrive_shard::{GroupId, LogIndex, Term};

use super::bug::Bug;
use super::commands::{
    Applied, CommandCounter, HEADER, apply_inner, inner_command, inner_entries, inner_part, is_from_engine,
};
use super::effects::{Cut, Join, Reshape, Step, Steps};
use super::room::Room;

/// The last byte of a range's state in a merge that leaves its rows in place.
const ROWS_IN_PLACE: u8 = 253;
/// Ends a get whose sender checks the row itself. A cached reply has an old count of commands, which other checks would call stale.
pub(super) const MAY_BE_CACHED: &[u8] = b"may be cached";

/// A call that may change a store. A group has one handle at a time, so the group names it.
#[derive(Clone)]
pub(crate) enum Call {
    Open(GroupId),
    Apply { group: GroupId, slot: u32, entries: Vec<(LogIndex, Term, Vec<u8>)> },
    Commit(Vec<GroupId>, Vec<RecordWrite>),
    Sync,
    SetLevel(u16),
    Load(GroupId, Vec<u8>),
    FinishLoad(GroupId),
    Destroy(GroupId),
    Tidy(GroupId),
    Fork { parent: GroupId, child: GroupId, argument: Vec<u8> },
    Split { parent: GroupId, child: GroupId, argument: Vec<u8> },
    Merge { left: GroupId, right: GroupId, state: Vec<u8> },
}

/// What the simulator knows of a node's store.
#[derive(Default)]
pub(crate) struct Journal {
    pub(crate) calls: Vec<Call>,
    /// The calls of `refound`, each with the position of the next call. It only stages a change, so a crash needs no point after it.
    refounded: Vec<(usize, GroupId)>,
    /// Each group's committed counter, and the machine's digest unless the group is being loaded.
    pub(crate) groups: BTreeMap<GroupId, (CommandCounter, Option<u64>)>,
    /// Makes `apply` fail.
    pub(crate) bug: Bug,
    pub(crate) sync_interval: Duration,
    pub(crate) trailing_log_bytes: u64,
    /// Change feeds get the replies, whatever the machine says.
    pub(crate) feeds_replies: bool,
    /// What the machine stores depends on when it learns of a feature level, so that counts as a call.
    pub(crate) follows_level: bool,
    /// Without it, no write is refused for lack of room.
    pub(crate) room: Option<Room>,
    pub(crate) forks_in_place: bool,
    /// These three wait for the checks.
    pub(crate) applied: Vec<Applied>,
    pub(crate) cuts: Vec<Reshape>,
    pub(crate) steps: Steps,
}

impl Journal {
    /// Whether the store holds a child that it has forked in place. One without commands shows only in the calls.
    pub(crate) fn has_forked_in_place(&self, group: GroupId) -> bool {
        let is_fork = |call: &Call| matches!(call, Call::Fork { child, .. } if *child == group);
        let stored = self.groups.get(&group).filter(|_| self.forks_in_place);
        stored.is_some_and(|(counter, _)| counter.count > 0 || self.calls.iter().any(is_fork))
    }
}

struct Journaled<D> {
    machine: D,
    journal: Arc<Mutex<Journal>>,
}

struct Handle<G> {
    id: GroupId,
    counter: CommandCounter,
    is_loading: bool,
    inner: G,
}

impl<D: DiskMachine> Journaled<D> {
    /// Repeats the journal's calls to an empty machine. A `restarted` one on the same store then takes its place.
    fn replay(
        (machine, restarted): (D, Option<D>),
        journal: &Arc<Mutex<Journal>>,
    ) -> DiskResult<Journaled<D>> {
        let (store, mut handles) = (Journaled { machine, journal: Arc::default() }, BTreeMap::new());
        let mut known = lock(journal);
        let kept = known.calls.len();
        known.refounded.retain(|(next, _)| *next < kept);
        for (position, call) in known.calls.iter().enumerate() {
            for (_, group) in known.refounded.iter().filter(|(next, _)| *next == position) {
                handles.get_mut(group).map(|handle| store.refound(handle)).transpose()?;
            }
            store.repeat(call, &mut handles)?;
        }
        known.forks_in_place = store.forks_in_place();
        known.groups = std::mem::take(&mut lock(&store.journal).groups);
        Ok(Journaled { machine: restarted.unwrap_or(store.machine), journal: Arc::clone(journal) })
    }

    fn repeat(&self, call: &Call, handles: &mut BTreeMap<GroupId, Handle<D::Group>>) -> DiskResult<()> {
        let ids = match call {
            Call::Sync | Call::SetLevel(_) => Vec::new(),
            Call::Commit(groups, _) => groups.clone(),
            Call::Fork { parent, child, .. } => vec![*parent, *child],
            Call::Open(group)
            | Call::Apply { group, .. }
            | Call::Load(group, _)
            | Call::FinishLoad(group)
            | Call::Destroy(group)
            | Call::Tidy(group)
            | Call::Merge { left: group, .. }
            | Call::Split { parent: group, .. } => vec![*group],
        };
        let mut used: Vec<_> = ids.iter().filter_map(|group| handles.remove(group)).collect();
        match (call, &mut used[..]) {
            (Call::Open(group), _) => {
                used.clear();
                used.push(self.open(*group)?);
            }
            (Call::Destroy(group), _) => {
                used.clear();
                self.destroy(*group)?;
            }
            (&Call::Apply { group, slot, ref entries }, [handle]) => {
                let mut replies = Replies::default();
                entries.iter().enumerate().for_each(|(n, entry)| replies.set_term(n, entry.1));
                let entries: Vec<_> = entries
                    .iter()
                    .map(|(index, _, payload)| ApplyEntry { slot, group, index: *index, payload })
                    .collect();
                self.apply(handle, &entries, &mut replies)?;
            }
            (Call::Commit(_, records), used) => {
                self.commit(&mut used.iter_mut().collect::<Vec<_>>(), records)?
            }
            (Call::Sync, _) => {}
            (Call::SetLevel(level), _) => self.machine.set_level(*level),
            (Call::Load(_, bytes), [handle]) => _ = self.load(handle, bytes)?,
            (Call::FinishLoad(_), [handle]) => self.finish_load(handle)?,
            (Call::Tidy(_), [handle]) => self.tidy(handle)?,
            (Call::Fork { argument, .. }, [parent, child]) => self.fork(parent, child, argument)?,
            (Call::Split { child, argument, .. }, [parent]) => self.split(parent, *child, argument)?,
            (Call::Merge { right, state, .. }, [left]) => self.merge(left, *right, state)?,
            _ => return Err(format!("the engine used a handle of {ids:?} after `destroy`").into()),
        }
        handles.extend(used.into_iter().map(|handle| (handle.id, handle)));
        Ok(())
    }

    fn record(&self, call: Call) {
        lock(&self.journal).calls.push(call);
    }

    fn record_cut(&self, parent: &Handle<D::Group>, child: GroupId, argument: &[u8]) {
        let (mut journal, place) = (lock(&self.journal), parent.counter.count);
        journal.cuts.push(Reshape::Cut(Cut::new(child, argument, place)));
        journal.steps.push((parent.id, place, Step::Split(child, argument.to_vec())));
    }
}

/// A view, with its group's number of commands.
struct CountedView {
    id: GroupId,
    count: u64,
    inner: Box<dyn ReadView>,
}

impl ReadView for CountedView {
    fn moved(&self, request: &[u8]) -> Option<GroupId> {
        self.inner.moved(inner_part(request)?)
    }

    fn revoke(&self) {
        self.inner.revoke();
    }
}

impl<D: DiskMachine> DiskMachine for Journaled<D> {
    type Group = Handle<D::Group>;

    // `time_at` and `may_grow` come through the core's machine, which has skipped the attempt number.
    logdrive::api::forward_disk_machine! {
        to machine, handles (group => &group.inner, &mut group.inner),
        except [open apply commit refound sync query query_at snapshot load finish_load destroy digest tidy
            set_level feeds_replies fork split accepts_merge merge state_in_place entry_moved query_moved
            settings may_grow shortage is_costly stamp view query_view changed_rows]
    }

    fn open(&self, id: GroupId) -> DiskResult<Self::Group> {
        self.record(Call::Open(id));
        let (counter, _) = lock(&self.journal).groups.get(&id).copied().unwrap_or_default();
        Ok(Handle { id, counter, is_loading: false, inner: self.machine.open(id)? })
    }

    fn apply(
        &self,
        group: &mut Self::Group,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        let mut journal = lock(&self.journal);
        if entries.iter().any(|entry| !is_from_engine(entry.payload) && journal.bug.strikes(entry.payload)) {
            // The engine must not use this handle again.
            group.counter.count += 1;
            return Err("a bug of the state machine".into());
        }
        let term = |n: usize| replies.term_at(replies.len() + n);
        let payloads = entries
            .iter()
            .enumerate()
            .map(|(n, entry)| (entry.index, term(n), entry.payload.to_vec()))
            .collect();
        journal.calls.push(Call::Apply { group: group.id, slot: entries[0].slot, entries: payloads });
        let (commands, mut places) = (inner_entries(entries), Vec::new());
        for (n, (entry, command)) in entries.iter().zip(&commands).enumerate() {
            let (place, payload) = (group.counter.count, command.payload.to_vec());
            // An entry of the engine is no command, so only the inner machine sees it.
            let is_command = !is_from_engine(entry.payload);
            journal.applied.extend(is_command.then(|| group.counter.count_up(entry)));
            let step = match is_command {
                true => Step::Command(entry.index, term(n), payload),
                false => Step::Time(entry.index, payload),
            };
            journal.steps.push((group.id, place, step));
            places.push(is_command.then_some(place));
        }
        let (result, inner_replies) = apply_inner(&commands, replies, |commands, replies| {
            self.machine.apply(&mut group.inner, commands, replies)
        });
        result.transpose()?;
        for (n, place) in (0..inner_replies.len()).zip(places) {
            let reply = inner_replies.get(n);
            journal.steps.extend(place.map(|place| (group.id, place, Step::Reply(reply.to_vec()))));
            replies.push(&place.map_or_else(Vec::new, |place| [&(place + 1).to_le_bytes(), reply].concat()));
            if !inner_replies.has_effect(n) {
                replies.mark_without_effect();
            }
        }
        Ok(())
    }

    fn commit(&self, groups: &mut [&mut Self::Group], records: &[RecordWrite]) -> DiskResult<()> {
        self.machine
            .commit(&mut groups.iter_mut().map(|group| &mut group.inner).collect::<Vec<_>>(), records)?;
        self.record(Call::Commit(groups.iter().map(|group| group.id).collect(), records.to_vec()));
        let mut journal = lock(&self.journal);
        for group in groups {
            // A range that was merged in place may no longer know its rows.
            let is_hollow = || {
                self.machine.holdings(&group.inner)
                    == (logdrive::api::Holdings::Absorbed { has_snapshot: false })
            };
            let has_digest = !(group.is_loading || self.machine.forks_in_place() && is_hollow());
            let digest = has_digest.then(|| self.machine.digest(&group.inner)).transpose()?;
            journal.groups.insert(group.id, (group.counter, digest));
            // A child is empty until it is forked.
            if let Some(digest) = digest.filter(|_| group.counter.count > 0) {
                journal.steps.push((group.id, group.counter.count, Step::Digest(digest)));
            }
        }
        Ok(())
    }

    fn refound(&self, group: &mut Self::Group) -> DiskResult<()> {
        let journal = &mut *lock(&self.journal);
        journal.refounded.push((journal.calls.len(), group.id));
        self.machine.refound(&mut group.inner)
    }

    /// The journal decides what survives, so the machine need not wait for a real disk.
    fn sync(&self) -> DiskResult<()> {
        self.record(Call::Sync);
        Ok(())
    }

    fn query(&self, group: &Self::Group, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        reply.extend_from_slice(&group.counter.count.to_le_bytes());
        inner_part(request).map_or(Ok(()), |request| self.machine.query(&group.inner, request, reply))
    }

    fn query_at(
        &self,
        time: u64,
        group: &Self::Group,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let Some((step, query)) = Step::of_read(request, time).zip(inner_part(request)) else {
            return self.query(group, request, reply).map(|()| false);
        };
        lock(&self.journal).steps.push((group.id, group.counter.count, step));
        reply.extend_from_slice(&group.counter.count.to_le_bytes());
        self.machine.query_at(time, &group.inner, query, reply)
    }

    fn plan_read(&self, request: &[u8]) -> ReadPlan {
        match inner_part(request).map_or(ReadPlan::InOrder, |query| self.machine.plan_read(query)) {
            ReadPlan::Row(_) if !request.ends_with(MAY_BE_CACHED) => ReadPlan::Plain,
            ReadPlan::Row(key) => ReadPlan::Row(key.start + 8..key.end + 8),
            plan => plan,
        }
    }

    fn view(&self, group: &Self::Group) -> Option<Box<dyn ReadView>> {
        Some(Box::new(CountedView {
            id: group.id,
            count: group.counter.count,
            inner: self.machine.view(&group.inner)?,
        }))
    }

    fn query_view(
        &self,
        time: u64,
        view: &dyn ReadView,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let CountedView { id, count, inner } =
            (view as &dyn Any).downcast_ref().ok_or("the view is another machine's")?;
        lock(&self.journal).steps.extend(Step::of_read(request, time).map(|step| (*id, *count, step)));
        reply.extend_from_slice(&count.to_le_bytes());
        self.machine.query_view(time, &**inner, inner_part(request).unwrap_or_default(), reply)
    }

    fn changed_rows(&self, group: &Self::Group, on_changed: &mut OnRowChanged<'_>) -> bool {
        let count = group.counter.count.to_le_bytes();
        self.machine.changed_rows(&group.inner, &mut |key, reply| on_changed(key, &[&count, &reply.concat()]))
    }

    fn snapshot(&self, group: &Self::Group) -> DiskResult<SnapshotStream> {
        Ok(Box::new(
            std::iter::once(Ok(group.counter.to_bytes().to_vec()))
                .chain(self.machine.snapshot(&group.inner)?),
        ))
    }

    fn load(&self, group: &mut Self::Group, bytes: &[u8]) -> DiskResult<usize> {
        let used = match bytes.first_chunk() {
            _ if group.is_loading => self.machine.load(&mut group.inner, bytes)?,
            Some(header) => {
                (group.counter, group.is_loading) = (CommandCounter::from_bytes(*header), true);
                header.len()
            }
            None => 0,
        };
        self.record(Call::Load(group.id, bytes.to_vec()));
        Ok(used)
    }

    fn finish_load(&self, group: &mut Self::Group) -> DiskResult<()> {
        self.record(Call::FinishLoad(group.id));
        group.is_loading = false;
        self.machine.finish_load(&mut group.inner)
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        self.record(Call::Destroy(group));
        lock(&self.journal).groups.remove(&group);
        self.machine.destroy(group)
    }

    fn digest(&self, group: &Self::Group) -> DiskResult<u64> {
        Ok(group.counter.digest ^ self.machine.digest(&group.inner)?)
    }

    fn tidy(&self, group: &mut Self::Group) -> DiskResult<()> {
        self.record(Call::Tidy(group.id));
        self.machine.tidy(&mut group.inner)
    }

    fn set_level(&self, level: u16) {
        if lock(&self.journal).follows_level {
            self.record(Call::SetLevel(level));
        }
        self.machine.set_level(level);
    }

    fn may_grow(&self, payload: &[u8]) -> bool {
        lock(&self.journal).room.is_some() && self.machine.may_grow(payload)
    }

    fn shortage(&self) -> Option<Shortage> {
        lock(&self.journal).room.as_ref()?.shortage().or_else(|| self.machine.shortage())
    }

    fn stamp(&self, payload: &mut [u8]) {
        self.machine.stamp(payload.get_mut(8..).unwrap_or_default());
    }

    fn is_costly(&self, payload: &[u8]) -> bool {
        inner_command(payload).is_some_and(|command| self.machine.is_costly(command))
    }

    fn feeds_replies(&self) -> bool {
        lock(&self.journal).feeds_replies || self.machine.feeds_replies()
    }

    fn fork(&self, parent: &Self::Group, child: &mut Self::Group, argument: &[u8]) -> DiskResult<()> {
        self.record(Call::Fork { parent: parent.id, child: child.id, argument: argument.to_vec() });
        self.record_cut(parent, child.id, argument);
        child.counter = parent.counter;
        self.machine.fork(&parent.inner, &mut child.inner, argument)
    }

    fn split(&self, parent: &mut Self::Group, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        self.record(Call::Split { parent: parent.id, child, argument: argument.to_vec() });
        self.record_cut(parent, child, argument);
        self.machine.split(&mut parent.inner, child, argument)
    }

    fn accepts_merge(&self, group: &Self::Group, right: GroupId, state: &[u8]) -> bool {
        state.get(HEADER..).is_some_and(|state| self.machine.accepts_merge(&group.inner, right, state))
    }

    fn merge(&self, group: &mut Self::Group, right: GroupId, state: &[u8]) -> DiskResult<()> {
        self.record(Call::Merge { left: group.id, right, state: state.to_vec() });
        let (counter, rest) = state.split_first_chunk().ok_or("the state has no counter")?;
        let join = group.counter.join((group.id, right), CommandCounter::from_bytes(*counter));
        let is_in_place = self.machine.forks_in_place() && rest.last() == Some(&ROWS_IN_PLACE);
        lock(&self.journal).cuts.push(Reshape::Join(Join { is_in_place, ..join }));
        lock(&self.journal).steps.push((group.id, join.place, Step::Merge(right, rest.to_vec())));
        self.machine.merge(&mut group.inner, right, rest)
    }

    fn state_in_place(&self, group: &Self::Group) -> DiskResult<Option<Vec<u8>>> {
        let state = self.machine.state_in_place(&group.inner)?;
        Ok(state.map(|state| [&group.counter.to_bytes()[..], &state].concat()))
    }

    fn entry_moved(&self, group: &Self::Group, payload: &[u8]) -> Option<GroupId> {
        self.machine.entry_moved(&group.inner, inner_command(payload)?)
    }

    fn query_moved(&self, group: &Self::Group, request: &[u8]) -> Option<GroupId> {
        self.machine.query_moved(&group.inner, inner_part(request)?)
    }

    fn settings(&self) -> DiskSettings {
        let mut settings = self.machine.settings();
        let journal = lock(&self.journal);
        (settings.sync_interval, settings.trailing_log_bytes) =
            (journal.sync_interval, journal.trailing_log_bytes);
        settings
    }
}

/// Gives an empty machine what a journal says.
pub(super) fn replayed<D: DiskMachine>(machine: D, journal: &Arc<Mutex<Journal>>) -> DiskResult<D> {
    Journaled::replay((machine, None), journal).map(|store| store.machine)
}

/// Makes a store that holds what a journal says.
pub(crate) type StoreFactory = Rc<dyn Fn(&Arc<Mutex<Journal>>) -> Result<DiskStore, String>>;

pub(crate) fn store_factory<D: DiskMachine>(machine: impl Fn() -> D + 'static) -> StoreFactory {
    restarting_store_factory(move || (machine(), None))
}

/// `machines` may return a second machine on the store of the first. The node gets that one, which has nothing in memory.
pub(crate) fn restarting_store_factory<D: DiskMachine>(
    machines: impl Fn() -> (D, Option<D>) + 'static,
) -> StoreFactory {
    Rc::new(move |journal| {
        Journaled::replay(machines(), journal).map(DiskStore::new).map_err(|error| error.to_string())
    })
}

/// The simulator has one thread. The locks exist because a machine on disk must be `Sync`.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
