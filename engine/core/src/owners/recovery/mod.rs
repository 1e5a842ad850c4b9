//! Rebuilding the groups from their snapshots and the log when a core opens.
//!
//! `by_group` sorts the log's records, and `replay` routes each to its `group`. `applier` applies the entries that are known to be
//! committed.

mod applier;
mod by_group;
mod gap;
pub(crate) mod group;
pub(crate) mod leftovers;
mod remnants;
mod replay;

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogIndex, Moment};
use logdrive_wal::{ErasedDisk, Wal};

use self::applier::Applier;
use self::by_group::{ByGroup, window_bytes};
use self::group::RecoveredGroup;
use self::leftovers::{Departure, Reservation};
use self::replay::Replay;
use crate::api::{CoreSettings, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::base::errors::OpenError;
use crate::base::generation::{Generation, stream_of};
use crate::base::options::{CoreOptions, Disks};
use crate::base::slot::SlotState;
use crate::owners::apply::disk::worker::record::Record;
use crate::owners::groups::Groups;
use crate::owners::groups::table::SlotTable;
use crate::owners::log::Log;
use crate::owners::log::promise::{self, RecordedPromise};
use crate::owners::log::record::first_creation_id;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::machine::split::{Seed, SeedState};
use crate::owners::snapshots::load::load_snapshots;
use crate::owners::snapshots::open_store;
use crate::snapshot::{SnapshotHeader, SnapshotStore};

/// Everything that was found on a core's disks.
pub(crate) struct Recovered {
    pub(crate) groups: Groups,
    pub(crate) log: Log,
    pub(crate) store: SnapshotStore<ErasedDisk>,
    /// By slot: what each Raft group starts from.
    pub(crate) replayed: Vec<RecoveredGroup>,
    pub(crate) machine: ErasedMachine,
    pub(crate) sessions: Sessions,
    pub(crate) promised: RecordedPromise,
    /// The number of entries that were applied.
    pub(crate) applied: u64,
    /// The state machine panicked, and `machine` is an empty replacement.
    pub(crate) has_panicked: bool,
    /// The seeds of the replayed splits, with the slot of the parent.
    pub(crate) seeds: Vec<(u32, Seed)>,
    /// By slot: the index and size of the state that was loaded from a snapshot.
    pub(crate) loaded: Vec<Option<(LogIndex, u64)>>,
    /// By slot: the largest state that entries were applied to.
    pub(crate) peaks: Vec<u64>,
    /// Splits that were called off, and whose children may still have replicas.
    pub(crate) cancelled: Vec<Reservation>,
    pub(crate) departures: Vec<Departure>,
    /// The log may have lost every record of some group.
    pub(crate) has_unknown_losses: bool,
}

/// Loads the snapshots into `machine` and replays the log on top of them. Lowers the per-group limits in `settings` to fit the log.
/// With the `records` of a machine on disk, groups start from those or from newer snapshots, and nothing is applied.
pub(crate) fn recover(
    now: Moment,
    options: &CoreOptions,
    settings: &mut CoreSettings,
    disks: Disks<ErasedDisk>,
    (mut machine, records, hands_data_over): (ErasedMachine, Option<&BTreeMap<GroupId, Record>>, bool),
    guard: &mut PanicGuard,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Recovered, OpenError> {
    let table = SlotTable::new(options.groups.iter().map(|group| group.id).collect());
    machine.open(table.ids());
    let mut store = open_store(disks.snapshots, settings, options.seed)?;
    let groups = options
        .groups
        .iter()
        .map(|group| RecoveredGroup::new(first_creation_id(options.cluster, group.id), &group.founders));
    let mut replay = Replay {
        table,
        groups: groups.collect(),
        applier: Applier::new(machine, Sessions::new(options.groups.len()), now, guard.catches_panics()),
        promised: RecordedPromise::default(),
        ended_ids: Default::default(),
        foreign_records: 0,
        unknown: None,
        unsupported: None,
        has_unknown_losses: false,
        progress,
    };
    replay.applier.is_deferred = records.is_some();
    replay.applier.suspects = std::mem::take(&mut guard.suspects);
    start_from_snapshots(&mut replay, &mut store, settings, records.unwrap_or(&BTreeMap::new()))?;
    let measure = |(slot, group): (u32, &RecoveredGroup)| {
        (group.applied > 0 && records.is_none())
            .then(|| (LogIndex(group.applied), replay.applier.machine.state_bytes(slot)))
    };
    let loaded = (0..).zip(&replay.groups).map(measure).collect();
    let window_bytes = if replay.applier.is_deferred { 0 } else { window_bytes(options.groups.len()) };
    let mut by_group = ByGroup::new(&mut replay, window_bytes);
    let mut wal = Wal::open(disks.log, settings.wal.clone(), now.0, &mut by_group)?;
    by_group.flush();
    drop(by_group);
    settings.bound_groups(wal.entry_bytes_max());
    wal.keep_format_of_first_release(true);
    if let Some(unknown) = replay.unknown {
        return Err(unknown.into());
    }
    if let Some(GroupId(group)) = replay.unsupported {
        return Err(OpenError::DynamicGroup { group });
    }
    replay.finish();
    records.inspect(|records| replay.revive_remnants(&mut wal, records, hands_data_over));
    replay.applier.flush(replay.table.ids());
    if replay.foreign_records > 0 {
        tracing::warn!(
            records = replay.foreign_records,
            "the log has records of groups that this core does not host"
        );
    }
    let Replay { table, groups: replayed, mut applier, promised, ended_ids, has_unknown_losses, .. } = replay;
    for (group, tombstone) in table.tombstones() {
        let is_forgotten = tombstone.state.is_empty() && ended_ids.contains(*group);
        store.forget(*group, if is_forgotten { u32::MAX } else { tombstone.generation.number() - 1 });
    }
    guard.suspects = std::mem::take(&mut applier.suspects);
    let has_panicked = guard.replace_broken(&mut applier.machine, applier.panicked.take(), &table);
    let seeds = take_seeds(&mut applier, &table, &replayed);
    let states = (0..).zip(table.ids()).zip(&replayed).map(|((slot, id), group)| {
        // A free slot writes nothing, so any stream without entries will do.
        let stream = if table.is_free(slot) { promise::STREAM } else { stream_of(*id, group.generation) };
        SlotState::new(wal.stream(stream), group.creation_id, LogIndex(group.applied))
    });
    let states = states.collect();
    let groups = Groups::new(now, table, states);
    let mut log = Log::new(wal, &groups, replayed.iter().map(|group| group.generation).collect(), settings);
    log.take_ended_ids(ended_ids);
    let Applier { machine, sessions, applied, peaks, mut leftovers, .. } = applier;
    if hands_data_over {
        log.keep_ended_logs(&mut leftovers.superseded);
    }
    log.discard_superseded(&groups, leftovers.superseded);
    for &Departure { group, generation, ref state } in &leftovers.departures {
        let stream = log.wal.stream(stream_of(group, generation));
        if log.wal.is_state_in_doubt(stream) || log.wal.is_tainted(stream).is_some() {
            // Without room, the next start tries again.
            let _ = log.write_mark(group, generation, state);
        }
        log.discard_departed(&groups, group, generation);
        store.forget(group, generation.number());
    }
    Ok(Recovered {
        groups,
        log,
        store,
        replayed,
        machine,
        sessions,
        promised,
        applied,
        has_panicked,
        seeds,
        loaded,
        peaks,
        cancelled: leftovers.cancelled,
        departures: leftovers.departures,
        has_unknown_losses,
    })
}

/// A child that has had a log here, or has left, needs no seed once its split has ended, unless it lacks only that.
fn take_seeds(applier: &mut Applier, table: &SlotTable, replayed: &[RecoveredGroup]) -> Vec<(u32, Seed)> {
    for (_, seed) in &mut applier.unsaved_seeds {
        let has_begun = match table.slot_of(seed.child) {
            Some(slot) => {
                let child = &replayed[slot as usize];
                child.log_last() > LogIndex(0) && !child.lacks_only_state_at(seed.index)
            }
            None => table.has_record(seed.child),
        };
        if has_begun {
            seed.state = SeedState::Unneeded;
        }
    }
    applier.unsaved_seeds.drain(..).chain(std::mem::take(&mut applier.seeds)).collect()
}

/// Gives a slot to each dynamic group that has a snapshot, and loads the snapshots of all groups.
fn start_from_snapshots(
    replay: &mut Replay<'_>,
    store: &mut SnapshotStore<ErasedDisk>,
    settings: &CoreSettings,
    records: &BTreeMap<GroupId, Record>,
) -> Result<(), OpenError> {
    for (&group, record) in records {
        if let Some(base) = &record.base
            && let Some(slot) = replay
                .table
                .slot_of(group)
                .or_else(|| replay.discover(group, Generation { life: record.life, log: 0 }))
        {
            replay.groups[slot as usize].on_snapshot(record.life, base.clone());
        }
    }
    for header in store.snapshots().filter(|header| header.life >= Generation::FIRST_DYNAMIC.number()) {
        if replay.table.slot_of(header.group).is_none() {
            replay.discover(header.group, Generation::FIRST_DYNAMIC);
        }
    }
    let Applier { machine, sessions, .. } = &mut replay.applier;
    let is_newer = |slot: u32, header: &SnapshotHeader| {
        let group = &replay.groups[slot as usize];
        group.applied == 0 || (header.life, header.index.0) > (group.generation.number(), group.applied)
    };
    let loaded = load_snapshots(
        store,
        machine,
        sessions,
        (replay.table.sorted(), settings),
        &is_newer,
        replay.progress,
    )?;
    for (slot, (group, loaded)) in (0..).zip(replay.groups.iter_mut().zip(loaded)) {
        if let Some((life, snapshot)) = loaded {
            let id = replay.table.ids()[slot as usize];
            replay.applier.saved.insert(id);
            replay.applier.leftovers.on_configuration(
                slot,
                id,
                snapshot.membership_index,
                &snapshot.membership,
            );
            group.on_snapshot(life, snapshot);
        }
    }
    Ok(())
}
