//! Coverage over many runs: the faults that took effect and the code paths reached. A marked path that is never reached is
//! flagged, and fails a sweep that requires coverage.

use std::fmt::Write;

use super::outcome::Outcome;
use super::text::COMMIT;
use crate::clock::SECOND;
use crate::counts::Counts;
use crate::plan::fault::FaultKind;

/// Marked paths, which a range of seeds should reach. Other paths are listed only if reached. The names are JSON keys.
///
/// The length is part of the type, so the array never grows; [`Summary::paths`] lists all.
pub const PATHS: [&str; 59] = [
    "appends held back",
    "appends refused",
    "backups of the boot that was met",
    "buggify: appends of one entry",
    "buggify: cached entries given up",
    "buggify: early election timeouts",
    "buggify: log batches cut short",
    "buggify: one entry applied in a turn",
    "buggify: one part of a snapshot in a turn",
    "buggify: replication windows of one",
    "buggify: slices of snapshots of one byte",
    "busy",
    "cache evictions",
    "cold entries",
    "crashes inside a disk operation",
    "crashes inside a turn",
    "crashes while starting",
    "damage settled",
    "damaged frames refused",
    "entries applied",
    "frames",
    "frames damaged",
    "frames ignored",
    "handshakes refused",
    "healed with a node down",
    "healed with a node frozen",
    "leaders learned of",
    "lease reads",
    "levels risen while a cluster runs",
    "logs cut",
    "logs poisoned",
    "losses healed while running",
    "members in doubt about their vote",
    "members with entries lost",
    "mesh: answers",
    "mesh: answers to clients that left",
    "mesh: batches that met in a lane",
    "mesh: lanes full",
    "mesh: lanes lost with a node",
    "mesh: requests",
    "messages dropped",
    "programs repaired",
    "proposals",
    "reads",
    "refused nodes started again",
    "snapshot parts refused",
    "snapshots failed",
    "snapshots installed",
    "snapshots that a log goes on behind",
    "snapshots written",
    "sockets full",
    "starts",
    "starts from a snapshot",
    "starts refused by a disk",
    "state machines made anew",
    "stops",
    "transfers begun",
    "transfers broken off",
    "transfers resumed",
];

/// The other marked paths. Add new ones here, if several of any 300 seeds of all profiles and features reach them.
const MORE_PATHS: &[&str] = &[
    "backups proved by their keys",
    "backups taken",
    "backups taken after a recovery",
    "backups taken during faults",
    "calls: bounded reads",
    "calls: fenced writes",
    "calls: moved",
    "calls: session commands",
    "catalog: creations and removals",
    "catalog: matches hash slots",
    "catalog: matches key ranges",
    "catalog: placement arrived",
    "catalog: merges by policy",
    "catalog: merges on request",
    "catalog: moves between cores",
    "catalog: moves by policy",
    "catalog: moves on request",
    "catalog: operations failed",
    "catalog: splits by policy",
    "catalog: splits on request",
    "catalog: writes by key that took several calls",
    "comparisons complete",
    "comparisons incomplete",
    "core moves: done",
    "core moves: of a sole voter",
    "deaths at a fatal entry",
    "faults at a step of a merge",
    "feeds: changes",
    "final checks passed",
    "groups ahead in time",
    "groups merged",
    "groups recovered",
    "groups removed",
    "groups split",
    "helpers: entries",
    "helpers: key-value entries",
    "helpers: key-value reads",
    "helpers: reads",
    "key-value: merges in memory",
    "key-value: merges on disk",
    "key-value: splits in memory",
    "key-value: splits on disk",
    "leaders shed",
    "leases taken",
    "links: closed as spare",
    "links: dialled on demand",
    "links: gone quiet",
    "logs refused for deleted files",
    "long batches",
    "operations: moved",
    "proposals delayed",
    "proposals shed",
    "recoveries interrupted",
    "starts with a stepped clock",
    "store: crashes inside a job",
    "store: unsynced calls lost",
    "timed session commands for absent groups",
    "tombstones dropped",
    "upgrades from level 1",
    "upgrades from level 5",
    "upgrades from level 6",
    "upgrades from level 7",
    "writes refused for lack of memory",
];

/// Totals over runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Runs.
    pub runs: u64,
    /// Failed runs.
    pub broken: u64,
    /// Seconds of the simulated clock.
    pub simulated: f64,
    /// Turns of all cores.
    pub turns: u64,
    /// Scheduled faults, by name.
    pub planned: Counts,
    /// Faults that took effect, by name.
    pub struck: Counts,
    /// Coverage counts, by path name.
    pub reached: Counts,
}

