//! How many cores the machine has room for, and which CPUs they run on.

use std::collections::BTreeMap;
use std::io;

use glommio::{CpuLocation, CpuSet};

use crate::runtime::base::start_error::SettingsError;

const WORD_BITS: usize = libc::c_ulong::BITS as usize;
/// The most CPUs that Linux supports.
const CPUS_MAX: usize = 8192;

type Mask = [libc::c_ulong; CPUS_MAX / WORD_BITS];

/// The most cores that a node takes by itself.
const AUTO_CORES_MAX: usize = 256;

/// The number of cores that [`StartOptions::auto_cores`](crate::runtime::StartOptions::auto_cores) starts: one for each CPU in the calling
/// thread's affinity mask, but no more than the whole CPUs in the quota of its cgroups (v1 or v2). It is from 1 to 256. With
/// `pin_from`, the CPUs below that number do not count.
pub fn available_cores(pin_from: Option<usize>) -> u16 {
    let usable = std::thread::available_parallelism().map_or(1, usize::from);
    let pinnable = pin_from.map(|first| allowed_cpus().into_iter().filter(|cpu| *cpu >= first).count());
    usable.min(pinnable.unwrap_or(usable)).clamp(1, AUTO_CORES_MAX) as u16
}

/// As [`pinned_cpus`], in the order of the machine's topology, if that is known.
pub(super) fn cpus_by_topology(first: usize, cores: u16) -> Result<Vec<usize>, SettingsError> {
    let (allowed, online) = (allowed_cpus(), CpuSet::online().into_iter().flatten());
    let cpus = in_topology_order(online.filter(|it| it.cpu >= first && allowed.contains(&it.cpu)).collect());
    cpus.get(..cores.into()).map_or_else(|| pinned_cpus(first, cores), |cpus| Ok(cpus.to_vec()))
}

/// Every physical core comes before any second thread of one. Within those, a NUMA node is filled before the next, because the cores
/// pass requests to each other.
fn in_topology_order(mut cpus: Vec<CpuLocation>) -> Vec<usize> {
    cpus.sort_unstable_by_key(|it| it.cpu);
    let mut siblings = BTreeMap::new();
    let rank = |it: CpuLocation| {
        let taken = siblings.entry((it.numa_node, it.package, it.core)).and_modify(|n| *n += 1).or_insert(0);
        (*taken, it.numa_node, it.package, it.cpu)
    };
    let mut ranked: Vec<_> = cpus.into_iter().map(rank).collect();
    ranked.sort_unstable();
    ranked.into_iter().map(|(.., cpu)| cpu).collect()
}

/// The CPU of each core, for [`NodeSettings::pin_from`](crate::runtime::NodeSettings::pin_from): the lowest that the calling thread may
/// use, from CPU `first` on. So 0 suits any container. With the CPU set 4, 5, 8 and 9, two cores from 0 get 4 and 5, and from 5 they get 5 and 8.
///
/// No affinity mask has the CPUs of `isolcpus` by default. They count as allowed, unless the process's CPU set excludes them.
pub fn pinned_cpus(first: usize, cores: u16) -> Result<Vec<usize>, SettingsError> {
    choose(&allowed_cpus(), &isolated_cpus(), first, cores)
}

fn choose(
    allowed: &[usize],
    isolated: &[usize],
    first: usize,
    cores: u16,
) -> Result<Vec<usize>, SettingsError> {
    // Others may depend on isolated CPUs, so they are taken only if their numbers were asked for.
    let named = isolated.iter().filter(|cpu| **cpu < first.saturating_add(cores.into()));
    let mut cpus: Vec<usize> = allowed.iter().chain(named).copied().filter(|cpu| *cpu >= first).collect();
    cpus.sort_unstable();
    cpus.dedup();
    cpus.truncate(cores.into());
    if cpus.len() < cores.into() {
        return Err(SettingsError::Pinning { first, cores, cpus: allowed.len() });
    }
    Ok(cpus)
}

