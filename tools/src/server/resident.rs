//! Holds the resident size to the memory limit.
//!
//! The limit is compared with the bytes allocated, but the kernel kills by pages. The allocator rounds sizes up, keeps freed pages for a
//! while, and cannot give away a page that holds one live key. Near the limit, a thread returns what it can to the kernel, and counts the
//! rest as memory in use. Counting all of it would keep a node full after scattered deletes, although new keys could take their place. So
//! the share that counts rises with the resident size.

use std::time::Duration;

use logdrive_server::memory;
use logdrive_support::allocator;

/// The resident size, in percent of the limit, from which unallocated memory counts in part, and from which it counts in full.
const COUNTS_FROM_PERCENT: u64 = 90;
const COUNTS_FULLY_PERCENT: u64 = 106;
/// Clients cannot take a node this far above its limit, but the keys that it loads can. By default the kernel kills it at 133 %.
const WARNS_FROM_PERCENT: u64 = 120;
/// Below this limit, huge pages are never used. Each thread leaves some of them nearly empty, and the allocator cannot return the empty
/// parts. Some 80 MiB of those would keep a small node full for good.
const HUGE_PAGES_FROM_LIMIT: u64 = 512 << 20;
/// The resident size must grow by this much to count as growing.
const STEP_BYTES: u64 = 1 << 20;
/// The thread sleeps no longer than it takes to reach the limit at this rate.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// The pause near the limit, while the resident size stands still.
const PAUSE_STEADY: Duration = Duration::from_millis(40);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Starts the thread, which runs as long as the process. A limit of 0 needs none.
pub(super) fn watch(limit: u64) -> std::io::Result<()> {
    if limit == 0 {
        return Ok(());
    }
    allocator::allow_huge_pages(limit >= HUGE_PAGES_FROM_LIMIT);
    let (mut resident, mut has_warned) = (0, false);
    let follow = move || {
        loop {
            let pause = step(&mut resident, limit);
            if !has_warned && resident / WARNS_FROM_PERCENT > limit / 100 {
                has_warned = true;
                tracing::warn!(
                    resident_bytes = resident,
                    memory_bytes_max = limit,
                    "the node is far above its memory limit, and the kernel may kill it. Give it more memory; if its keys are in memory, see also docs/operate/store.md"
                );
            }
            std::thread::sleep(pause);
        }
    };
    std::thread::Builder::new().name("memory".to_owned()).spawn(follow).map(drop)
}

/// Measures the resident size again, and returns the pause before the next time.
fn step(resident: &mut u64, limit: u64) -> Duration {
    let (near, before) = (limit / 4 * 3, std::mem::replace(resident, memory::private_bytes()));
    let is_growing = *resident >= before + STEP_BYTES;
    if *resident > limit / 100 * COUNTS_FROM_PERCENT {
        allocator::release_free_pages();
        *resident = memory::private_bytes();
    }
    if limit >= HUGE_PAGES_FROM_LIMIT && (before < near) != (*resident < near) {
        // A huge page is resident as a whole, however little of it is used.
        allocator::allow_huge_pages(*resident < near);
    }
    memory::set_overhead(overhead(*resident, allocator::used_bytes(), limit));
    let ahead = Duration::from_millis(near.saturating_sub(*resident) / GROWTH_BYTES_PER_MS);
    ahead.clamp(if is_growing { PAUSE_MIN } else { PAUSE_STEADY }, PAUSE_MAX)
}

/// The part of the resident but unallocated memory that counts as in use.
fn overhead(resident: u64, allocated: u64, limit: u64) -> u64 {
    let from = limit / 100 * COUNTS_FROM_PERCENT;
    let span = (limit / 100 * (COUNTS_FULLY_PERCENT - COUNTS_FROM_PERCENT)).max(1);
    let reached = resident.saturating_sub(from).min(span);
    (u128::from(resident.saturating_sub(allocated)) * u128::from(reached) / u128::from(span)) as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_memory_can_be_reused_but_resident_size_stays_capped() {
        let is_full = |resident, allocated| allocated + overhead(resident, allocated, 1_000) > 1_000;
        assert!(!is_full(900, 100) && !is_full(1_000, 870));
        assert!(is_full(1_030, 900), "sizes were rounded up");
        assert!(
            !is_full(1_030, 300) && !is_full(1_030, 800),
            "scattered keys were deleted, and others took their place"
        );
        assert!(is_full(1_060, 330), "larger values did not fit into the holes");
    }
}
