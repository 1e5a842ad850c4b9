//! Loads the newest good snapshot of each group: when a core opens, and into a state machine that replaces one that panicked.
//!
//! Only a few files are read at a time, which bounds the memory needed on top of the states. Each state is built once. A damaged file is set
//! aside and the next older one is used; replay then shows whether the log still reaches back to it. Surplus files are removed only
//! afterwards. A lack of descriptors or memory is no damage: it fails a start, and otherwise leaves the group to its log or a later attempt.

use std::collections::VecDeque;

use logdrive_shard::{GroupId, Membership, Moment, SnapshotMeta};
use logdrive_wal::{Disk, DiskError, ErasedDisk};

use super::Snapshots;
use crate::api::{CoreSettings, StateMachine};
use crate::base::erased_machine::{ErasedMachine, Opaque};
use crate::owners::groups::table::find_slot;
use crate::owners::machine::sessions::{SavedSessions, Sessions};
use crate::snapshot::{
    BeginError, ReadFailure, ReadId, ReadPart, SnapshotHeader, SnapshotOpenError, SnapshotStore, StoreEvent,
};

/// The life that a loaded snapshot belongs to, and its metadata.
pub(crate) type Loaded = Option<(u16, SnapshotMeta)>;

/// Slot, group and life.
type OfGroup = (u32, GroupId, u32);

/// A file that is being loaded.
struct Load {
    slot: u32,
    read: ReadId,
    header: SnapshotHeader,
    meta: SnapshotMeta,
    loading: Opaque,
    sessions: SavedSessions,
}

/// Which snapshots may be loaded.
pub(crate) type Fits<'a> = &'a dyn Fn(u32, &SnapshotHeader) -> bool;

struct Loader<'a> {
    fits: Fits<'a>,
    store: &'a mut SnapshotStore<ErasedDisk>,
    machine: &'a mut ErasedMachine,
    sessions: &'a mut Sessions,
    loads: Vec<Load>,
    /// The groups to load, each with its latest life that has files.
    queue: VecDeque<OfGroup>,
    loaded: Vec<Loaded>,
    bytes: u64,
}

/// Loads the newest good snapshot of each group, by slot. Blocks on the disk.
pub(crate) fn load_snapshots(
    store: &mut SnapshotStore<ErasedDisk>,
    machine: &mut ErasedMachine,
    sessions: &mut Sessions,
    groups: (&[(GroupId, u32)], &CoreSettings),
    fits: Fits<'_>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Vec<Loaded>, SnapshotOpenError> {
    // The store has no other work while a core opens.
    let (loaded, lack) = load_fitting(store, machine, sessions, groups, fits, &mut Vec::new(), progress);
    if let Some(source) = lack {
        return Err(SnapshotOpenError::Disk { root: Disk::root(store.disk()), source });
    }
    store.retain_all();
    Ok(loaded)
}

impl Snapshots {
    /// Loads the newest good snapshots that `fits` accepts into a replacement state machine. Blocks on the disk. The store's other
    /// events are handled afterwards. Also returns whether descriptors or memory were lacking.
    pub(crate) fn load_own(
        &mut self,
        machine: &mut ErasedMachine,
        sessions: &mut Sessions,
        groups: (&[(GroupId, u32)], &CoreSettings),
        fits: Fits<'_>,
    ) -> (Vec<Loaded>, bool) {
        self.more = true;
        self.store.keep_all();
        let (loaded, lack) =
            load_fitting(&mut self.store, machine, sessions, groups, fits, &mut self.events, &mut |_, _| {});
        if let Some(error) = &lack {
            tracing::error!(%error, "cannot load some snapshots now; check the limits on open files and memory");
        }
        self.store.retain_all();
        (loaded, lack.is_some())
    }
}

/// Also returns the lack of descriptors or memory that has left a group out.
fn load_fitting(
    store: &mut SnapshotStore<ErasedDisk>,
    machine: &mut ErasedMachine,
    sessions: &mut Sessions,
    (sorted, settings): (&[(GroupId, u32)], &CoreSettings),
    fits: Fits<'_>,
    others: &mut Vec<StoreEvent>,
    progress: &mut dyn FnMut(u64, u64),
) -> (Vec<Loaded>, Option<DiskError>) {
    let of_group =
        |header: &SnapshotHeader| Some((find_slot(sorted, header.group)?, header.group, header.life));
    // The store lists them sorted by group and life.
    let mut queue: Vec<OfGroup> = store.snapshots().filter_map(of_group).collect();
    queue.reverse();
    queue.dedup_by_key(|of| of.0);
    let mut loader = Loader {
        fits,
        store,
        machine,
        sessions,
        loads: Vec::new(),
        queue: queue.into(),
        loaded: vec![None; sorted.iter().map(|(_, slot)| *slot as usize + 1).max().unwrap_or(0)],
        bytes: 0,
    };
    let newest = loader.queue.iter().filter_map(|of| loader.choose(*of));
    let total: u64 = newest.map(|header| header.file_bytes()).sum();
    let (mut events, mut lack) = (Vec::new(), None);
    loop {
        loader.begin(settings.snapshots.loads_at_once.max(1) as usize);
        if loader.loads.is_empty() && loader.queue.is_empty() {
            return (loader.loaded, lack);
        }
        loader.store.wait(Moment(0), &mut events);
        for event in events.drain(..) {
            match event {
                StoreEvent::Readable { read } => loader.read(read),
                StoreEvent::ReadFailed { read, failure: ReadFailure::Disk(error), .. }
                    if error.is_postponed() =>
                {
                    loader.loads.retain(|load| load.read != read);
                    lack = Some(error);
                }
                StoreEvent::ReadFailed { read, failure, .. } => loader.give_up(read, &failure),
                other => others.push(other),
            }
        }
        progress(loader.bytes.min(total), total);
    }
}

