//! Builds a machine on disk from one store per group.
//!
//! The engine's keys start with a core (2 bytes) and a group (8 bytes), which says whose store keeps them. The engine orders the
//! commits of different groups only with syncs, so no commit needs to span two stores.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use logdrive_shard::GroupId;

use super::contract::GroupStore;
use super::directories::{Directories, Scratch, lock};
use crate::stamp::{CORRECTION_ENTRY, TIME_ENTRY, advance_clock, command_of, load_clock, save_clock};
use crate::{
    ApplyEntry, CheckpointLoader, DiskFault, DiskMachine, DiskResult, DiskSettings, GroupClock, RecordWrite,
    Replies, SnapshotStream, Stamp, stream_checkpoint,
};

/// The record of the group's clock. It is shorter than any key of the engine's, and travels in checkpoints.
const CLOCK_KEY: &[u8] = b"clock";
const CLOSED: &str = "the group's store is closed";

type Records = Vec<(Vec<u8>, Vec<u8>)>;
type Opener<S> = dyn Fn(&Path) -> DiskResult<S> + Send + Sync;

/// One [`GroupStore`] per group, each of which commits by itself. Pass it to `Engine::start_on_disk_with_options`.
pub struct PerGroupStore<S> {
    directories: Directories,
    opener: Box<Opener<S>>,
    settings: DiskSettings,
    cells: Mutex<BTreeMap<GroupId, Arc<Mutex<Cell<S>>>>>,
    /// The records that were found at the start, until their core asks for them.
    found: Mutex<Option<Records>>,
}

/// A group's store. The engine also reads and commits records without a handle, so handles only share it.
struct Cell<S> {
    store: Option<S>,
    /// Counts the handles. Only the last one may close the store.
    handles: u64,
}

/// The handle of a group in a [`PerGroupStore`].
pub struct Handle<S> {
    group: GroupId,
    cell: Arc<Mutex<Cell<S>>>,
    number: u64,
    clock: GroupClock,
    is_staged: bool,
    load: Option<(CheckpointLoader, Scratch)>,
}

impl<S: GroupStore> PerGroupStore<S> {
    /// Keeps the stores under `root`, which must be this node's alone and on one file system. Nothing is touched before the engine starts.
    ///
    /// `open` opens the store in a directory, or creates one if the directory is empty. If it fails with [`DiskFault::Damaged`], the
    /// node starts without that group's data and gets it from a peer. Any other error fails the start.
    pub fn new(
        root: impl Into<PathBuf>,
        open: impl Fn(&Path) -> DiskResult<S> + Send + Sync + 'static,
    ) -> PerGroupStore<S> {
        PerGroupStore {
            directories: Directories::new(root.into()),
            opener: Box::new(open),
            settings: DiskSettings::default(),
            cells: Mutex::default(),
            found: Mutex::default(),
        }
    }

    /// Changes how the engine drives the stores.
    #[must_use]
    pub fn with_settings(self, settings: DiskSettings) -> PerGroupStore<S> {
        PerGroupStore { settings, ..self }
    }

    fn cell(&self, group: GroupId) -> Arc<Mutex<Cell<S>>> {
        let closed = || Arc::new(Mutex::new(Cell { store: None, handles: 0 }));
        Arc::clone(lock(&self.cells).entry(group).or_insert_with(closed))
    }

    /// Calls a group's store, which is opened or created if needed. It stays open unless the call fails.
    fn with_store<T>(&self, group: GroupId, call: impl FnOnce(&mut S) -> DiskResult<T>) -> DiskResult<T> {
        let cell = self.cell(group);
        let mut cell = lock(&cell);
        let mut store = match cell.store.take() {
            Some(store) => store,
            None => (self.opener)(&self.directories.ensure(group)?)?,
        };
        let result = call(&mut store)?;
        cell.store = Some(store);
        Ok(result)
    }

    /// The engine's records in a group's store.
    fn records_of(&self, group: GroupId) -> DiskResult<Records> {
        if !self.directories.has(group)? {
            return Ok(Vec::new());
        }
        let mut records = self.with_store(group, |store| store.records())?;
        records.retain(|(key, _)| key != CLOCK_KEY);
        if records.iter().any(|(key, _)| group_of(key) != Some(group)) {
            return Err(DiskFault::Damaged.because("the directory holds the store of another group"));
        }
        Ok(records)
    }

