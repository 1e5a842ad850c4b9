//! Runs the policy on real processes, and checks the result. The data goes to a temporary directory in the current one.
//!
//!     cargo run --release --example ranges -- wander
//!     cargo run --release --example ranges -- many --ranges 100000
//!     cargo run --release --example ranges -- cores
#![allow(clippy::disallowed_methods, reason = "it measures real time")]

mod cores;
mod node;
mod rows;

use std::time::{Duration, Instant};

use clap::Parser;
use logdrive_catalog::{Overview, Policy, RangesOverview};
use logdrive_testkit::launcher;
use serde_json::Value;

use self::node::{Order, Result, Setup};

/// Messages grow with the operations that run at once. A list of 100,000 ranges would take ten times this.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

#[derive(Parser)]
enum Args {
    /// A hot spot wanders over data that grows tenfold and is deleted. Fails unless the ranges follow, and come to rest evenly.
    Wander {
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(3..=9))]
        nodes: u32,
        /// The cores of each node.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=64))]
        cores: u16,
        /// The keys at the peak, each with 1 KiB. They fill a few hundred ranges.
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1_000..))]
        keys: u64,
        /// Reads per second, on all nodes together.
        #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(u64).range(100..))]
        rate: u64,
        /// The policy's interval. All other times are multiples of it.
        #[arg(long, default_value_t = 800, value_parser = clap::value_parser!(u64).range(100..))]
        interval_ms: u64,
    },
    /// Lets one range split until each has one key, scans them, and measures the idle nodes. Fails if a message is large.
    Many {
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(3..=9))]
        nodes: u32,
        #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
        ranges: u64,
        /// How many splits, merges and moves run at once.
        #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..))]
        moves: u16,
        #[arg(long, default_value_t = 3_000, value_parser = clap::value_parser!(u64).range(100..))]
        interval_ms: u64,
        /// Then delete the keys, and wait until the ranges have merged into one.
        #[arg(long)]
        merge: bool,
    },
    /// Compares one node's throughput on several cores with that on one, and with that of independent nodes.
    Cores {
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(2..=64))]
        cores: u16,
        #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
        /// Keep the keys as ordered rows on disk, whose workers need CPU time beside the cores.
        #[arg(long)]
        on_disk: bool,
    },
    #[command(hide = true)]
    Node,
}

struct Cluster {
    nodes: launcher::Cluster,
    count: u32,
    client: launcher::Client,
    interval: Duration,
    began: Instant,
}

impl Cluster {
    fn start(count: u32, cores: u16, policy: Policy, moves: u16) -> Result<Cluster> {
        let (mut nodes, began) = (launcher::Cluster::new(".".as_ref(), count)?, Instant::now());
        let (interval, setup) = (policy.interval, Setup { policy, moves, cores });
        (1..=count).for_each(|id| nodes.spawn(id, &setup));
        let mut cluster = Cluster { client: nodes.client(None), nodes, count, interval, began };
        cluster.ask(1, Order::Prepare { moves })?;
        Ok(cluster)
    }

    /// Sends an order to the first `count` nodes, and waits for their answers.
    fn ask(&mut self, count: u32, order: Order) -> Result<Vec<Value>> {
        (1..=count).try_for_each(|node| self.client.send(node, &order))?;
        (1..=count).map(|node| Ok(self.client.receive::<Result<Value, String>>(node)??)).collect()
    }

    fn order(&mut self, order: Order) -> Result<Vec<Value>> {
        self.ask(self.count, order)
    }

    /// Waits some intervals. Returns the ranges, and the id of the policy's latest operation.
    fn after(&mut self, intervals: u32, what: &str) -> Result<(RangesOverview, u64)> {
        std::thread::sleep(self.interval * intervals);
        let overview: Option<Overview> = serde_json::from_value(self.ask(1, Order::Overview)?.remove(0))?;
        let Some(ranges) = overview.and_then(|overview| overview.ranges) else { return self.after(1, what) };
        let latest = ranges.decisions.first().map_or(0, |operation| operation.id);
        println!(
            "{:6.0} s  {what:<10} {:7} ranges {:9} KiB {:7} requests/s {latest:7} operations, messages up to {} KiB",
            self.began.elapsed().as_secs_f64(),
            ranges.count,
            ranges.bytes >> 10,
            ranges.load,
            self.largest_message()? >> 10
        );
        Ok((ranges, latest))
    }

