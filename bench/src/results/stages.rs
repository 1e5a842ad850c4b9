//! Where the time of requests went, from the nodes' histograms, and what to do about the largest part.

use std::collections::BTreeMap;

use logdrive::core::stages::{RequestKind, Stage};
use logdrive_wal::Histogram;
use serde::{Deserialize, Serialize};

use crate::format::{count, micros};

/// Fewer samples give no verdict.
const SAMPLES_MIN: f64 = 10.0;
/// With this many reads of files for each request, the cache is too small.
const FILE_READS_MIN: f64 = 0.25;
/// An allowance for a store's checks of its small files, which go on without a scrub.
const CHECK_READS_PER_S: f64 = 70.0;
/// Half of what the scrub asks for at once, to allow for the ends of files.
const SCRUB_READ_BYTES: f64 = 131_072.0;

/// A node's reply to `LOGDRIVE STAGES`, or its growth, or a sum of those.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Stages {
    /// By "KIND STAGE".
    times: BTreeMap<String, Times>,
    /// Those of the store's workers, by kind of work.
    worker_seconds: BTreeMap<String, f64>,
    file_reads: f64,
    /// How many of them the scrub may have made. It rests between passes.
    scrub_reads_max: f64,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Times {
    seconds: f64,
    /// Those of a [`Histogram`].
    buckets: Vec<f64>,
}

impl Times {
    fn samples(&self) -> f64 {
        self.buckets.iter().sum()
    }

    fn p99_us(&self) -> f64 {
        let mut histogram = Histogram::default();
        histogram.buckets.iter_mut().zip(&self.buckets).for_each(|(to, from)| *to = u64::from(*from as u32));
        histogram.quantile_nanos(0.99).filter(|_| self.seconds > 0.0).unwrap_or(0) as f64 / 1e3
    }
}

impl Stages {
    /// The growth in the `seconds` since `before`; `None` if the node has restarted.
    pub(crate) fn since(&self, before: &Stages, seconds: f64, scrub_bytes_per_s: f64) -> Option<Stages> {
        let mut grown = self.clone().plus(before, -1.0);
        grown.file_reads = (grown.file_reads - CHECK_READS_PER_S * seconds).max(0.0);
        grown.scrub_reads_max = grown.file_reads.min(scrub_bytes_per_s * seconds / SCRUB_READ_BYTES);
        grown.times.retain(|_, times| times.samples() != 0.0);
        grown.times.values().all(|times| times.samples() > 0.0 && times.seconds >= 0.0).then_some(grown)
    }

