//! What an aged cluster uses, beside a new one with the same rows and settings.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, Result};

use crate::cluster::{Cluster, Host};
use crate::report::{now, require, say, seconds, sleep_until, violation};
use crate::workloads::rows::Bulk;

const RATIO_MAX: f64 = 1.5;
const MEASURES: [&str; 4] = ["memory, MiB", "descriptors", "disk, MiB", "CPU per request, us"];
/// The windows of each cluster, after one that warms it up.
const WINDOWS: usize = 6;
/// Each sends a request every `--rest-ms`.
const CLIENTS: u64 = 10;
/// The unit of the times in `/proc`.
const TICK_US: f64 = 10_000.0;
const MIB: f64 = (1 << 20) as f64;

/// Loads the aged and the new cluster in turns, so that a busy machine slows both alike. Compares the means of their windows.
pub(super) fn compare(mut clusters: [&mut Cluster; 2], bulk: &Bulk, window_ns: u64) -> Result<()> {
    let mut means = [[0.0; MEASURES.len()]; 2];
    for window in 0..=WINDOWS {
        for ((cluster, means), name) in clusters.iter_mut().zip(&mut means).zip(["aged", "new"]) {
            let (cpu_us, rate) = serve(cluster, bulk, window_ns)?;
            say(format_args!(
                "{name}, window {window}: {cpu_us:.0} us of CPU per request, at {rate:.0} a second"
            ));
            let values = footprint(cluster)?.into_iter().chain([cpu_us]).filter(|_| window > 0);
            means.iter_mut().zip(values).for_each(|(mean, value)| *mean += value / WINDOWS as f64);
        }
    }
    let rows = MEASURES.iter().zip(means[0].iter().zip(means[1]));
    say(format_args!("{:<20}{:>10}{:>10}{:>8}", "all nodes together", "aged", "new", "ratio"));
    for (name, (aged, new)) in rows.clone() {
        say(format_args!("{name:<20}{aged:>10.0}{new:>10.0}{:>8.2}", aged / new));
    }
    for (name, (aged, new)) in rows.filter(|(_, (aged, new))| **aged > new * RATIO_MAX) {
        violation("wear", format_args!("{name}: {aged:.0} is over {RATIO_MAX} times {new:.0}"));
    }
    Ok(())
}

/// Prints each node's memory, descriptors and disk, and returns their sums.
pub(super) fn footprint(cluster: &mut Cluster) -> Result<[f64; 3]> {
    cluster.check_alive();
    let each =
        |measure: fn(&Host) -> Result<f64>| cluster.hosts.iter().map(measure).collect::<Result<Vec<_>>>();
    let memory = each(resident_mib)?;
    let descriptors = each(|host| Ok(host.node.proc_path("fd").read_dir()?.count() as f64))?;
    let disk = each(|host| Ok(disk_mib(&host.node.dir)))?;
    let store = each(|host| Ok(disk_mib(&host.node.dir.join("store"))))?;
    let (ids, ranges) = (cluster.ids(&cluster.all()), cluster.ranges()?.len());
    say(format_args!(
        "  {ranges} ranges on {ids:?}: memory {memory:.0?} MiB, descriptors {descriptors:.0?}, disk {disk:.0?} MiB, \
         of which stores {store:.0?}"
    ));
    Ok([memory, descriptors, disk].map(|values| values.iter().sum()))
}

/// Sends requests at a fixed rate. Returns the nodes' CPU time for each, background work included, and the rate achieved.
fn serve(cluster: &mut Cluster, bulk: &Bulk, window_ns: u64) -> Result<(f64, f64)> {
    let period_ns = cluster.options.rest_ms * 1_000_000;
    let (turns, before, begun) = (window_ns.div_ceil(period_ns).max(1), cpu_us(cluster)?, now());
    std::thread::scope(|threads| {
        for number in 0..CLIENTS {
            let mut client = cluster.client("measured");
            threads.spawn(move || {
                for turn in 0..turns {
                    sleep_until(begun + turn * period_ns + number * period_ns / CLIENTS);
                    require("bulk", bulk.request(&mut client));
                }
            });
        }
    });
    let requests = (turns * CLIENTS) as f64;
    Ok(((cpu_us(cluster)? - before) / requests, requests / seconds(now() - begun)))
}

fn cpu_us(cluster: &Cluster) -> Result<f64> {
    let mut ticks = 0.0;
    for host in &cluster.hosts {
        let stat = fs::read_to_string(host.node.proc_path("stat"))?;
        let (_, fields) = stat.rsplit_once(") ").context("a process has no name")?;
        // These are `utime` and `stime`.
        ticks += fields.split(' ').skip(11).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()?;
    }
    Ok(ticks * TICK_US)
}

/// Without the pages of the binary, which would make any two nodes look alike.
fn resident_mib(host: &Host) -> Result<f64> {
    let status = fs::read_to_string(host.node.proc_path("status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    Ok(kib.with_context(|| format!("node {} has ended", host.node.id))?.trim().parse::<f64>()? / 1024.0)
}

/// Files may vanish while they are counted.
fn disk_mib(path: &Path) -> f64 {
    let inside = path.read_dir().into_iter().flatten().flatten().map(|entry| disk_mib(&entry.path()));
    path.metadata().map_or(0.0, |it| it.blocks() as f64 * 512.0 / MIB) + inside.sum::<f64>()
}