    fn largest_message(&mut self) -> Result<u64> {
        Ok(self.order(Order::LargestMessage)?.iter().filter_map(Value::as_u64).max().unwrap_or(0))
    }

    /// Waits until nothing has begun for 15 intervals. Returns the number of ranges, and the latest operation.
    fn settle(&mut self, what: &str) -> Result<(u64, u64)> {
        let mut before = self.after(0, what)?.1;
        for _ in 0..40 {
            let (ranges, latest) = self.after(15, what)?;
            if std::mem::replace(&mut before, latest) == latest {
                return Ok((ranges.count, latest));
            }
        }
        Err("the ranges do not come to rest".into())
    }

    /// Waits until no replica has changed cores for 15 intervals. The catalog knows nothing of those moves.
    fn settle_cores(&mut self) -> Result<()> {
        for _ in 0..40 {
            let measured = self.order(Order::Measure { seconds: (self.interval * 15).as_secs() })?;
            if measured.iter().all(|node| node["moved"] == 0) {
                return Ok(());
            }
        }
        Err("the cores do not come to rest".into())
    }

    /// Checks with the nodes' own counters that they are even, and that they stay at rest meanwhile.
    fn check_even(&mut self, latest: u64) -> Result<()> {
        let measured = self.order(Order::Measure { seconds: (self.interval * 15).as_secs() })?;
        let mut is_even = true;
        let by_node = |figure| measured.iter().map(|node| &node[figure]).collect::<Vec<_>>();
        let by_core = by_node("by_core").into_iter().flat_map(Value::as_array).flatten().collect();
        for (figure, all) in [
            ("bytes by node", by_node("bytes")),
            ("load by node", by_node("load")),
            ("load by core", by_core),
        ] {
            let all = Vec::from_iter(all.iter().filter_map(|it| it.as_f64().map(f64::round)));
            let ratio =
                all.iter().copied().fold(0.0, f64::max) / all.iter().copied().fold(f64::MAX, f64::min);
            println!("{figure}: {all:?}, the largest is {ratio:.2} times the smallest");
            is_even &= ratio <= 1.2;
        }
        let (ranges, last) = self.after(0, "steady")?;
        let moved: u64 = by_node("moved").into_iter().filter_map(Value::as_u64).sum();
        println!(
            "\n{ranges}\n{} operations and {moved} moves between cores under a steady load",
            last - latest
        );
        check(last == latest && moved == 0, "something has moved under a steady load")?;
        check(is_even, "the nodes or the cores differ by more than 20 %")?;
        check(measured.iter().all(|node| node["failed_reads"] == 0), "reads have failed")
    }

    fn check_keys(&mut self, expected: u64) -> Result<()> {
        let (began, found) = (Instant::now(), self.ask(1, Order::Scan)?.remove(0));
        println!(
            "a scan found {} keys in {} ranges in {:.1?}",
            found["keys"],
            found["ranges"],
            began.elapsed()
        );
        check(found["keys"] == expected, "keys are missing, or there are too many")
    }
}

fn check(holds: bool, otherwise: &str) -> Result<()> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}

fn policy(interval_ms: u64, range_bytes_max: u64, range_load_max: u64) -> Policy {
    let (mut policy, interval) = (Policy::default(), Duration::from_millis(interval_ms));
    (policy.interval, policy.merge_after) = (interval, interval * 3);
    (policy.range_bytes_max, policy.range_load_max) = (range_bytes_max, range_load_max);
    policy.evens_cores = true;
    policy
}

