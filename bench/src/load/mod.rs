//! Load: what is requested and when, and the generator process that sends it over the Redis protocol or to a database.
//!
//! Every source of load, a generator or the clients on an executor, reports [`recorder::LoadEvent`]s.

mod calls;
mod client;
mod connection;
pub(crate) mod database;
mod driver;
pub(crate) mod endpoint;
pub(crate) mod generator;
pub(crate) mod job;
pub(crate) mod recorder;
pub(crate) mod request;
pub(crate) mod requests;
pub(crate) mod resp;
pub(crate) mod routes;
pub(crate) mod script;
mod scripted;
pub(crate) mod template;
mod tls;
mod transfers;
mod zipf;

use std::time::Duration;

use clap::ValueEnum;
use logdrive::api::ReadPolicy;
use logdrive_shard::LogIndex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rand_distr::Exp1;
use serde::{Deserialize, Serialize};

use crate::format::{bytes, count, plural, value_name};

/// Every key begins with this and ends with its number.
pub(crate) const KEY_PREFIX: &str = "logdrive-bench:";
pub(crate) const CLOSED_LOOP_CLIENTS: u32 = 1024;
pub(crate) const OPEN_LOOP_CLIENTS: u32 = 65_536;
/// Bounds the default number of keys, and the values that a generator has in flight.
pub(crate) const DATA_BYTES_MAX: u64 = 256 << 20;
/// As in YCSB.
const ZIPF_EXPONENT: f64 = 0.99;
/// YCSB draws from this many ranks, however few the keys are that it hashes them to.
const SCRAMBLED_RANKS: f64 = 1e10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Arrivals {
    Fixed,
    Poisson,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum KeyDistribution {
    Uniform,
    /// The lowest numbers are the hottest, so they are in different groups.
    Zipf,
    /// Zipf, with the hot keys scattered at random.
    Scrambled,
    /// Zipf, with the newest keys the hottest.
    Latest,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum WriteKind {
    /// Write an existing key.
    #[default]
    Update,
    /// Write a new key.
    Insert,
    /// Read a key and then write it; the two count as one request.
    ReadModifyWrite,
}

/// The core workloads of Cooper and others, "Benchmarking Cloud Serving Systems with YCSB".
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ycsb {
    /// Half reads, half updates.
    A,
    /// 95 % reads, 5 % updates.
    B,
    /// Only reads.
    C,
    /// 95 % reads of the latest keys, 5 % inserts.
    D,
    /// 95 % scans, 5 % inserts. `--ycsb` cannot take it, because its keys are hashed.
    #[value(skip)]
    E,
    /// Half reads, half read-modify-writes.
    F,
}

impl Ycsb {
    pub(crate) fn reads(self) -> f64 {
        match self {
            Ycsb::A | Ycsb::F => 0.5,
            Ycsb::B | Ycsb::D | Ycsb::E => 0.95,
            Ycsb::C => 1.0,
        }
    }

    pub(crate) fn writes(self) -> WriteKind {
        match self {
            Ycsb::A | Ycsb::B | Ycsb::C => WriteKind::Update,
            Ycsb::D | Ycsb::E => WriteKind::Insert,
            Ycsb::F => WriteKind::ReadModifyWrite,
        }
    }

    pub(crate) fn keys(self) -> KeyDistribution {
        if self == Ycsb::D { KeyDistribution::Latest } else { KeyDistribution::Scrambled }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ReadMode {
    /// By the leader, after a majority confirms its leadership. On Redis: by the master.
    Linearizable,
    /// By the leader under its lease (the benchmark's own nodes only).
    Lease,
    /// By any node, after it has asked the leader (the benchmark's own nodes only).
    Follower,
    /// By any node, possibly stale (READONLY).
    Local,
}

impl ReadMode {
    pub(crate) fn needs_leader(self) -> bool {
        matches!(self, ReadMode::Linearizable | ReadMode::Lease)
    }

    pub(crate) fn for_engine(self) -> ReadPolicy {
        match self {
            ReadMode::Linearizable => ReadPolicy::Linearizable,
            ReadMode::Lease => ReadPolicy::LeaderLease,
            ReadMode::Follower => ReadPolicy::Follower,
            ReadMode::Local => ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO },
        }
    }
}

/// How the closed-loop clients of the nodes in this process make their requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum ClientKind {
    /// In batches through a port, on the core that leads the group.
    Port,
    /// Tokio tasks on `propose_by`, each call on the node that leads its group.
    Leader,
    /// Tokio tasks on `propose_by`, each task on one node, which forwards its calls where needed.
    Any,
    /// Like `any`, through `for_key` of logdrive-catalog. Each group is a key range.
    Key,
}

/// An inclusive range of sizes in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sizes {
    pub(crate) min: u32,
    pub(crate) max: u32,
}

/// The load of one run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Workload {
    /// Requests per second of an open loop; `None` is a closed loop.
    pub(crate) rate: Option<f64>,
    pub(crate) arrivals: Arrivals,
    /// Requests in flight: the exact number in a closed loop, the maximum in an open one.
    pub(crate) clients: u32,
    pub(crate) reads: f64,
    #[serde(default)]
    pub(crate) writes: WriteKind,
    pub(crate) read_policy: ReadMode,
    pub(crate) keys: KeyDistribution,
    pub(crate) key_count: u64,
    pub(crate) value: Sizes,
    pub(crate) seed: u64,
    pub(crate) warmup: f64,
    pub(crate) seconds: f64,
}

