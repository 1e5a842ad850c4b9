//! Measures the memory that this process uses, and the memory available to it.

use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// The function that reports the bytes in use.
static GAUGE: OnceLock<fn() -> u64> = OnceLock::new();

/// Registers an allocator's count of the bytes in use. Resident size is a poor substitute: allocators retain freed memory, so a
/// node would still look full after its keys were deleted. Only the first call has an effect.
pub fn measure_with(gauge: fn() -> u64) {
    let _ = GAUGE.set(gauge);
}

/// Resident memory that is not allocated, but that counts against the limit.
static OVERHEAD: AtomicU64 = AtomicU64::new(0);

/// Adds memory that the allocator can neither reuse nor give back to the bytes in use.
pub fn set_overhead(bytes: u64) {
    OVERHEAD.store(bytes, Ordering::Relaxed);
    COMPACTIONS.review(used_bytes(), bytes, LIMIT.load(Ordering::Relaxed));
}

/// The bytes in use above which the node is full.
pub static LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);

/// A compaction is worth trying once the overhead has changed by the limit divided by this.
const COMPACTION_DIVISOR: u64 = 64;

/// Decides when the state machines move their keys together.
struct Compactions {
    wanted: AtomicU64,
    /// The overhead when the last one was wanted.
    overhead: AtomicU64,
}

static COMPACTIONS: Compactions = Compactions::new();

impl Compactions {
    const fn new() -> Compactions {
        Compactions { wanted: AtomicU64::new(0), overhead: AtomicU64::new(0) }
    }

