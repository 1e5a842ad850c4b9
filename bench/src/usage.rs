//! CPU usage of this process and of the whole machine.

use std::mem::MaybeUninit;
use std::path::Path;

use serde::Serialize;

/// CPU seconds of all threads of this process.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct ProcessCpu {
    pub(crate) user: f64,
    pub(crate) system: f64,
}

impl ProcessCpu {
    pub(crate) fn now() -> ProcessCpu {
        let mut usage = MaybeUninit::<libc::rusage>::zeroed();
        // SAFETY: getrusage fills the one struct it is given.
        let result = unsafe { libc::getrusage(libc::RUSAGE_SELF, usage.as_mut_ptr()) };
        if result != 0 {
            return ProcessCpu::default();
        }
        // SAFETY: the call succeeded, and an all-zero rusage is valid anyway.
        let usage = unsafe { usage.assume_init() };
        let seconds = |t: libc::timeval| t.tv_sec as f64 + t.tv_usec as f64 / 1e6;
        ProcessCpu { user: seconds(usage.ru_utime), system: seconds(usage.ru_stime) }
    }

    pub(crate) fn total(self) -> f64 {
        self.user + self.system
    }

    fn since(self, earlier: ProcessCpu) -> ProcessCpu {
        ProcessCpu { user: self.user - earlier.user, system: self.system - earlier.system }
    }
}

/// The machine's counters of CPU time (proc_stat(5)), in ticks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct MachineTicks {
    busy: u64,
    idle: u64,
    steal: u64,
}

/// Parses the `cpu` line: user nice system idle iowait irq softirq steal. User time includes guest time.
fn parse_stat(text: &str) -> Option<MachineTicks> {
    let line = text.lines().find(|l| l.starts_with("cpu "))?;
    let fields: Vec<u64> = line.split_ascii_whitespace().skip(1).map_while(|f| f.parse().ok()).collect();
    let at = |n: usize| fields.get(n).copied().unwrap_or(0);
    if fields.len() < 4 {
        return None;
    }
    Some(MachineTicks { busy: at(0) + at(1) + at(2) + at(5) + at(6), idle: at(3) + at(4), steal: at(7) })
}

/// A sample of the process's and the machine's counters.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    process: ProcessCpu,
    machine: Option<MachineTicks>,
}

impl Usage {
    pub(crate) fn now() -> Usage {
        let machine = std::fs::read_to_string("/proc/stat").ok().and_then(|text| parse_stat(&text));
        Usage { process: ProcessCpu::now(), machine }
    }

    /// The usage between `earlier` and this sample.
    pub(crate) fn since(&self, earlier: &Usage) -> CpuUse {
        let ours = self.process.since(earlier.process);
        let share = |before: MachineTicks, after: MachineTicks| {
            let delta = |get: fn(MachineTicks) -> u64| get(after).saturating_sub(get(before)) as f64;
            let (busy, idle, steal) = (delta(|t| t.busy), delta(|t| t.idle), delta(|t| t.steal));
            let all = (busy + idle + steal).max(1.0);
            let own = ours.total() * ticks_per_second();
            MachineUse {
                ours_percent: 100.0 * own.min(busy) / all,
                others_percent: 100.0 * (busy - own).max(0.0) / all,
                idle_percent: 100.0 * idle / all,
                stolen_percent: 100.0 * steal / all,
            }
        };
        let machine = earlier.machine.zip(self.machine).map(|(before, after)| share(before, after));
        CpuUse { user_seconds: ours.user, system_seconds: ours.system, machine }
    }
}

/// The machine's busy and total CPU time, in ticks.
pub(crate) fn machine_ticks() -> Option<(f64, f64)> {
    let MachineTicks { busy, idle, steal } = parse_stat(&std::fs::read_to_string("/proc/stat").ok()?)?;
    Some(((busy + steal) as f64, (busy + idle + steal) as f64))
}

/// The CPU seconds of a process's threads whose name is `prefix` and a number, in the order of their ids.
pub(crate) fn thread_seconds(process: &Path, prefix: &str) -> Vec<f64> {
    let seconds = |task: std::fs::DirEntry| {
        let name = std::fs::read_to_string(task.path().join("comm")).ok()?;
        name.trim_end().strip_prefix(prefix)?.parse::<u16>().ok()?;
        cpu_seconds(&task.path())
    };
    std::fs::read_dir(process.join("task")).into_iter().flatten().flatten().filter_map(seconds).collect()
}

/// The CPU seconds of the process or thread that has this directory in /proc.
pub(crate) fn cpu_seconds(directory: &Path) -> Option<f64> {
    Some(stat(directory)?.iter().skip(11).take(2).sum::<f64>() / ticks_per_second())
}

/// The fields of proc_pid_stat(5) after the name.
fn stat(directory: &Path) -> Option<Vec<f64>> {
    let stat = std::fs::read_to_string(directory.join("stat")).ok()?;
    Some(stat.rsplit_once(") ")?.1.split(' ').map(|field| field.parse().unwrap_or(0.0)).collect())
}