impl Loader<'_> {
    /// The newest file of a group's life that may be good.
    fn choose(&self, (slot, group, life): OfGroup) -> Option<&SnapshotHeader> {
        let is_good = |header: &&SnapshotHeader| (self.fits)(slot, header);
        let newest = self.store.newest(group, life).ok()??;
        if is_good(&newest) {
            return Some(newest);
        }
        let others = self.store.snapshots().filter(|header| (header.group, header.life) == (group, life));
        others.filter(is_good).max_by_key(|header| (header.index, header.id))
    }

    fn begin(&mut self, at_once: usize) {
        while self.loads.len() < at_once {
            let Some(of) = self.queue.pop_front() else { return };
            let Some(header) = self.choose(of).cloned() else { continue };
            let slot = of.0;
            let meta = Membership::decode(&header.membership).map(|membership| SnapshotMeta {
                index: header.index,
                term: header.term,
                membership,
                membership_index: header.membership_index,
            });
            let meta = match meta {
                Ok(meta) => meta,
                Err(error) => {
                    self.refuse(slot, &header, &error);
                    continue;
                }
            };
            match self.store.begin_read(header.id) {
                Ok(read) => {
                    let loading = self.machine.begin_load(slot);
                    self.loads.push(Load {
                        slot,
                        read,
                        header,
                        meta,
                        loading,
                        sessions: SavedSessions::default(),
                    });
                }
                // Other reads will end soon.
                Err(BeginError::TooMany { .. }) => return self.queue.push_front(of),
                Err(error) => self.refuse(slot, &header, &error),
            }
        }
    }

    /// Loads the parts of a file that are available.
    fn read(&mut self, read: ReadId) {
        let Some(at) = self.loads.iter().position(|load| load.read == read) else { return };
        loop {
            let load = &mut self.loads[at];
            let part = match self.store.read_part(read) {
                Ok(Some(part)) => part,
                // An event will report more data or a failure.
                Ok(None) | Err(_) => return,
            };
            let taken = match part {
                ReadPart::Sessions(bytes) => {
                    SavedSessions::decode(&bytes).map(|sessions| load.sessions = sessions)
                }
                ReadPart::State(bytes) => {
                    self.bytes += bytes.len() as u64;
                    self.machine.load_part(&mut load.loading, &bytes).map_err(|error| error.to_string())
                }
                ReadPart::End => return self.finish(at),
            };
            if let Err(error) = taken {
                self.store.end_read(read);
                return self.give_up(read, &error);
            }
        }
    }

    fn finish(&mut self, at: usize) {
        let Load { slot, header, meta, loading, sessions, .. } = self.loads.swap_remove(at);
        if let Err(error) = self.machine.finish_load(slot, loading) {
            return self.refuse(slot, &header, &error);
        }
        self.sessions.install(slot, meta.index, sessions);
        // Lives are counted in 16 bits. No version of this software writes a larger one.
        let life = u16::try_from(header.life).unwrap_or(u16::MAX);
        self.loaded[slot as usize] = Some((life, meta));
    }

    fn give_up(&mut self, read: ReadId, why: &dyn std::fmt::Display) {
        let Some(at) = self.loads.iter().position(|load| load.read == read) else { return };
        let load = self.loads.swap_remove(at);
        self.refuse(load.slot, &load.header, why);
    }

    /// Rejects a file, and tries the next older one.
    fn refuse(&mut self, slot: u32, header: &SnapshotHeader, why: &dyn std::fmt::Display) {
        tracing::error!(
            group = %header.group,
            index = %header.index,
            %why,
            "cannot load a snapshot; falling back to an older one and the log, or to the group's leader"
        );
        // The log must not be compacted for it.
        self.store.mark_unloadable(header, why.to_string());
        self.queue.push_front((slot, header.group, header.life));
    }
}
