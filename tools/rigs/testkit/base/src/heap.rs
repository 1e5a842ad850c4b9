//! An allocator that counts for each thread, so that tests that run beside each other do not interfere.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    static LIVE_BYTES: Cell<i64> = const { Cell::new(0) };
    static PEAK_BYTES: Cell<i64> = const { Cell::new(0) };
}

/// The functions of this module count only in a program that has this as its `#[global_allocator]`.
pub struct Counting;

/// How often this thread has allocated or resized memory.
pub fn allocations() -> u64 {
    ALLOCATIONS.get()
}

/// The bytes that this thread has allocated, less those that it has freed.
pub fn live_bytes() -> i64 {
    LIVE_BYTES.get()
}

/// The most memory that `call` had in use. A block that is resized counts with both sizes.
pub fn peak_of(call: impl FnOnce()) -> usize {
    let before = live_bytes();
    PEAK_BYTES.set(before);
    call();
    (PEAK_BYTES.get() - before) as usize
}

fn on_alloc(bytes: usize) {
    ALLOCATIONS.set(ALLOCATIONS.get() + 1);
    LIVE_BYTES.set(LIVE_BYTES.get() + bytes as i64);
    PEAK_BYTES.set(PEAK_BYTES.get().max(LIVE_BYTES.get()));
}

fn on_free(bytes: usize) {
    LIVE_BYTES.set(LIVE_BYTES.get() - bytes as i64);
}

// SAFETY: every call is forwarded unchanged to the system allocator. The thread-local counters need no allocation and no
// destructor.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        on_alloc(layout.size());
        // SAFETY: the caller upholds the system allocator's contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        on_alloc(layout.size());
        // SAFETY: the caller upholds the system allocator's contract.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        on_free(layout.size());
        // SAFETY: the caller upholds the system allocator's contract.
        unsafe { System.dealloc(memory, layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        on_alloc(size);
        on_free(layout.size());
        // SAFETY: the caller upholds the system allocator's contract.
        unsafe { System.realloc(memory, layout, size) }
    }
}