fn wander(nodes: u32, cores: u16, keys: u64, rate: u64, interval_ms: u64) -> Result<()> {
    let load_max = rate / u64::from(nodes) / u64::from(cores) / 6;
    let mut cluster = Cluster::start(nodes, cores, policy(interval_ms, keys * 1024 / 200, load_max), 8)?;
    let tenth = |number, value_bytes| Order::Write { keys: number..keys, step: 10, value_bytes };
    let load =
        |at: u64, per_s| Order::Load { hot: keys * at / 10..keys * at / 10 + keys / 20, all: 0..keys, per_s };
    cluster.order(tenth(0, 1024))?;
    let (small, _) = cluster.settle("filled")?;
    for step in 1..10 {
        cluster.order(load(step, rate / u64::from(nodes)))?;
        cluster.order(tenth(step, 1024))?;
        cluster.after(8, "growing")?;
    }
    // The end of the writes changes each range's load by less than its noise, so only the long average shows it.
    cluster.after(64, "grown")?;
    cluster.settle("grown")?;
    cluster.settle_cores()?;
    let (large, latest) = cluster.settle("grown")?;
    // The remaining figures are of interest even if this fails.
    let evenness = cluster.check_even(latest);
    cluster.check_keys(keys)?;
    cluster.order(load(0, 0))?;
    cluster.order(Order::Write { keys: 0..keys, step: 1, value_bytes: 0 })?;
    let (empty, _) = cluster.settle("deleted")?;
    cluster.check_keys(0)?;
    println!("the ranges went from {small} to {large} to {empty}");
    evenness.and(check(large >= 5 * small && empty == 1, "the ranges did not follow the data"))
}

fn many(nodes: u32, ranges: u64, moves: u16, interval_ms: u64, merge: bool) -> Result<()> {
    let mut cluster = Cluster::start(nodes, 1, policy(interval_ms, 150, u64::MAX), moves)?;
    cluster.order(Order::Write { keys: 0..ranges, step: 1, value_bytes: 100 })?;
    let reach = |cluster: &mut Cluster, count, what| {
        let (mut latest, mut idle) = (0, 0);
        loop {
            let (ranges, id) = cluster.after(1, what)?;
            idle = if std::mem::replace(&mut latest, id) == id { idle + 1 } else { 0 };
            if ranges.count == count || idle > 60 {
                return check(ranges.count == count, "the ranges have stopped changing");
            }
        }
    };
    reach(&mut cluster, ranges, "splitting")?;
    println!("{ranges} ranges after {:.0?}", cluster.began.elapsed());
    cluster.check_keys(ranges)?;
    cluster.after(3, "idle")?;
    let (before, began) = (Vec::from_iter((1..=nodes).map(|id| cluster.nodes.usage(id).1)), Instant::now());
    cluster.after(3, "idle")?;
    for (node, before) in (1..).zip(before) {
        let (resident, after) = cluster.nodes.usage(node);
        let percent = 100.0 * after.saturating_sub(before).div_duration_f64(began.elapsed());
        println!("node {node} is idle with {percent:.1} % of a CPU and {} MiB", resident >> 20);
    }
    if merge {
        cluster.order(Order::Write { keys: 0..ranges, step: 1, value_bytes: 0 })?;
        reach(&mut cluster, 1, "merging")?;
    }
    let largest = cluster.largest_message()?;
    println!("the largest bulletin, entry or reply of the catalog had {largest} bytes");
    check(largest <= MESSAGE_BYTES_MAX, "a message has grown with the ranges")
}

fn main() -> Result<()> {
    match Args::parse() {
        Args::Wander { nodes, cores, keys, rate, interval_ms } => {
            wander(nodes, cores, keys, rate, interval_ms)
        }
        Args::Many { nodes, ranges, moves, interval_ms, merge } => {
            many(nodes, ranges, moves, interval_ms, merge)
        }
        Args::Cores { cores, rounds, on_disk } => {
            cores::compare(cores, rounds.into(), on_disk, &policy(300, u64::MAX, u64::MAX))
        }
        Args::Node => {
            tracing_subscriber::fmt()
                .with_max_level(tracing::Level::WARN)
                .with_writer(std::io::stderr)
                .init();
            node::run()
        }
    }
}