/// The CPU ticks of the benchmark on this machine: its first process, and all that this has started.
pub(crate) fn benchmark_ticks() -> f64 {
    fn with_children(id: u32) -> f64 {
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children")).unwrap_or_default();
        let own = stat(format!("/proc/{id}").as_ref()).unwrap_or_default().into_iter().skip(11).take(4);
        own.chain(children.split(' ').flat_map(str::parse).map(with_children)).sum()
    }
    let program = |id: u32| std::fs::read_link(format!("/proc/{id}/exe")).ok();
    let parent = |id: &u32| {
        let parent = *stat(format!("/proc/{id}").as_ref())?.get(1)? as u32;
        (program(parent)? == program(*id)?).then_some(parent)
    };
    std::iter::successors(Some(std::process::id()), parent).last().map_or(0.0, with_children)
}

/// The number after `name` in a file of /proc.
pub(crate) fn field(file: &Path, name: &str) -> Option<f64> {
    std::fs::read_to_string(file)
        .ok()?
        .split_whitespace()
        .skip_while(|word| *word != name)
        .nth(1)?
        .parse()
        .ok()
}

/// The bytes that were written to the block device under a directory, by anyone.
pub(crate) fn device_written_bytes(directory: &Path) -> Option<f64> {
    let device = rustix::fs::stat(directory).ok()?.st_dev;
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    Some(stat.split_ascii_whitespace().nth(6)?.parse::<f64>().ok()? * 512.0)
}

/// The counters of a network interface.
#[derive(Clone, Copy, Debug, Serialize, serde::Deserialize)]
pub(crate) struct Traffic {
    pub(crate) received_bytes: f64,
    pub(crate) sent_bytes: f64,
    /// What it carries in each direction, if it says.
    pub(crate) bytes_per_s_max: Option<f64>,
}

/// The traffic of each network interface except loopback, by name.
pub(crate) fn traffic() -> std::collections::BTreeMap<String, Traffic> {
    let interface = |line: &str| {
        let (name, counts) = line.trim_start().split_once(':').filter(|(name, _)| *name != "lo")?;
        let counts: Vec<f64> = counts.split_ascii_whitespace().flat_map(str::parse).collect();
        let megabits = std::fs::read_to_string(format!("/sys/class/net/{name}/speed")).ok();
        let megabits = megabits.and_then(|text| text.trim().parse::<f64>().ok()).filter(|speed| *speed > 0.0);
        let (received_bytes, sent_bytes) = (*counts.first()?, *counts.get(8)?);
        Some((
            name.to_owned(),
            Traffic { received_bytes, sent_bytes, bytes_per_s_max: megabits.map(|m| m * 125_000.0) },
        ))
    };
    std::fs::read_to_string("/proc/net/dev").unwrap_or_default().lines().filter_map(interface).collect()
}

fn ticks_per_second() -> f64 {
    // SAFETY: sysconf takes no pointers.
    let ticks = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
    if ticks > 0 { ticks as f64 } else { 100.0 }
}

/// CPU usage over an interval.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct CpuUse {
    pub(crate) user_seconds: f64,
    pub(crate) system_seconds: f64,
    /// `None` if /proc/stat is unavailable.
    pub(crate) machine: Option<MachineUse>,
}

impl CpuUse {
    pub(crate) fn seconds(&self) -> f64 {
        self.user_seconds + self.system_seconds
    }
}

/// Percentages of the machine's total CPU time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub(crate) struct MachineUse {
    pub(crate) ours_percent: f64,
    /// Other processes, kernel threads and interrupts; the last two may be working for this process.
    pub(crate) others_percent: f64,
    pub(crate) idle_percent: f64,
    /// Taken by the hypervisor.
    pub(crate) stolen_percent: f64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_the_cpu_line() {
        let text = "cpu  10 1 20 300 40 2 3 5 0 0\ncpu0 1 2 3 4\n";
        assert_eq!(parse_stat(text), Some(MachineTicks { busy: 36, idle: 340, steal: 5 }));
        assert_eq!(parse_stat("cpu0 1 2 3 4\n"), None);
        assert_eq!(parse_stat("cpu  1 2\n"), None);
    }

    #[test]
    fn cpu_shares_sum_to_100_percent() {
        let ticks = |busy, idle, steal| Some(MachineTicks { busy, idle, steal });
        let before = Usage { process: ProcessCpu::default(), machine: ticks(0, 0, 0) };
        let process = ProcessCpu { user: 30.0 / ticks_per_second(), system: 20.0 / ticks_per_second() };
        let after = Usage { process, machine: ticks(80, 15, 5) };
        let machine = after.since(&before).machine.unwrap();
        let near = |value: f64, wanted: f64| (value - wanted).abs() < 1e-6;
        assert!(near(machine.ours_percent, 50.0), "{machine:?}");
        assert!(near(machine.others_percent, 30.0), "{machine:?}");
        assert!(near(machine.idle_percent, 15.0), "{machine:?}");
        assert!(near(machine.stolen_percent, 5.0), "{machine:?}");
    }
}
