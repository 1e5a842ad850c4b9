//! Rebuilding the groups from their snapshots and the log when a core opens.
//!
//! `replay` receives the log's records and routes each to its `group`. `applier` applies the entries that are known to be committed.

mod applier;
mod gap;
pub(super) mod group;
mod replay;

use logdrive_shard::{GroupId, LogIndex, Moment};
use logdrive_wal::{Disk, Wal};

use self::applier::Applier;
use self::group::RecoveredGroup;
use self::replay::Replay;
use super::base::errors::OpenError;
use super::base::options::{CoreOptions, Disks};
use super::base::slot::SlotState;
use super::groups::Groups;
use super::log::Log;
use super::log::generation::stream_of;
use super::log::promise::RecordedPromise;
use super::log::record::first_creation_id;
use super::machine::panic_guard::PanicGuard;
use super::machine::sessions::Sessions;
use super::snapshots::load::load_snapshots;
use super::snapshots::open_store;
use crate::api::{CoreSettings, StateMachine};
use crate::snapshot::SnapshotStore;

/// Everything that was found on a core's disks.
pub(super) struct Recovered<D: Disk, M> {
    pub(super) groups: Groups,
    pub(super) log: Log<D>,
    pub(super) store: SnapshotStore<D>,
    /// By slot: what each Raft group starts from.
    pub(super) replayed: Vec<RecoveredGroup>,
    pub(super) machine: M,
    pub(super) sessions: Sessions,
    pub(super) promised: RecordedPromise,
    /// The number of entries that were applied.
    pub(super) applied: u64,
    /// The state machine panicked, and `machine` is an empty replacement.
    pub(super) has_panicked: bool,
}

/// Loads the snapshots into `machine` and replays the log on top of them. Lowers the per-group limits in `settings` to fit the log.
pub(super) fn recover<D: Disk, M: StateMachine>(
    now: Moment,
    options: &CoreOptions,
    settings: &mut CoreSettings,
    disks: Disks<D>,
    mut machine: M,
    guard: &mut PanicGuard<M>,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Recovered<D, M>, OpenError> {
    let ids: Vec<GroupId> = options.groups.iter().map(|group| group.id).collect();
    let mut sorted: Vec<(GroupId, u32)> =
        ids.iter().enumerate().map(|(slot, &id)| (id, slot as u32)).collect();
    sorted.sort_unstable();
    assert!(sorted.windows(2).all(|pair| pair[0].0 != pair[1].0), "a group is named twice");
    machine.open(&ids);
    let mut sessions = Sessions::new(ids.len());
    let mut store = open_store(disks.snapshots, settings, options.seed)?;
    let mut groups: Vec<RecoveredGroup> = options
        .groups
        .iter()
        .map(|group| RecoveredGroup::new(first_creation_id(options.cluster, group.id), &group.founders))
        .collect();
    let mut loaded = load_snapshots(&mut store, &mut machine, &mut sessions, (&sorted, settings), progress);
    for (group, loaded) in groups.iter_mut().zip(&mut loaded) {
        if let Some((life, snapshot)) = loaded.take() {
            group.on_snapshot(life, snapshot);
        }
    }
    let mut replay = Replay {
        ids: &ids,
        sorted: &sorted,
        groups,
        applier: Applier::new(machine, sessions, now, guard.catches_panics()),
        promised: RecordedPromise::default(),
        foreign_records: 0,
        unknown: None,
        progress,
    };
    let mut wal = Wal::open(disks.log, settings.wal.clone(), now.0, &mut replay)?;
    settings.bound_groups(wal.entry_bytes_max());
    wal.keep_format_of_first_release(true);
    if let Some(unknown) = replay.unknown {
        return Err(unknown.into());
    }
    replay.finish();
    replay.applier.flush(&ids);
    if replay.foreign_records > 0 {
        tracing::warn!(
            records = replay.foreign_records,
            "the log has records of groups that this core does not host"
        );
    }
    let Replay { groups: replayed, mut applier, promised, .. } = replay;
    let has_panicked = guard.replace_broken(&mut applier.machine, applier.panicked.take(), &ids);

    let states = ids
        .iter()
        .zip(&replayed)
        .map(|(id, group)| (wal.stream(stream_of(*id, group.generation)), group))
        .map(|(stream, group)| SlotState::new(stream, group.creation_id, LogIndex(group.applied)));
    let states = states.collect();
    let groups = Groups::new(now, ids, sorted, states);
    let log = Log::new(wal, &groups, replayed.iter().map(|group| group.generation).collect(), settings);
    let Applier { machine, sessions, applied, .. } = applier;
    Ok(Recovered { groups, log, store, replayed, machine, sessions, promised, applied, has_panicked })
}