    pub(super) fn sum<'a>(all: impl Iterator<Item = &'a Stages>) -> Stages {
        all.fold(Stages::default(), |sum, next| sum.plus(next, 1.0))
    }

    /// A row for each stage, with a mean and a p99 for each kind of request. Empty without samples.
    pub(super) fn table(&self) -> Vec<Vec<String>> {
        let labels = ["stage"].into_iter().chain(Stage::NAMES).chain(["samples"]);
        let mut rows = Vec::from_iter(labels.map(|label| vec![label.to_owned()]));
        for kind in RequestKind::NAMES.into_iter().filter(|kind| self.samples(kind) > 0.0) {
            let cells = Stage::NAMES.map(|stage| {
                let times = self.of(kind, stage);
                [1e6 * times.seconds / self.samples(kind), times.p99_us()].map(micros)
            });
            let (head, foot) =
                ([format!("{kind}: mean"), "p99".to_owned()], [count(self.samples(kind)), String::new()]);
            rows.iter_mut()
                .zip([head].into_iter().chain(cells).chain([foot]))
                .for_each(|(row, cells)| row.extend(cells));
        }
        if rows[0].len() > 1 { rows } else { Vec::new() }
    }

    /// Names the largest part of the time, and what to do. The clients have seen `requests` take `mean_us` on average.
    pub(super) fn verdict(&self, requests: f64, mean_us: f64) -> Option<String> {
        let samples: f64 = RequestKind::NAMES.map(|kind| self.samples(kind)).iter().sum();
        if samples < SAMPLES_MIN {
            return (samples > 0.0)
                .then(|| "Too few samples to say where the time goes: lower stage_sampling.".to_owned());
        }
        let mean_of = |stage| {
            RequestKind::NAMES.map(|kind| self.of(kind, stage).seconds).iter().sum::<f64>() * 1e6 / samples
        };
        let means = Stage::NAMES.map(mean_of);
        let ([admission, log, quorum, store, code, reply], inside) = (means, means.iter().sum::<f64>());
        // A request waits for the store while the workers run the code of others.
        let (store, code) = if self.worker_share("code") > 0.5 { (0.0, store + code) } else { (store, code) };
        // Flow control holds writes back for the sake of the stage behind it.
        let behind = if log >= quorum { "the log" } else { "the quorum" };
        let overload = format!(
            "requests arrive faster than the cores or {behind} take them; send fewer, or add cores, disks or nodes"
        );
        let parts = [
            (admission, "admission", overload),
            (log, "the log", "put it on a faster disk, or on one of its own (log.directories)".to_owned()),
            (
                quorum,
                "the quorum",
                "check the network between the nodes, and the followers' disks and CPUs".to_owned(),
            ),
            (store, "the store", self.store_advice(requests)),
            (
                code,
                "your code",
                format!("speed up `{}`; `logdrive slow` lists the keys", self.slowest_call()),
            ),
            (
                reply,
                "the reply",
                "ask for less at once, and check that the clients and the cores keep up".to_owned(),
            ),
            (
                mean_us - inside,
                "the way to the nodes and back",
                "check the clients' network, idle CPU time at both ends, and retries".to_owned(),
            ),
        ];
        let (us, name, advice) = parts.into_iter().max_by(|a, b| a.0.total_cmp(&b.0))?;
        Some(format!("Most time goes to {name} ({:.0} %): {advice}.", 100.0 * us / inside.max(mean_us)))
    }

    fn store_advice(&self, requests: f64) -> String {
        let file_reads = (self.file_reads - self.scrub_reads_max) / requests.max(1.0);
        if self.worker_share("reading") <= 0.5 {
            "its workers mostly write; give it more CPU time, or a disk of its own (store.directory)"
                .to_owned()
        } else if file_reads >= FILE_READS_MIN {
            format!(
                "its cache is too small, so a request reads its files about {file_reads:.1} times; raise store.memory_bytes"
            )
        } else if self.file_reads / requests.max(1.0) >= FILE_READS_MIN {
            "its workers read files, for requests or for the scrub; set store.scrub_bytes_per_s to 0 for a run to tell which".to_owned()
        } else {
            "its workers mostly read rows; read fewer, or spread them over more ranges and cores".to_owned()
        }
    }

    fn slowest_call(&self) -> &'static str {
        if self.of("write", "code").seconds > self.of("read", "code").seconds { "apply" } else { "query" }
    }

    fn worker_share(&self, work: &str) -> f64 {
        self.worker_seconds.get(work).unwrap_or(&0.0) / self.worker_seconds.values().sum::<f64>().max(1e-9)
    }

    fn of(&self, kind: &str, stage: &str) -> Times {
        self.times.get(&format!("{kind} {stage}")).cloned().unwrap_or_default()
    }

    fn samples(&self, kind: &str) -> f64 {
        self.of(kind, "admission").samples()
    }

    fn plus(mut self, other: &Stages, sign: f64) -> Stages {
        for (name, theirs) in &other.times {
            let ours = self.times.entry(name.clone()).or_default();
            ours.seconds += sign * theirs.seconds;
            ours.buckets.resize(theirs.buckets.len(), 0.0);
            ours.buckets.iter_mut().zip(&theirs.buckets).for_each(|(ours, theirs)| *ours += sign * theirs);
        }
        for (work, seconds) in &other.worker_seconds {
            *self.worker_seconds.entry(work.clone()).or_default() += sign * seconds;
        }
        self.file_reads += sign * other.file_reads;
        self.scrub_reads_max += sign * other.scrub_reads_max;
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_of_a_fast_scrub_are_not_blamed_on_the_cache() {
        let worker_seconds = BTreeMap::from([("reading".to_owned(), 1.0)]);
        let node = Stages { worker_seconds, file_reads: 1_000.0, ..Stages::default() };
        let advice = |rate| Stages::sum(node.since(&Stages::default(), 1.0, rate).iter()).store_advice(100.0);
        assert!(advice(0.0).contains("cache is too small"));
        assert!(advice(256e6).contains("for the scrub"));
    }
}
