//! The binaries' allocator: mimalloc with usage accounting. The libraries leave that choice to the embedding program.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::ffi::c_long;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};

use libmimalloc_sys::{mi_collect, mi_option_get, mi_option_set, mi_option_t};
use mimalloc::MiMalloc;

/// The C library's allocator walks thousands of freed blocks before a large allocation. That stalls a core for milliseconds when
/// snapshot views of large groups are created and dropped.
#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Wraps mimalloc and counts the bytes in use.
struct Counting;

/// The first threads to allocate, which include the cores, each get a counter of their own. All later ones share one more.
const OWN_COUNTS: usize = 1_024;

/// Bytes in use, and allocations.
#[repr(align(128))]
struct Count(AtomicI64, AtomicI64);

static ALLOCATED: [Count; OWN_COUNTS + 1] =
    [const { Count(AtomicI64::new(0), AtomicI64::new(0)) }; OWN_COUNTS + 1];
static THREADS: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    /// The index of this thread's counter.
    static COUNTER_INDEX: Cell<usize> = const { Cell::new(usize::MAX) };
}

fn count(bytes: i64) {
    let mine = COUNTER_INDEX.try_with(|mine| {
        if mine.get() == usize::MAX {
            mine.set(THREADS.fetch_add(1, Ordering::Relaxed).min(OWN_COUNTS));
        }
        mine.get()
    });
    // An exiting thread can free memory after its thread-locals are destroyed.
    let index = mine.unwrap_or(OWN_COUNTS);
    let (Count(count, allocations), more) = (&ALLOCATED[index], i64::from(bytes > 0));
    if index < OWN_COUNTS {
        // An atomic addition would wait for all earlier stores, which often miss the cache.
        count.store(count.load(Ordering::Relaxed) + bytes, Ordering::Relaxed);
        allocations.store(allocations.load(Ordering::Relaxed) + more, Ordering::Relaxed);
    } else {
        count.fetch_add(bytes, Ordering::Relaxed);
        allocations.fetch_add(more, Ordering::Relaxed);
    }
}

/// Bytes allocated and not yet freed.
pub fn used_bytes() -> u64 {
    let counts = ALLOCATED[..OWN_COUNTS].iter().take(THREADS.load(Ordering::Relaxed));
    let given: i64 = counts.chain(ALLOCATED.last()).map(|count| count.0.load(Ordering::Relaxed)).sum();
    given.max(0) as u64
}

/// How often memory was allocated or grown.
pub fn allocations() -> u64 {
    ALLOCATED.iter().map(|count| count.1.load(Ordering::Relaxed) as u64).sum()
}

// SAFETY: every call goes to mimalloc, with the same arguments and result.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        // SAFETY: the caller upholds this function's contract, which is the same.
        unsafe { MiMalloc.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        // SAFETY: as above.
        unsafe { MiMalloc.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        // SAFETY: as above.
        unsafe { MiMalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        count(bytes as i64 - layout.size() as i64);
        // SAFETY: as above.
        unsafe { MiMalloc.realloc(block, layout, bytes) }
    }
}

/// mimalloc 3's `mi_option_generic_collect`, which the bindings do not name. After this many slow-path allocations, a thread
/// scans all its pages for memory to release.
const COLLECT_EVERY: mi_option_t = 34;

/// mimalloc's default.
const COLLECT_EVERY_DEFAULT: c_long = 10_000;

/// The largest accepted value. Empty pages are released immediately regardless of this option.
const COLLECT_SELDOM: c_long = 1_000_000;

/// Call this first in `main`.
///
/// With ten million keys a thread has 25,000 pages. While a snapshot was being written, scanning them took 2 to 5 ms five times a
/// second and determined the p99 write latency. `MIMALLOC_GENERIC_COLLECT` overrides this tuning.
pub fn tune() {
    // SAFETY: both functions accept any number and reject one that is not an option.
    unsafe {
        if mi_option_get(COLLECT_EVERY) == COLLECT_EVERY_DEFAULT {
            mi_option_set(COLLECT_EVERY, COLLECT_SELDOM);
        }
    }
}

/// Returns the pages that all threads have freed to the kernel, without the usual delay.
pub fn release_free_pages() {
    // SAFETY: any thread may call it at any time.
    unsafe { mi_collect(true) }
}

/// Allows or forbids new transparent huge pages. They stay forbidden if the process was started that way.
pub fn allow_huge_pages(allow: bool) {
    static WERE_FORBIDDEN: std::sync::OnceLock<bool> = std::sync::OnceLock::new();
    let none: libc::c_ulong = 0;
    // SAFETY: both requests take only integers. A kernel without them returns an error, and has no huge pages either.
    unsafe {
        let were_forbidden =
            WERE_FORBIDDEN.get_or_init(|| libc::prctl(libc::PR_GET_THP_DISABLE, none, none, none, none) != 0);
        libc::prctl(
            libc::PR_SET_THP_DISABLE,
            libc::c_ulong::from(!allow || *were_forbidden),
            none,
            none,
            none,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_bytes_are_counted() {
        for earlier_threads in [0, OWN_COUNTS] {
            (0..earlier_threads).for_each(|_| drop(std::thread::spawn(|| vec![1_u8]).join()));
            let before = used_bytes();
            let block = std::thread::spawn(|| vec![1_u8; 256 << 20]).join().unwrap();
            assert!(used_bytes() > before + (200 << 20), "{before}");
            drop(block);
            assert!(used_bytes() < before + (100 << 20), "{before}");
        }
    }

    /// Another mimalloc version may number its options differently. No other option defaults to 10,000.
    #[test]
    fn mimalloc_option_number_is_correct() {
        tune();
        // SAFETY: as above.
        let set = unsafe { mi_option_get(COLLECT_EVERY) };
        let wanted = std::env::var("MIMALLOC_GENERIC_COLLECT")
            .map_or(COLLECT_SELDOM, |set| set.parse().expect("a number"));
        assert_eq!(set, wanted);
    }
}
