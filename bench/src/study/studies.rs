//! The studies. Each adds its findings to the [`Lab`].

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Resource, Rlimit, Signal, getrlimit, setrlimit};
use serde::Serialize;
use serde_json::{Value, json};

use super::cluster::{Cluster, info, leaders, links};
use super::options::{Study, StudyArgs};
use super::throttled::{Drives, Limit};
use crate::format::{bytes, count, micros, plural};
use crate::load::resp::RespValue;
use crate::process::{Process, connect, run_load, sleep, wait_for};
use crate::stats::median;
use crate::{child, clock, terminal};

/// Each core zeroes a segment when it starts.
const SMALL_SEGMENTS: &str = "[log]\nsegment_bytes = '4 MiB'";
/// Between the writes of a light load.
const WRITE_INTERVAL_NANOS: u64 = 5_000_000;
const DISK_WRITERS: usize = 8;
/// What a drive allows whose bandwidth is the limit.
const DRIVE_BYTES_PER_S: u64 = 8 << 20;

#[derive(Debug, Serialize)]
pub(super) struct Finding {
    pub(super) measurement: String,
    pub(super) result: String,
    figures: Value,
}

pub(super) struct Lab<'a> {
    pub(super) arguments: &'a StudyArgs,
    pub(super) logdrive: Option<PathBuf>,
    pub(super) directory: &'a Path,
    pub(super) findings: Vec<Finding>,
}

