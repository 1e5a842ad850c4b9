//! The settings that `tune` tries.

use logdrive_config::Setting;

use crate::cli::TuningGoal;

/// A key of `node.toml` and the option of `run` that has the same effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Knob {
    pub(super) table: Option<&'static str>,
    pub(super) key: &'static str,
    pub(super) option: &'static str,
}

pub(super) const WRITES: Knob =
    Knob { table: Some("log"), key: "writes_in_flight", option: "--writes-in-flight" };
const BATCH: Knob = Knob { table: Some("log"), key: "batch_bytes", option: "--batch-bytes" };
const LINGER: Knob = Knob { table: Some("log"), key: "batch_bytes_min", option: "--batch-bytes-min" };
const SNAPSHOTS: Knob = Knob { table: Some("snapshots"), key: "every_entries", option: "--snapshot-every" };
pub(super) const CORES: Knob = Knob { table: None, key: "cores", option: "--cores-per-node" };
pub(super) const PIN: Knob = Knob { table: None, key: "pin_from", option: "--pin" };
const SPIN: Knob = Knob { table: None, key: "spin_us", option: "--spin-us" };
pub(super) const KNOBS: [Knob; 7] = [WRITES, BATCH, LINGER, SNAPSHOTS, CORES, PIN, SPIN];

/// Changes to the defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CandidateSettings(pub(super) Vec<(Knob, i64)>);

impl CandidateSettings {
    /// At most seven candidates, the most promising first. `spare_cpus` is the number of CPUs available to each node.
    pub(super) fn list(
        goal: TuningGoal,
        spare_cpus: usize,
        may_change_cores: bool,
    ) -> Vec<CandidateSettings> {
        let for_latency = goal == TuningGoal::Latency;
        // On an IOPS-limited disk, fewer writes help only if each can be larger.
        let fewer_writes = if for_latency { vec![(WRITES, 1)] } else { vec![(WRITES, 1), (BATCH, 1 << 20)] };
        let mut list = vec![fewer_writes, vec![(BATCH, if for_latency { 64 << 10 } else { 1 << 20 })]];
        if spare_cpus >= 2 && may_change_cores {
            list.push(vec![(CORES, if for_latency { 2 } else { spare_cpus.min(4) as i64 })]);
        }
        if spare_cpus >= 1 {
            list.push(if for_latency { vec![(PIN, 0), (SPIN, 50)] } else { vec![(PIN, 0)] });
        }
        list.extend(
            [(WRITES, 16), (LINGER, 64 << 10), (SNAPSHOTS, 100_000), (WRITES, 2)]
                .map(|setting| vec![setting]),
        );
        list.push(if for_latency { vec![(WRITES, 8)] } else { vec![(WRITES, 1), (BATCH, 4 << 20)] });
        list.into_iter().take(7).map(CandidateSettings).collect()
    }

    /// All settings of these candidates; where they disagree, the earlier one wins.
    pub(super) fn combine<'a>(candidates: impl Iterator<Item = &'a CandidateSettings>) -> CandidateSettings {
        let settings: Vec<(Knob, i64)> = candidates.flat_map(|candidate| candidate.0.clone()).collect();
        CandidateSettings(
            KNOBS.iter().filter_map(|knob| settings.iter().find(|(set, _)| set == knob).copied()).collect(),
        )
    }

    pub(super) fn name(&self) -> String {
        if self.0.is_empty() {
            return "defaults".to_owned();
        }
        self.0.iter().map(|(knob, value)| format!("{}={value}", knob.key)).collect::<Vec<_>>().join(" ")
    }

    pub(super) fn to_settings(&self) -> Vec<Setting> {
        let setting = |(knob, value): &(Knob, i64)| Setting {
            table: knob.table.map(str::to_owned),
            key: knob.key.to_owned(),
            value: value.to_string(),
        };
        self.0.iter().map(setting).collect()
    }

    /// Unlike `run`, a node is not pinned by default.
    pub(super) fn options(&self) -> Vec<String> {
        let option = |&(knob, value): &(Knob, i64)| {
            if knob == PIN { "--pin=on".to_owned() } else { format!("{}={value}", knob.option) }
        };
        std::iter::once("--pin=off".to_owned()).chain(self.0.iter().map(option)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::RunArgs;

    #[test]
    fn candidates_fit_the_machine_and_are_valid_options() {
        for goal in [TuningGoal::Latency, TuningGoal::Throughput] {
            for cpus in [0, 1, 8] {
                let mut list = CandidateSettings::list(goal, cpus, true);
                let all = CandidateSettings::combine(list.iter());
                let has = |knob| all.0.iter().any(|(set, _)| *set == knob);
                assert!([WRITES, BATCH, LINGER, SNAPSHOTS].into_iter().all(has));
                assert_eq!((list.len(), has(PIN), has(CORES)), (7, cpus >= 1, cpus >= 2));
                list.push(all);
                list.iter().for_each(|candidate| drop(RunArgs::from_options(&candidate.options()).unwrap()));
            }
        }
    }

    #[test]
    fn baseline_matches_node_defaults() {
        let cluster = RunArgs::from_options(&CandidateSettings::default().options()).unwrap().cluster;
        let (node, log) = (logdrive::api::CoreSettings::default(), &cluster.log);
        assert_eq!(
            (log.writes_in_flight, log.batch_bytes, log.batch_bytes_min, cluster.snapshot_every),
            (
                node.wal.writes_in_flight,
                node.wal.batch_bytes_max,
                node.wal.batch_bytes_min,
                node.snapshots.every_entries
            )
        );
        assert!(!cluster.is_pinned());
    }
}
