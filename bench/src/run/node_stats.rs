//! What the nodes in this process did during a run: CPU, logs, snapshots, and reasons to doubt the figures.

use serde_json::{Value, json};

use super::details::{Details, settings_fields};
use super::nodes::SnapshotCounts;
use super::soak::MinuteReport;
use crate::cli::RunArgs;
use crate::environment;
use crate::format::{bytes, count};
use crate::load::Workload;
use crate::machine::MachineKind;
use crate::report::{self, LogReport};
use crate::results::Run;
use crate::usage::CpuUse;

/// Warn if more than this fraction of requests is refused.
const REFUSED_SHARE_MAX: f64 = 0.01;

pub(super) struct NodeStats<'a> {
    pub(super) arguments: &'a RunArgs,
    pub(super) workload: Workload,
    pub(super) run: &'a Run,
    /// The time between the two counter samples, taken near the start and end of the measurement.
    pub(super) sampled_seconds: f64,
    /// Requests in each whole second.
    pub(super) per_second: Vec<u64>,
    pub(super) cpu: CpuUse,
    pub(super) log: LogReport,
    pub(super) snapshots: SnapshotCounts,
    /// Empty without `--soak`.
    pub(super) minutes: Vec<MinuteReport>,
    pub(super) election_seconds: f64,
}

impl NodeStats<'_> {
    pub(super) fn details(&self) -> Details {
        let notes = vec![
            "committed: durable in the logs of a majority, applied by the leader, and seen by the client; a request that \
             is refused and sent again counts from its first attempt; values do not compress",
            "all nodes are in this process, talk TCP over loopback and have their logs on one disk; cpu is the user and \
             system time of this process, without kernel threads",
            match self.arguments.machine() {
                MachineKind::Digest => "the digest machine folds every entry into a checksum of its group",
                MachineKind::Kv => "the key-value machine sets a key with every write",
            },
        ];
        Details { fields: self.fields(), facts: self.facts(), notes, warnings: self.warnings() }
    }

    pub(super) fn cpu_seconds_per_million(&self) -> f64 {
        let millions = self.run.per_s * self.sampled_seconds / 1e6;
        if millions > 0.0 { self.cpu.seconds() / millions } else { 0.0 }
    }

    fn fields(&self) -> Value {
        json!({
            "settings": settings_fields(self.arguments, &self.workload),
            "committed_each_second": self.per_second,
            "cpu_seconds_per_million": self.cpu_seconds_per_million(),
            "cpu": self.cpu,
            "log": self.log,
            "snapshots": self.snapshots,
            "minutes": self.minutes,
            "election_seconds": self.election_seconds,
            "memory_peak_bytes": environment::memory_peak_bytes(),
        })
    }

    fn slowest_and_fastest_second(&self) -> Option<(f64, f64)> {
        Some((*self.per_second.iter().min()? as f64, *self.per_second.iter().max()? as f64))
    }

    fn facts(&self) -> Vec<(&'static str, String)> {
        let cluster = &self.arguments.cluster;
        let mut rate = format!("{}/s", count(self.run.per_s));
        if let Some((low, high)) = self.slowest_and_fastest_second() {
            rate += &format!("  (slowest second {}, fastest {})", count(low), count(high));
        }
        let mut rows = vec![(if self.workload.reads > 0.0 { "completed" } else { "committed" }, rate)];
        rows.extend(report::cpu_rows(&self.cpu, self.cpu_seconds_per_million()));
        rows.push(("executors", if cluster.is_pinned() { "pinned" } else { "not pinned" }.to_owned()));
        rows.push(("memory", format!("{} peak", bytes(environment::memory_peak_bytes() as f64))));
        rows.extend(report::log_rows(&self.log, cluster.cores().into()));
        let when = match cluster.snapshot_every {
            _ if self.arguments.is_on_disk() => "only for a peer that needs one".to_owned(),
            _ if self.arguments.snapshots_are_manual() => "only on request".to_owned(),
            0 => "by the size of a group's log".to_owned(),
            every => format!("every {} entries of a group", count(every as f64)),
        };
        let SnapshotCounts { written, failed, bytes: size, .. } = self.snapshots;
        let (written, size) = (count(written as f64), bytes(size as f64));
        rows.push(("snapshots", format!("{when}: {written} written, {failed} failed, {size} on disk")));
        if !self.minutes.is_empty() {
            rows.push((report::WIDE, MinuteReport::header()));
            rows.extend(self.minutes.iter().map(|minute| (report::WIDE, minute.line())));
        }
        rows
    }

    fn warnings(&self) -> Vec<String> {
        let (run, workload) = (self.run, &self.workload);
        let mut warnings = report::machine_warnings(&self.cpu);
        if self.log.outgrown {
            let share = (run.totals.seconds + workload.warmup) / (workload.seconds + workload.warmup);
            let needed = self.log.prepared_segments as f64 / share.max(0.01) * 1.1;
            warnings.push(format!(
                "the run outgrew its logs and ended after {:.1} s; repeat it with --segments {needed:.0}, \
                 or without that option",
                run.totals.seconds
            ));
        }
        if run.completed == 0 {
            warnings.push("nothing was committed during the measurement".to_owned());
        }
        let refused = run.totals.refused;
        let refused = (refused.busy + refused.not_leader + refused.unknown + refused.out_of_space) as f64;
        if refused > REFUSED_SHARE_MAX * run.totals.acknowledged.max(run.completed) as f64 {
            warnings.push(format!(
                "{} attempts were refused or have an unknown outcome: the nodes were over their limits or leaders changed",
                count(refused)
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn details(outgrown: bool, per_second: Vec<u64>) -> Details {
        let arguments = RunArgs::from_options(&[]).unwrap();
        let mut run = Run { completed: 1_000_000, ..Run::default() };
        run.totals.seconds = 2.0;
        let outcome = NodeStats {
            arguments: &arguments,
            workload: arguments.workload(),
            run: &run.judged(),
            sampled_seconds: 2.5,
            per_second,
            cpu: CpuUse { user_seconds: 2.0, system_seconds: 0.5, machine: None },
            log: LogReport { outgrown, prepared_segments: 48, ..LogReport::default() },
            snapshots: SnapshotCounts::default(),
            minutes: Vec::new(),
            election_seconds: 0.5,
        };
        outcome.details()
    }

    #[test]
    fn rates_use_their_own_measurement_interval() {
        let details = details(false, vec![500_000, 500_000]);
        // 2.5 CPU seconds in 2.5 s at half a million a second.
        assert_eq!(details.fields["cpu_seconds_per_million"], 2.0);
        assert!(details.facts[0].1.starts_with("500,000/s") && details.warnings.is_empty(), "{details:?}");
    }

    #[test]
    fn outgrown_log_warning_suggests_rerun_options() {
        let all = details(true, vec![300_000, 700_000]).warnings.join("\n");
        // 5 of 13 seconds took 48 segments.
        assert!(all.contains("--segments 137"), "{all}");
    }
}