impl Lab<'_> {
    pub(super) fn run(&mut self, study: Study) -> Result<()> {
        // Many cores and many connections need more files than the usual soft limit. The nodes inherit this one.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
            .context("cannot raise the limit on open files")?;
        let cores = |default: &[u16]| {
            if self.arguments.cores.is_empty() { default.to_vec() } else { self.arguments.cores.clone() }
        };
        match study {
            Study::Cores => cores(&[1, 8, 32, 64]).into_iter().try_for_each(|cores| self.idle(cores)),
            Study::LightLoad => self.light_load(),
            Study::Restart => cores(&[1, 2]).into_iter().try_for_each(|cores| self.restart(cores)),
            Study::BusyDisk => self.busy_disk(),
            Study::BesideLarge => {
                [Some(100), Some(10), None].into_iter().try_for_each(|it| self.beside_large(it))
            }
            Study::Drives => cores(&[8]).into_iter().try_for_each(|cores| self.drives(cores)),
            Study::Scaling => self.scaling(&cores(&[1, 16])),
            Study::Instructions => {
                self.arguments.groups.iter().try_for_each(|&groups| self.instructions(groups))
            }
        }
    }

    fn idle(&mut self, cores: u16) -> Result<()> {
        let mut cluster = self.cluster(&format!("cores = {cores}\n{SMALL_SEGMENTS}"), &[None, None, None])?;
        let percent = self.percent_of_core(&mut cluster, || sleep(Duration::from_millis(100)))?;
        let (links, memory) = (links(cluster.port)?.iter().sum::<u64>(), cluster.resident_bytes()?);
        self.found(
            format!("an idle node of three, {}", plural(cores.into(), "core")),
            format!("{links} links; {}; {percent:.2} % of a core", bytes(memory)),
            json!({ "links": links, "resident_bytes": memory, "percent_of_core": percent }),
        );
        Ok(())
    }

    fn light_load(&mut self) -> Result<()> {
        let mut cluster = self.cluster("", &[None])?;
        let (mut writer, mut idle) = (connect(cluster.port)?, Vec::new());
        for connections in [0, self.arguments.connections] {
            for _ in 0..connections {
                let mut connection =
                    connect(cluster.port).context("cannot open enough connections: lower --connections")?;
                ensure!(
                    connection.text(&["PING"])? == "PONG",
                    "the node refused a connection: lower --connections"
                );
                idle.push(connection);
            }
            let percent = self.percent_of_core(&mut cluster, || {
                ensure!(writer.text(&["SET", "key", "value"])? == "OK", "the node refused a SET");
                sleep(Duration::from_nanos(WRITE_INTERVAL_NANOS - clock::now_nanos() % WRITE_INTERVAL_NANOS))
            })?;
            let measurement =
                format!("one node, 200 SET/s, {}", plural(connections.into(), "idle connection"));
            self.found(
                measurement,
                format!("{percent:.2} % of a core"),
                json!({ "percent_of_core": percent }),
            );
        }
        Ok(())
    }

    fn restart(&mut self, cores: u16) -> Result<()> {
        let mut cluster = self.cluster(&format!("cores = {cores}"), &[None])?;
        let (port, mut fill) = (cluster.port, Command::new("redis-benchmark"));
        fill.args(
            format!("-q -t set -d 184 -r 2000000000 -n {} -c 16 -P 256 -p {port}", self.arguments.keys)
                .split(' '),
        );
        Process::start("redis-benchmark", &mut fill, cluster.directory.path(), Signal::KILL)?
            .succeed(&mut cluster.nodes)?;
        let size = || match connect(port)?.call(&["DBSIZE"])? {
            RespValue::Integer(keys) => Ok(keys),
            other => bail!("the node answered DBSIZE with {other:?}"),
        };
        let (keys, mut rounds) = (size()?, Vec::new());
        for _ in 0..self.arguments.rounds {
            cluster.nodes.clear();
            let start = clock::now_nanos();
            cluster.start_node(1, &[])?;
            wait_for("the node to have all its keys", &mut cluster.nodes, || Ok(size()? >= keys))?;
            rounds.push(clock::since(start).as_secs_f64());
        }
        let measurement =
            format!("restart with {} keys, {}", count(keys as f64), plural(cores.into(), "core"));
        let seconds = median(rounds);
        self.found(measurement, format!("{seconds:.1} s"), json!({ "keys": keys, "seconds": seconds }));
        Ok(())
    }

    fn busy_disk(&mut self) -> Result<()> {
        let rounds = (0..self.arguments.rounds)
            .map(|_| Ok((self.p50_with_busy_disk(1)?, self.p50_with_busy_disk(2)?)));
        let (leads, follows) = rounds.collect::<Result<(Vec<f64>, Vec<f64>)>>()?;
        let (leads, follows) = (median(leads), median(follows));
        self.found(
            "one client, one node's disk saturated".to_owned(),
            format!("p50 {} if it leads, {} if it follows", micros(leads), micros(follows)),
            json!({ "leading_p50_us": leads, "following_p50_us": follows }),
        );
        Ok(())
    }

    /// Node 1 leads the only group. Node `busy` shares its disk with writers that saturate it; the others' files are in memory.
    fn p50_with_busy_disk(&self, busy: u32) -> Result<f64> {
        let memory = tempfile::Builder::new()
            .prefix("logdrive-bench.")
            .tempdir_in("/dev/shm")
            .context("cannot write in /dev/shm")?;
        let places = [1, 2, 3].map(|id| (id != busy).then(|| memory.path().join(id.to_string())));
        let mut cluster = self.cluster(
            &format!(
                "groups = 1\n{SMALL_SEGMENTS}\n[timing]\ndisk_stall_ms = 60000\nbalance_leaders = false"
            ),
            &places,
        )?;
        let mut transfer = Command::new(self.logdrive()?);
        transfer
            .args(format!("group transfer all --to 1 --wait --addr 127.0.0.1:{}", cluster.port).split(' '));
        Process::start("logdrive group transfer", &mut transfer, cluster.directory.path(), Signal::KILL)?
            .succeed(&mut cluster.nodes)?;
        for writer in 0..DISK_WRITERS {
            let script = format!(
                "while dd if=/dev/zero of=busy-{writer} bs=4M count=8 oflag=direct conv=notrunc; do :; done"
            );
            let name = format!("disk writer {writer}");
            cluster.nodes.push(Process::serve(
                &name,
                Command::new("sh").args(["-c", &script]),
                cluster.directory.path(),
            )?);
        }
        let (p50, _) = self.small_writes(&mut cluster, "--clients 1")?;
        ensure!(
            leaders(cluster.port)? == [1],
            "the leader changed during the measurement: repeat it on an idle machine"
        );
        Ok(p50)
    }

    /// The large values overload the disk. They go to 32 of the 1,024 groups. The small writes keep a schedule: a client that waits for
    /// each answer would send most of its writes in the pauses.
    fn beside_large(&mut self, percent: Option<u8>) -> Result<()> {
        let settings = percent.map(|percent| format!("[clients]\nlarge_write_percent = {percent}"));
        let mut cluster = self.cluster(&settings.unwrap_or_default(), &[None, None, None])?;
        if percent.is_some() {
            let mut large = Command::new(child::this_program());
            let options = "--value 1000k --clients 256 --key-count 32 --no-probe --minutes 600 --dir large";
            large.args(format!("run --on 127.0.0.1:{} {options}", cluster.port).split(' '));
            let large = Process::serve("the load of large values", &mut large, cluster.directory.path())?;
            cluster.nodes.insert(0, large);
        }
        let small = "--clients 32 --rate 200";
        // The first round is a warm-up.
        self.small_writes(&mut cluster, small)?;
        let (before, start) = (info(cluster.port, "log_written_bytes")?, clock::now_nanos());
        let (p50, p99) = (0..self.arguments.rounds)
            .map(|_| self.small_writes(&mut cluster, small))
            .collect::<Result<(Vec<f64>, Vec<f64>)>>()?;
        let rate = (info(cluster.port, "log_written_bytes")? - before) / clock::since(start).as_secs_f64();
        let (p50, p99) = (median(p50), median(p99));
        self.found(
            match percent {
                Some(percent) => format!("200 SET/s beside 1 MB values, large_write_percent = {percent}"),
                None => "200 SET/s alone".to_owned(),
            },
            format!("p50 {}; p99 {}; a log writes {}/s", micros(p50), micros(p99), bytes(rate)),
            json!({ "p50_us": p50, "p99_us": p99, "log_bytes_per_s": rate }),
        );
        Ok(())
    }

    fn drives(&mut self, cores: u16) -> Result<()> {
        let (writes, bytes) = (Limit::Writes(self.arguments.iops), Limit::Bytes(DRIVE_BYTES_PER_S));
        let (one_core, _) = self.on_drives(1, 1, writes)?;
        for limit in [writes, bytes] {
            let ((batch, one), (_, two)) =
                (self.on_drives(cores, 1, limit)?, self.on_drives(cores, 2, limit)?);
            let mut ratio = |what: String, ratio: f64| {
                self.found(what, format!("{ratio:.2} x"), json!({ "ratio": ratio }))
            };
            ratio("two such drives against one".to_owned(), two / one);
            if let Limit::Writes(_) = limit {
                ratio(
                    format!("entries per write, {} against 1", plural(cores.into(), "core")),
                    batch / one_core,
                );
            }
        }
        Ok(())
    }

    /// One node with 256 clients, whose logs alone are throttled. Returns the entries per write of a log, and per second.
    fn on_drives(&mut self, cores: u16, drive_count: usize, limit: Limit) -> Result<(f64, f64)> {
        let mut drives = Drives::mount(self.directory, drive_count)?;
        let (roots, seconds) = (json!(drives.roots), self.arguments.seconds);
        let settings = format!(
            "cores = {cores}\ngroups = 64\n{SMALL_SEGMENTS}\nbudget_bytes = '768 MiB'\ndirectories = {roots}"
        );
        let mut cluster = self.cluster(&settings, &[None])?;
        drives.throttle(cluster.nodes[0].id(), limit)?;
        let (port, (value, allowed)) = (
            cluster.port,
            match limit {
                Limit::Writes(rate) => (128, format!("{rate} writes/s")),
                Limit::Bytes(rate) => (4096, format!("{}/s", bytes(rate as f64))),
            },
        );
        // A connection answers in order, so each client has its own.
        let load =
            format!("--on 127.0.0.1:{port} --clients 256 --connections 256 --value {value} --key-count 1024");
        let mut rounds = Vec::new();
        for _ in 0..self.arguments.rounds {
            let (entries, writes) = (info(port, "proposals")?, info(port, "log_writes")?);
            let options = format!("{load} --warmup 1 --seconds {seconds}");
            let result = run_load(&options, None, cluster.directory.path(), seconds, &mut cluster.nodes)?;
            let batch = (info(port, "proposals")? - entries) / (info(port, "log_writes")? - writes);
            rounds.push([batch, number(&result, "/committed_per_s")?, number(&result, "/latency_us/p50")?]);
        }
        let [batch, rate, p50] = [0, 1, 2].map(|at| median(rounds.iter().map(|round| round[at]).collect()));
        self.found(
            format!(
                "{} on {} with {allowed}",
                plural(cores.into(), "core"),
                plural(drive_count as u64, "drive")
            ),
            format!("{} SET/s; p50 {}; {batch:.1} entries per write", count(rate), micros(p50)),
            json!({ "per_s": rate, "p50_us": p50, "entries_per_write": batch }),
        );
        Ok((batch, rate))
    }

    fn instructions(&mut self, groups: u32) -> Result<()> {
        let (instructions, _) =
            self.per_entry(&format!("--groups {groups} --clients 512 --segments 4"), [0.1, 0.6])?;
        self.found(
            format!("{} under callgrind", plural(groups.into(), "group")),
            format!("{} instructions per entry", count(instructions)),
            json!({ "instructions_per_entry": instructions }),
        );
        Ok(())
    }

    /// Every core has the same number of groups and clients. The ratios compare with the first size.
    fn scaling(&mut self, sizes: &[u16]) -> Result<()> {
        let (mut first, segments) = (None, 6 + self.arguments.clients_per_core.div_ceil(32));
        for &cores in sizes {
            let (groups, clients) =
                (u32::from(cores) * 63, u32::from(cores) * 3 * self.arguments.clients_per_core);
            let options = format!(
                "--cores-per-node {cores} --groups {groups} --clients {clients} --segment-mib 2 --segments {segments}"
            );
            let (instructions, log_bytes) = self.per_entry(&options, [0.1, 0.2])?;
            let (first_instructions, first_bytes) = *first.get_or_insert((instructions, log_bytes));
            let ratios = (instructions / first_instructions, log_bytes / first_bytes);
            self.found(
                format!("three nodes of {} under callgrind", plural(cores.into(), "core")),
                format!(
                    "{} instructions per entry ({:.2} x); {log_bytes:.0} bytes in each log ({:.2} x)",
                    count(instructions),
                    ratios.0,
                    ratios.1
                ),
                json!({ "instructions_per_entry": instructions, "log_bytes_per_entry": log_bytes }),
            );
        }
        Ok(())
    }

    /// The instructions of three nodes and the bytes of one log, for an entry. The difference between a short and a long run leaves out
    /// the start. Their seconds are simulated.
    fn per_entry(&self, options: &str, [short, long]: [f64; 2]) -> Result<(f64, f64)> {
        let measure = |seconds: f64| -> Result<[f64; 3]> {
            let directory = tempfile::tempdir_in(self.directory)?;
            let (directory, mut command) = (directory.path(), Command::new("valgrind"));
            command
                .args(["--tool=callgrind", "--vgdb=no", "--callgrind-out-file=counts"])
                .arg(child::this_program());
            let fixed = "--lockstep --warmup 0 --dir data --json result.json";
            command.args(format!("core {options} --seconds {seconds} {fixed}").split(' '));
            let process = Process::start("valgrind", &mut command, directory, Signal::KILL)?;
            let result = process.result(Some(&directory.join("result.json")), seconds, &mut []);
            let result = result.context("no result under callgrind, which needs a release build")?;
            let counts =
                std::fs::read_to_string(directory.join("counts")).context("callgrind wrote no counts")?;
            let total = counts.lines().find_map(|line| line.strip_prefix("summary: ")?.trim().parse().ok());
            let log_bytes = number(&result, "/log/bytes_per_s")? * number(&result, "/seconds")? / 3.0;
            Ok([
                total.context("callgrind wrote no summary")?,
                log_bytes,
                number(&result, "/check/acknowledged")?,
            ])
        };
        let (short, long) = (measure(short)?, measure(long)?);
        let [instructions, log_bytes, entries] = std::array::from_fn(|at| long[at] - short[at]);
        ensure!(entries > 0.0, "the longer run committed no more than the shorter");
        Ok((instructions / entries, log_bytes / entries))
    }

    fn logdrive(&self) -> Result<&Path> {
        self.logdrive
            .as_deref()
            .context("there is no program `logdrive`: run `cargo build --release`, or use --logdrive")
    }

    fn cluster(&self, settings: &str, places: &[Option<PathBuf>]) -> Result<Cluster> {
        let cluster = Cluster::start(self.logdrive()?, self.directory, settings, places)?;
        sleep(Duration::from_secs_f64(self.arguments.idle_seconds))?;
        Ok(cluster)
    }

    /// The first node's CPU time while `work` is repeated.
    fn percent_of_core(&self, cluster: &mut Cluster, mut work: impl FnMut() -> Result<()>) -> Result<f64> {
        let (start, before) = (clock::now_nanos(), cluster.cpu_seconds()?);
        while clock::since(start).as_secs_f64() < self.arguments.idle_seconds {
            work()?;
        }
        cluster.nodes.iter_mut().try_for_each(Process::ensure_running)?;
        Ok(100.0 * (cluster.cpu_seconds()? - before) / clock::since(start).as_secs_f64())
    }

    /// The p50 and p99 of a client that writes a few keys.
    fn small_writes(&self, cluster: &mut Cluster, load: &str) -> Result<(f64, f64)> {
        let seconds = self.arguments.seconds;
        let options =
            format!("--on 127.0.0.1:{} {load} --key-count 4 --warmup 1 --seconds {seconds}", cluster.port);
        let result = run_load(&options, None, cluster.directory.path(), seconds, &mut cluster.nodes)?;
        Ok((number(&result, "/latency_us/p50")?, number(&result, "/latency_us/p99")?))
    }

    fn found(&mut self, measurement: String, result: String, figures: Value) {
        terminal::note(&format!("{measurement}: {result}"));
        self.findings.push(Finding { measurement, result, figures });
    }
}

fn number(result: &Value, field: &str) -> Result<f64> {
    result
        .pointer(field)
        .and_then(Value::as_f64)
        .with_context(|| format!("the result of `run` has no {field}"))
}