impl Workload {
    /// The share of the load for source `number` out of `sources`.
    pub(crate) fn share(&self, number: u32, sources: u32) -> Workload {
        Workload {
            rate: self.rate.map(|rate| rate / f64::from(sources)),
            clients: self.clients / sources + u32::from(number < self.clients % sources),
            seed: self.seed.wrapping_add(number.into()),
            ..*self
        }
    }

    pub(crate) fn describe(&self) -> String {
        let pace = match self.rate {
            Some(rate) => format!("open loop at {}/s ({} arrivals)", count(rate), value_name(&self.arrivals)),
            None => format!("closed loop of {}", plural(self.clients.into(), "client")),
        };
        format!("{pace}, {}", self.describe_requests())
    }

    pub(crate) fn describe_requests(&self) -> String {
        let mut text = format!("values of {}", bytes(self.value.min.into()));
        if self.value.max > self.value.min {
            text += &format!(" to {}", bytes(self.value.max.into()));
        }
        if self.reads > 0.0 {
            text += &format!(", {:.0} % {} reads", self.reads * 100.0, value_name(&self.read_policy));
        }
        if self.writes != WriteKind::Update {
            text += &format!(", {}s", value_name(&self.writes));
        }
        text + &format!(", {} {} keys", count(self.key_count as f64), value_name(&self.keys))
    }
}

/// Draws the random parts of a workload's requests.
pub(crate) struct Sampler {
    workload: Workload,
    random: SmallRng,
    zipf: Option<zipf::Zipf>,
}

impl Sampler {
    pub(crate) fn new(workload: &Workload) -> Sampler {
        let is_scrambled = workload.keys == KeyDistribution::Scrambled;
        let ranks = if is_scrambled { SCRAMBLED_RANKS } else { workload.key_count as f64 };
        let zipf = (workload.keys != KeyDistribution::Uniform).then(|| zipf::Zipf::new(ranks, ZIPF_EXPONENT));
        Sampler { workload: *workload, random: SmallRng::seed_from_u64(workload.seed), zipf }
    }

    pub(crate) fn is_read(&mut self) -> bool {
        self.workload.reads > 0.0 && self.random.random::<f64>() < self.workload.reads
    }

    /// With [`KeyDistribution::Latest`], the number of keys that are newer.
    pub(crate) fn key(&mut self) -> u64 {
        let Some(zipf) = self.zipf else { return self.below(self.workload.key_count) };
        let rank = zipf.rank(|| self.random.random()) - 1;
        match self.workload.keys {
            KeyDistribution::Scrambled => {
                logdrive_shard::Random::new(rank).next_u64() % self.workload.key_count
            }
            _ => rank,
        }
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.random.random_range(0..bound)
    }

    pub(crate) fn value_bytes(&mut self) -> u32 {
        let Sizes { min, max } = self.workload.value;
        if min == max { min } else { self.random.random_range(min..=max) }
    }

    /// Nanoseconds from one arrival to the next.
    fn gap_nanos(&mut self, rate: f64) -> f64 {
        match self.workload.arrivals {
            Arrivals::Fixed => 1e9 / rate,
            Arrivals::Poisson => 1e9 / rate * self.random.sample::<f64, _>(Exp1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{self, RunArgs};

    fn workload(options: &str) -> Workload {
        RunArgs::from_options(&cli::words(options)).unwrap().workload()
    }

    fn share_of(mut event: impl FnMut() -> bool) -> f64 {
        (0..20_000).filter(|_| event()).count() as f64 / 20_000.0
    }

    #[test]
    fn requests_follow_their_distributions() {
        let options = "--reads 90% --keys zipf --key-count 1k --value 100..299 --arrivals poisson";
        let mut sampler = Sampler::new(&workload(options));
        assert!((share_of(|| sampler.is_read()) - 0.9).abs() < 0.01);
        // The sum of 1 / n^0.99 up to 1,000 is 7.73.
        assert!((share_of(|| sampler.key() == 0) - 1.0 / 7.73).abs() < 0.01);
        assert!((share_of(|| sampler.value_bytes() < 150) - 0.25).abs() < 0.01);
        assert!((share_of(|| sampler.gap_nanos(1000.0) > 1e6) - (-1.0_f64).exp()).abs() < 0.01);
        let mut sampler = Sampler::new(&workload("--key-count 10"));
        assert!((share_of(|| sampler.key() == 9) - 0.1).abs() < 0.01);
        assert_eq!(sampler.gap_nanos(1000.0), 1e6);
    }

    #[test]
    fn hottest_key_of_ycsb_gets_one_request_in_26() {
        let mut sampler = Sampler::new(&workload("--ycsb a"));
        let hottest = logdrive_shard::Random::new(0).next_u64() % sampler.workload.key_count;
        assert!((share_of(|| sampler.key() == hottest) - 0.038).abs() < 0.008);
    }

    #[test]
    fn shares_add_up_to_the_whole_load() {
        let whole = workload("--clients 1024 --rate 9k");
        let shares = [0, 1, 2].map(|number| whole.share(number, 3));
        assert_eq!(shares.map(|share| share.clients), [342, 341, 341]);
        assert_eq!(shares.map(|share| share.rate), [Some(3000.0); 3]);
    }
}