    /// Reads the records of all groups. The first core does so, before any worker runs.
    fn scan(&self) -> DiskResult<Records> {
        let mut found = Vec::new();
        for group in self.directories.list()? {
            match self.records_of(group) {
                // Data is only ever committed with records.
                Ok(records) if records.is_empty() => self.destroy(group)?,
                Ok(records) => found.extend(records),
                Err(error) if is_damage(&*error) => {
                    tracing::error!(%group, %error, "a group's store is damaged; it needs a snapshot from a peer");
                }
                Err(error) => return Err(format!("{}: {error}", self.directories.of(group).display()).into()),
            }
        }
        Ok(found)
    }

    fn checkpoint(&self, handle: &Handle<S>) -> DiskResult<Scratch> {
        let copy = self.directories.scratch()?;
        handle.with(|store| store.checkpoint(copy.path()))??;
        Ok(copy)
    }

    /// Unpacks the snapshot of another group, and lends its store to `call`.
    fn with_unpacked<T>(&self, mut state: &[u8], call: impl FnOnce(&S) -> DiskResult<T>) -> DiskResult<T> {
        let copy = self.directories.scratch()?;
        let mut loader = CheckpointLoader::new(copy.path().into());
        while !state.is_empty() {
            let used = Some(loader.load(state)?).filter(|used| *used > 0);
            state = &state[used.ok_or("the snapshot of the other group is truncated")?..];
        }
        loader.finish()?;
        let store = (self.opener)(copy.path())?;
        call(&store)
    }

    /// Makes a checkpoint the store of `handle`. Its records describe another node or group, so they are replaced first.
    fn adopt(
        &self,
        handle: &mut Handle<S>,
        copy: Scratch,
        stage: impl FnOnce(&mut S) -> DiskResult<()>,
    ) -> DiskResult<()> {
        let mut store = (self.opener)(copy.path())?;
        let foreign = store.records()?;
        let clock = clock_in(&foreign);
        let mut records: BTreeMap<_, _> = foreign.into_iter().map(|(key, _)| (key, None)).collect();
        records.remove(CLOCK_KEY);
        records.extend(self.records_of(handle.group)?.into_iter().map(|(key, value)| (key, Some(value))));
        stage(&mut store)?;
        store.commit(&Vec::from_iter(records))?;
        drop(store);

        lock(&handle.cell).store = None;
        self.directories.replace(handle.group, copy)?;
        handle.clock = clock;
        self.with_store(handle.group, |_| Ok(()))
    }
}

impl<S> Handle<S> {
    /// Never reopens the store, which would hide the loss of what was staged.
    fn with<T>(&self, call: impl FnOnce(&mut S) -> T) -> DiskResult<T> {
        let mut cell = lock(&self.cell);
        let is_current = cell.handles == self.number;
        Ok(call(cell.store.as_mut().filter(|_| is_current).ok_or(CLOSED)?))
    }

    /// For calls that cannot fail. The engine treats the panic as it would an error.
    fn ask<T>(&self, call: impl FnOnce(&mut S) -> T) -> T {
        self.with(call).expect("the engine drops a handle after the error that closed its store")
    }
}

impl<S> Drop for Handle<S> {
    fn drop(&mut self) {
        let mut cell = lock(&self.cell);
        if cell.handles == self.number {
            cell.store = None;
        }
    }
}