    /// A full node wants one after deletes have raised the overhead, and a further one as long as the last has lowered it.
    fn review(&self, used: u64, overhead: u64, limit: u64) {
        if used > limit
            && overhead.abs_diff(self.overhead.load(Ordering::Relaxed)) > limit / COMPACTION_DIVISOR
        {
            self.overhead.store(overhead, Ordering::Relaxed);
            self.wanted.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A number that rises whenever the keys should be compacted.
#[inline]
pub fn compactions_wanted() -> u64 {
    COMPACTIONS.wanted.load(Ordering::Relaxed)
}

/// The bytes in use. Falls back to the resident size if [`measure_with`] was not called.
#[inline]
pub fn used_bytes() -> u64 {
    GAUGE.get().map_or_else(resident_bytes, |gauge| gauge() + OVERHEAD.load(Ordering::Relaxed))
}

/// How long all cores use one measurement, in microseconds.
const SAMPLE_LIFE_US: u64 = 1_000;

/// The latest measurement. Each one takes a cache line from every thread that allocates, so the cores do not all make their own.
#[repr(align(128))]
struct Sample {
    bytes: AtomicU64,
    expires_us: AtomicU64,
}

static SAMPLE: Sample = Sample::new();

impl Sample {
    const fn new() -> Sample {
        Sample { bytes: AtomicU64::new(0), expires_us: AtomicU64::new(0) }
    }

    #[inline]
    fn get(&self, now_us: u64, gauge: impl FnOnce() -> u64) -> u64 {
        // Only the first core to notice measures again.
        let (expires_us, next_us) = (self.expires_us.load(Ordering::Relaxed), now_us + SAMPLE_LIFE_US);
        if now_us >= expires_us
            && self
                .expires_us
                .compare_exchange(expires_us, next_us, Ordering::Relaxed, Ordering::Relaxed)
                .is_ok()
        {
            self.bytes.store(gauge(), Ordering::Relaxed);
        }
        self.bytes.load(Ordering::Relaxed)
    }
}

/// [`used_bytes`] as some core has found it within the last millisecond. For periodic checks.
#[allow(clippy::disallowed_methods, reason = "the measurement is of the real process")]
#[inline]
pub fn recent_bytes() -> u64 {
    static START: OnceLock<Instant> = OnceLock::new();
    SAMPLE.get(START.get_or_init(Instant::now).elapsed().as_micros() as u64, used_bytes)
}

/// [`used_bytes`] after a large change, which [`recent_bytes`] then includes too.
#[inline]
pub fn measure() -> u64 {
    let bytes = used_bytes();
    SAMPLE.bytes.store(bytes, Ordering::Relaxed);
    bytes
}

/// The function that counts allocations.
static ALLOCATIONS: OnceLock<fn() -> u64> = OnceLock::new();

/// Registers an allocator's count of its allocations, for INFO. Only the first call has an effect.
pub fn count_allocations_with(counter: fn() -> u64) {
    let _ = ALLOCATIONS.set(counter);
}

/// The number of allocations so far, or 0 if nothing counts them.
pub fn allocations() -> u64 {
    ALLOCATIONS.get().map_or(0, |counter| counter())
}

/// The resident size of this process, or 0 if it is unavailable.
pub fn resident_bytes() -> u64 {
    pages_bytes(|resident, _| resident)
}

/// The resident size without mapped files, which the kernel can drop instead of killing the process.
pub fn private_bytes() -> u64 {
    pages_bytes(u64::saturating_sub)
}

/// `count` gets the resident pages, and those of them that belong to files.
fn pages_bytes(count: fn(u64, u64) -> u64) -> u64 {
    // Reading from procfs never waits for a disk.
    let Ok(text) = std::fs::read_to_string("/proc/self/statm") else { return 0 };
    let field = |n| text.split(' ').nth(n).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    let pages = count(field(1), field(2));
    // rustix would read the kernel's auxiliary vector, and crash under Valgrind.
    // SAFETY: `sysconf` accepts any name.
    pages * u64::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(0)
}

/// The machine's memory, or the cgroup's limit if that is lower. `memory.high` is a limit too: the kernel throttles a process above it.
pub fn available_bytes() -> Option<u64> {
    let machine = std::fs::read_to_string("/proc/meminfo").ok().and_then(|text| {
        let total = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        number(total.trim_end_matches("kB")).map(|kib| kib * 1024)
    });
    let groups = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = groups.lines().filter_map(|line| group_limit(Path::new("/sys/fs/cgroup"), line));
    limits.chain(machine).min()
}

/// The lowest memory limit of the group in a line of /proc/self/cgroup, and of its ancestors.
fn group_limit(mount: &Path, line: &str) -> Option<u64> {
    let mut fields = line.splitn(3, ':');
    let (_, controllers, group) = (fields.next()?, fields.next()?, fields.next()?);
    let (root, files) = match controllers {
        "" => (mount.to_owned(), &["memory.max", "memory.high"][..]),
        _ if controllers.split(',').any(|name| name == "memory") => {
            (mount.join("memory"), &["memory.limit_in_bytes"][..])
        }
        _ => return None,
    };
    // Inside a container the path may be the host's, in which case only the root exists.
    let groups = Path::new(group.trim_start_matches('/')).ancestors().map(|group| root.join(group));
    let paths = groups.flat_map(|group| files.iter().map(move |file| group.join(file)));
    paths.filter_map(|path| number(&std::fs::read_to_string(path).ok()?)).min()
}

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_measurement_serves_all_cores_for_a_millisecond() {
        let sample = Sample::new();
        let seen = [0, 1, 999, 1_000, 1_999, 5_000].map(|now_us| sample.get(now_us, || now_us + 7));
        assert_eq!(seen, [7, 7, 7, 1_007, 1_007, 5_007]);
    }

    #[test]
    fn full_node_compacts_only_while_its_overhead_changes() {
        let compactions = Compactions::new();
        let steps =
            [(900, 300), (1_010, 5), (1_010, 300), (1_010, 305), (1_010, 200), (1_010, 200), (1_010, 400)];
        let wanted = steps.map(|(used, overhead)| {
            compactions.review(used, overhead, 1_000);
            compactions.wanted.load(Ordering::Relaxed)
        });
        assert_eq!(wanted, [0, 0, 1, 1, 2, 2, 3]);
    }

    #[test]
    fn memory_size_and_cgroup_are_detected() {
        assert!(available_bytes().is_some_and(|bytes| bytes > 16 << 20));
        assert!(used_bytes() > 1 << 20);
        let mount = tempfile::tempdir().unwrap();
        for (file, limit) in [
            ("memory.max", "900\n"),
            ("a/memory.high", "500\n"),
            ("a/b/memory.high", "max\n"),
            ("a/b/memory.max", "700\n"),
            ("memory/x/memory.limit_in_bytes", "300\n"),
        ] {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, limit).unwrap();
        }
        let lines = ["0::/a/b", "0::/of/the/host", "4:cpu,memory:/x", "3:cpuset:/"];
        assert_eq!(
            lines.map(|line| group_limit(mount.path(), line)),
            [Some(500), Some(900), Some(300), None]
        );
    }
}