/// Pins the calling thread.
pub(super) fn pin_to(cpu: usize) -> io::Result<()> {
    set_affinity(&[cpu])
        .map_err(|error| io::Error::new(error.kind(), format!("cannot pin it to CPU {cpu}: {error}")))
}

fn set_affinity(cpus: &[usize]) -> io::Result<()> {
    let mut mask: Mask = [0; _];
    for cpu in cpus.iter().filter(|cpu| **cpu < CPUS_MAX) {
        mask[cpu / WORD_BITS] |= 1 << (cpu % WORD_BITS);
    }
    // SAFETY: a CPU set is an array of such words, and the call reads only the given size (sched_setaffinity(2)).
    match unsafe { libc::sched_setaffinity(0, size_of::<Mask>(), mask.as_ptr().cast()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The calling thread's affinity mask; empty if a filter forbids asking.
fn allowed_cpus() -> Vec<usize> {
    let mut mask: Mask = [0; _];
    // SAFETY: as above, and the call writes only the given size.
    unsafe { libc::sched_getaffinity(0, size_of::<Mask>(), mask.as_mut_ptr().cast()) };
    (0..CPUS_MAX).filter(|cpu| mask[cpu / WORD_BITS] & (1 << (cpu % WORD_BITS)) != 0).collect()
}

/// The isolated CPUs that the kernel lets this process have. A thread of its own finds that out by trying.
fn isolated_cpus() -> Vec<usize> {
    let cpus = parse_list(&std::fs::read_to_string("/sys/devices/system/cpu/isolated").unwrap_or_default());
    if cpus.is_empty() {
        return cpus;
    }
    let trial = std::thread::Builder::new().spawn(move || set_affinity(&cpus).map(|()| allowed_cpus()).ok());
    trial.ok().and_then(|trial| trial.join().ok()?).unwrap_or_default()
}

/// Reads a list such as `2-3,7`.
fn parse_list(list: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (low, high) = part.split_once('-').unwrap_or((part, part));
        Some(low.parse::<usize>().ok()?..=high.parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn physical_cores_come_first_and_fill_a_numa_node() {
        let order = |cpus, place: fn(usize) -> (usize, usize)| {
            let locate = |cpu| {
                let (numa_node, core) = place(cpu);
                CpuLocation { cpu, core, package: numa_node, numa_node }
            };
            in_topology_order(parse_list(cpus).into_iter().rev().map(locate).collect())
        };
        assert_eq!(order("0-7", |cpu| (cpu / 4, cpu / 2)), [0, 2, 4, 6, 1, 3, 5, 7]);
        assert_eq!(order("0-7", |cpu| (cpu % 2, cpu % 4)), [0, 2, 1, 3, 4, 6, 5, 7]);
        // A thread whose sibling is not allowed has its core to itself.
        assert_eq!(order("1-4", |cpu| (0, cpu / 2)), [1, 2, 4, 3]);
    }

    #[test]
    fn available_cores_follow_the_affinity_mask() {
        let confined = std::thread::spawn(|| {
            let last = *allowed_cpus().last().unwrap();
            assert_eq!(available_cores(Some(last)), 1);
            pin_to(last).unwrap();
            assert_eq!((available_cores(None), cpus_by_topology(0, 1)), (1, Ok(vec![last])));
            assert!(cpus_by_topology(last, 8_000).is_err());
        });
        confined.join().unwrap();
    }

    #[test]
    fn cores_get_allowed_cpus_from_the_first_on() {
        let two =
            |allowed, isolated, first| choose(&parse_list(allowed), &parse_list(isolated), first, 2).ok();
        assert_eq!(two("0-7", "\n", 2), Some(vec![2, 3]));
        assert_eq!(two("4-5,8-9", "", 0), Some(vec![4, 5]));
        assert_eq!(two("4-5,8-9", "", 5), Some(vec![5, 8]));
        assert_eq!(two("4-5,8-9", "", 9), None);
        assert_eq!(two("0-1,4-7", "2-3\n", 2), Some(vec![2, 3]));
        assert_eq!(two("4-7", "2-3", 0), Some(vec![4, 5]));
        assert_eq!(two("0-7", "", usize::MAX), None);
    }
}