impl<S> fmt::Debug for PerGroupStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PerGroupStore").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<S: GroupStore> DiskMachine for PerGroupStore<S> {
    type Group = Handle<S>;

    fn verify(&self, has_run: bool) -> DiskResult<()> {
        self.directories.verify(has_run)
    }

    fn records(&self, prefix: &[u8]) -> DiskResult<Records> {
        if let Some(group) = group_of(prefix) {
            return Ok(self
                .records_of(group)?
                .into_iter()
                .filter(|(key, _)| key.starts_with(prefix))
                .collect());
        }
        if prefix.is_empty() {
            // The number of cores is changing, and the keys with it.
            return self.scan();
        }
        // Each core asks once.
        let mut found = lock(&self.found);
        let all = found.take().map_or_else(|| self.scan(), Ok)?;
        let (own, others) = all.into_iter().partition(|(key, _)| key.starts_with(prefix));
        *found = Some(others);
        Ok(own)
    }

    fn open(&self, group: GroupId) -> DiskResult<Handle<S>> {
        let cell = self.cell(group);
        let number = {
            let mut locked = lock(&cell);
            // An earlier handle that is still alive may have staged changes.
            if Arc::strong_count(&cell) > 2 {
                locked.store = None;
            }
            locked.handles += 1;
            locked.handles
        };
        let clock = self.with_store(group, |store| Ok(clock_in(&store.records()?)))?;
        Ok(Handle { group, cell, number, clock, is_staged: false, load: None })
    }

    fn apply(
        &self,
        handle: &mut Handle<S>,
        entries: &[ApplyEntry<'_>],
        replies: &mut Replies,
    ) -> DiskResult<()> {
        handle.is_staged = true;
        for entry in entries {
            let command = if S::USES_TIME {
                advance_clock(&mut handle.clock, entry.payload)
            } else {
                Some(entry.payload)
            };
            let (stamp, mut result) = (Stamp::new(replies.term(), handle.clock.now()), Ok(Ok(())));
            replies.push_with(|reply| {
                if let Some(payload) = command {
                    result =
                        handle.with(|store| store.apply(&ApplyEntry { payload, ..*entry }, stamp, reply));
                }
            });
            result??;
        }
        Ok(())
    }

    fn commit(&self, handles: &mut [&mut Handle<S>], records: &[RecordWrite]) -> DiskResult<()> {
        let mut by_group = BTreeMap::<_, Vec<_>>::new();
        for record in records {
            by_group
                .entry(group_of(&record.0).ok_or("a record names no group")?)
                .or_default()
                .push(record.clone());
        }
        for handle in handles {
            let mut records = by_group.remove(&handle.group).unwrap_or_default();
            if !std::mem::take(&mut handle.is_staged) && records.is_empty() {
                continue;
            }
            if S::USES_TIME {
                let mut clock = Vec::new();
                save_clock(handle.clock, &mut clock);
                records.push((CLOCK_KEY.to_vec(), Some(clock)));
            }
            handle.with(|store| store.commit(&records))??;
            self.directories.mark_dirty();
        }
        for (group, records) in by_group {
            if records.iter().any(|(_, value)| value.is_some()) || self.directories.has(group)? {
                self.with_store(group, |store| store.commit(&records))?;
                self.directories.mark_dirty();
            }
        }
        Ok(())
    }

    fn is_commit_due(&self, _handle: &Handle<S>) -> bool {
        true
    }

    fn sync(&self) -> DiskResult<()> {
        self.directories.sync()
    }

    /// The stores that failed were closed with their handles, so only a failed sync remains in the way.
    fn recover(&self) -> DiskResult<()> {
        self.directories.mark_dirty();
        self.directories.sync()
    }

    fn query(&self, handle: &Handle<S>, request: &[u8], reply: &mut Vec<u8>) -> DiskResult<()> {
        self.query_at(0, handle, request, reply).map(drop)
    }

    fn query_at(
        &self,
        time: u64,
        handle: &Handle<S>,
        request: &[u8],
        reply: &mut Vec<u8>,
    ) -> DiskResult<bool> {
        let time = if S::USES_TIME { handle.clock.advanced(time).now() } else { 0 };
        handle.with(|store| store.query(request, time, reply))?.map(|()| false)
    }

    fn snapshot(&self, handle: &Handle<S>) -> DiskResult<SnapshotStream> {
        stream_checkpoint(self.checkpoint(handle)?.keep())
    }

    fn load(&self, handle: &mut Handle<S>, bytes: &[u8]) -> DiskResult<usize> {
        let load = match handle.load.take() {
            Some(load) => load,
            None => {
                self.directories.scratch().map(|copy| (CheckpointLoader::new(copy.path().into()), copy))?
            }
        };
        handle.load.insert(load).0.load(bytes)
    }

    fn finish_load(&self, handle: &mut Handle<S>) -> DiskResult<()> {
        let (loader, copy) = handle.load.take().ok_or("the snapshot is empty")?;
        loader.finish()?;
        self.adopt(handle, copy, |_| Ok(()))
    }

    fn destroy(&self, group: GroupId) -> DiskResult<()> {
        let cell = lock(&self.cells).remove(&group);
        if let Some(cell) = cell {
            lock(&cell).store = None;
        }
        Ok(self.directories.remove(group)?)
    }

    fn discard_damage(&self, group: GroupId, _is_replaced: bool) -> DiskResult<()> {
        self.destroy(group)
    }

    fn digest(&self, handle: &Handle<S>) -> DiskResult<u64> {
        Ok(handle.with(|store| store.digest())?? ^ handle.clock.now() ^ handle.clock.offset().rotate_left(32))
    }

    fn digest_scheme(&self, handle: &Handle<S>) -> crate::DigestScheme {
        crate::DigestScheme::blocking(handle.ask(|store| store.digest_version()))
    }

    fn state_bytes(&self, handle: &Handle<S>) -> u64 {
        handle.ask(|store| store.state_bytes())
    }

    fn key_range(&self, handle: &Handle<S>) -> Option<crate::KeyRange> {
        handle.ask(|store| store.key_range().cloned())
    }

    fn split_key(&self, handle: &Handle<S>) -> DiskResult<Option<Vec<u8>>> {
        handle.with(|store| store.split_key())?
    }

    fn feeds_replies(&self) -> bool {
        S::FEEDS_REPLIES
    }

    fn time_at(&self, payload: &[u8]) -> Option<usize> {
        S::USES_TIME.then_some(payload.len())
    }

    fn time_entry(&self) -> &[u8] {
        if S::USES_TIME { TIME_ENTRY } else { &[] }
    }

    fn correction_entry(&self) -> &[u8] {
        if S::USES_TIME { CORRECTION_ENTRY } else { &[] }
    }

    fn applied_time(&self, handle: &Handle<S>) -> u64 {
        handle.clock.time_of_day()
    }

    fn supports_splits(&self) -> bool {
        S::SPLITS
    }

    fn accepts_split(&self, handle: &Handle<S>, argument: &[u8]) -> bool {
        handle.ask(|store| store.accepts_split(argument))
    }

    fn fork(&self, parent: &Handle<S>, child: &mut Handle<S>, argument: &[u8]) -> DiskResult<()> {
        self.adopt(child, self.checkpoint(parent)?, |store| store.become_child(argument))
    }

    fn split(&self, parent: &mut Handle<S>, child: GroupId, argument: &[u8]) -> DiskResult<()> {
        parent.is_staged = true;
        parent.with(|store| store.split(child, argument))?
    }

    fn entry_moved(&self, handle: &Handle<S>, payload: &[u8]) -> Option<GroupId> {
        let command = if S::USES_TIME { command_of(payload)? } else { payload };
        handle.ask(|store| store.entry_moved(command))
    }

    fn router(&self, handle: &Handle<S>) -> Option<crate::Router> {
        let router = handle.ask(|store| store.router())?;
        Some(if S::USES_TIME { Box::new(move |payload| router(command_of(payload)?)) } else { router })
    }

    fn query_moved(&self, handle: &Handle<S>, request: &[u8]) -> Option<GroupId> {
        handle.ask(|store| store.query_moved(request))
    }

    fn supports_merges(&self) -> bool {
        S::MERGES
    }

    fn accepts_merge(&self, handle: &Handle<S>, right: GroupId, state: &[u8]) -> bool {
        if self.key_range(handle).is_some_and(|range| range.next() != Some(right)) {
            return false;
        }
        let verdict = self.with_unpacked(state, |other| handle.with(|store| store.accepts_merge(other)));
        verdict.unwrap_or_else(|error| {
            tracing::warn!(group = %right, %error, "cannot open the checkpoint of a group that is to be merged");
            false
        })
    }

    fn merge(&self, handle: &mut Handle<S>, _right: GroupId, state: &[u8]) -> DiskResult<()> {
        handle.is_staged = true;
        self.with_unpacked(state, |other| {
            let (clock, shift_ms) = handle.clock.merged(clock_in(&other.records()?));
            handle.clock = clock;
            handle.with(|store| store.merge(other, shift_ms))?
        })
    }

    fn settings(&self) -> DiskSettings {
        self.settings.clone()
    }
}

fn group_of(key: &[u8]) -> Option<GroupId> {
    Some(GroupId(u64::from_be_bytes(*key.get(2..)?.first_chunk()?)))
}

fn clock_in(records: &Records) -> GroupClock {
    records.iter().find(|(key, _)| key == CLOCK_KEY).map(|(_, saved)| load_clock(saved).1).unwrap_or_default()
}

fn is_damage(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .any(|error| error.downcast_ref() == Some(&DiskFault::Damaged))
}
