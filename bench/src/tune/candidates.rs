//! The changes that `tune` tries.

use super::knobs::{Knob, Settings, UNPINNED};
use crate::cli::TuningGoal;

/// The most that a node accepts.
const CORES_MAX: i64 = 256;
const AMPLE_LOG_BYTES: i64 = 2 << 30;

/// New values for some knobs.
pub(super) type Change = Vec<(Knob, i64)>;

/// The CPUs that a node can have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    /// Zero if the nodes outnumber the CPUs.
    pub(super) cpus: i64,
    /// The numbers of cores that may be tried.
    pub(super) cores: (i64, i64),
}

/// The most promising come first.
pub(super) fn list(goal: TuningGoal, room: Room) -> Vec<Change> {
    use Knob::{Batch, Cores, EveryEntries, Linger, Pin, Spin, Writes};
    let (for_latency, defaults) = (goal == TuningGoal::Latency, Settings::default());
    let reset = |knobs: &[Knob]| knobs.iter().map(|&knob| (knob, defaults[knob])).collect::<Change>();
    // One bad setting can hide the gain from mending another, so all return to their defaults together first.
    let (batches, snapshots) = (reset(&Knob::BATCHES), reset(&Knob::SNAPSHOTS));
    let mut list = vec![[batches.clone(), snapshots.clone()].concat(), batches, snapshots];
    // On an IOPS-limited disk, fewer writes help only if each can be larger.
    list.push(if for_latency { vec![(Writes, 1)] } else { vec![(Writes, 1), (Batch, 1 << 20)] });
    let (least, most) = (room.cores.0, room.cores.1.min(CORES_MAX));
    let pin = if for_latency { vec![(Pin, 0), (Spin, 50)] } else { vec![(Pin, 0)] };
    let [first, second] = match for_latency {
        true => [
            [(Cores, 2), (Batch, 64 << 10), (Writes, 16), (Writes, 8)],
            [(Cores, most), (Linger, 64 << 10), (Writes, 2), (Cores, most / 2)],
        ],
        false => [
            [(Cores, most), (Batch, 1 << 20), (Batch, 4 << 20), (Writes, 16)],
            [(Cores, most / 2), (Linger, 64 << 10), (Writes, 2), (Cores, most / 4)],
        ],
    };
    list.extend(first.map(|setting| vec![setting]));
    list.push(pin);
    list.extend(second.map(|setting| vec![setting]));
    // From many small writes, neither half of this step helps alone.
    list.extend((!for_latency).then(|| vec![(Writes, defaults[Writes]), (Batch, 4 << 20)]));
    // Rare snapshots take the longest to judge.
    list.push(vec![(EveryEntries, 100_000)]);
    list.retain(|change| change.iter().all(|(knob, value)| *knob != Cores || (least..=most).contains(value)));
    list
}

/// The same for a node with its state on disk, whose store may get up to `memory_max`.
pub(super) fn list_on_disk(goal: TuningGoal, room: Room, start: Settings, memory_max: i64) -> Vec<Change> {
    use Knob::{Budget, EveryBytes, EveryEntries, GroupLog, StoreMemory};
    let (defaults, memory) = (Settings::default(), start[StoreMemory]);
    let at_least = |bytes: i64| vec![(StoreMemory, bytes.min(memory_max).max(memory))];
    // Low triggers make the store sync, and a low limit makes writes wait for that.
    let syncs = [EveryEntries, EveryBytes, GroupLog].map(|knob| (knob, defaults[knob])).to_vec();
    let batches = Knob::BATCHES.map(|knob| (knob, defaults[knob])).to_vec();
    let usual = at_least(defaults[StoreMemory]);
    let mut all = vec![[&batches[..], &syncs, &usual].concat(), syncs, usual];
    all.push(at_least(memory.max(defaults[StoreMemory]).saturating_mul(4)));
    // The log is cut after each sync, so only a small one is in the way.
    all.extend((1..AMPLE_LOG_BYTES).contains(&start[Budget]).then(|| vec![(Budget, 4 * start[Budget])]));
    // Where memory is short, the page cache may make better use of it.
    all.extend((memory > memory_max).then(|| vec![(StoreMemory, memory_max)]));
    let is_for_snapshots = |change: &Change| change.iter().any(|(knob, _)| Knob::SNAPSHOTS.contains(knob));
    all.extend(list(goal, room).into_iter().filter(|change| !is_for_snapshots(change)));
    all
}

impl Room {
    /// The settings after a change, unless a node could not run with them.
    pub(super) fn apply(self, settings: Settings, change: &Change) -> Option<Settings> {
        let mut changed = settings.with(change);
        // Keep the operator's choice of CPUs.
        if settings[Knob::Pin] != UNPINNED {
            changed = changed.with(&[(Knob::Pin, settings[Knob::Pin])]);
        }
        let fits = changed[Knob::Pin] == UNPINNED || changed[Knob::Cores] <= self.cpus;
        (fits && changed[Knob::Linger] <= changed[Knob::Batch]).then_some(changed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::RunArgs;

    #[test]
    fn node_on_disk_tries_its_store_and_log_within_its_memory() {
        let start = Settings::default().with(&[(Knob::StoreMemory, 4 << 20), (Knob::Budget, 64 << 20)]);
        let all =
            list_on_disk(TuningGoal::Throughput, Room { cpus: 0, cores: (1, 1) }, start, 1 << 30).concat();
        let most = |knob| all.iter().filter(|it| it.0 == knob).map(|it| it.1).max();
        assert_eq!(
            [Knob::StoreMemory, Knob::Budget, Knob::EveryEntries, Knob::AtOnce].map(most),
            [Some(1 << 30), Some(256 << 20), Some(10_000), None]
        );
    }

    #[test]
    fn candidates_use_all_cpus_and_no_more() {
        for goal in [TuningGoal::Latency, TuningGoal::Throughput] {
            for cpus in [0, 1, 6, 48, 384] {
                let room = Room { cpus, cores: (1, cpus) };
                let changes = list(goal, room);
                let all: Vec<Settings> =
                    changes.iter().filter_map(|change| room.apply(Settings::default(), change)).collect();
                assert_eq!(all.iter().map(|settings| settings[Knob::Cores]).max(), Some(cpus.clamp(1, 256)));
                assert_eq!(all.iter().any(|settings| settings[Knob::Pin] == 0), cpus >= 1);
                for settings in all {
                    RunArgs::from_options(&settings.options()).unwrap().engine_keys().unwrap();
                }
            }
        }
    }
}