impl Summary {
    /// Adds a run.
    pub fn add(&mut self, outcome: &Outcome) {
        self.runs += 1;
        self.broken += u64::from(outcome.broken.is_some());
        self.simulated += outcome.simulated as f64 / SECOND as f64;
        self.turns += outcome.turns;
        for fault in &outcome.faults {
            *self.planned.entry(fault.what.name()).or_default() += 1;
        }
        for (sums, counts) in [(&mut self.struck, &outcome.injected), (&mut self.reached, &outcome.reached)] {
            counts.iter().for_each(|(name, count)| *sums.entry(name).or_default() += count);
        }
    }

    /// For each fault kind: its name, the number scheduled and the number that took effect.
    pub fn faults(&self) -> Vec<(&'static str, u64, u64)> {
        let mut names: Vec<&'static str> = FaultKind::names().collect();
        names.extend(self.planned.keys().chain(self.struck.keys()));
        names.sort_unstable();
        names.dedup();
        let of = |counts: &Counts, name| counts.get(name).copied().unwrap_or(0);
        names.into_iter().map(|name| (name, of(&self.planned, name), of(&self.struck, name))).collect()
    }

    /// Paths, with how often each was reached.
    pub fn paths(&self) -> Vec<(&'static str, u64)> {
        let mut names: Vec<&'static str> = [&PATHS, MORE_PATHS].concat();
        names.extend(self.reached.keys());
        names.sort_unstable();
        names.dedup();
        names.into_iter().map(|name| (name, self.reached.get(name).copied().unwrap_or(0))).collect()
    }

    /// The marked cases that no run has reached.
    pub fn unreached(&self) -> Vec<&'static str> {
        self.paths().into_iter().filter(|(_, count)| *count == 0).map(|(name, _)| name).collect()
    }

    /// The totals as a table, with unexpected zeros flagged.
    pub fn table(&self) -> String {
        let mut text = String::from("faults that struck (of those scheduled):\n");
        let mut absent = Vec::new();
        for (name, planned, struck) in self.faults() {
            if planned == 0 && struck == 0 {
                absent.push(name);
                continue;
            }
            let mark = if struck == 0 { "   <- NEVER STRUCK" } else { "" };
            let _ = writeln!(text, "  {name:<36} {struck:>10} of {planned}{mark}");
        }
        if !absent.is_empty() {
            let _ = writeln!(text, "  not scheduled: {}", absent.join(", "));
        }
        text.push_str("paths reached:\n");
        for (name, count) in self.paths() {
            let mark = if count == 0 { "   <- NEVER REACHED" } else { "" };
            let _ = writeln!(text, "  {name:<36} {count:>10}{mark}");
        }
        text
    }

    /// The rates, in one line.
    pub fn rates(&self, seconds: f64) -> String {
        let seconds = seconds.max(1e-9);
        let Summary { runs, broken, simulated, .. } = self;
        format!(
            "{runs} seeds, {broken} broken; {simulated:.0} s simulated in {seconds:.1} s: {:.2} seeds/s, {:.0} simulated s/s",
            *runs as f64 / seconds,
            simulated / seconds
        )
    }

    /// The totals as a JSON object.
    pub fn json(&self, seconds: f64) -> serde_json::Value {
        let seconds = seconds.max(1e-9);
        let faults: serde_json::Map<_, _> = self
            .faults()
            .into_iter()
            .map(|(name, planned, struck)| {
                (name.to_owned(), serde_json::json!({ "planned": planned, "struck": struck }))
            })
            .collect();
        let paths: serde_json::Map<_, _> =
            self.paths().into_iter().map(|(name, count)| (name.to_owned(), count.into())).collect();
        serde_json::json!({
            "kind": "summary",
            "commit": COMMIT,
            "runs": self.runs,
            "broken": self.broken,
            "simulated_seconds": self.simulated,
            "seconds": seconds,
            "seeds_per_second": self.runs as f64 / seconds,
            "simulated_seconds_per_second": self.simulated / seconds,
            "turns": self.turns,
            "faults": faults,
            "paths": paths,
            "unreached": self.unreached(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_lists_names_missing_from_public_arrays() {
        let summary = Summary::default();
        assert!(summary.faults().contains(&("fatal entry", 0, 0)));
        assert!(summary.paths().contains(&("groups ahead in time", 0)));
    }
}
