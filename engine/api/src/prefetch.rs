//! Prefetching memory into the processor's cache.
//!
//! A turn touches a few cache lines in each of hundreds of groups. With thousands of groups, most of those lines are not in the nearest
//! cache. The order is known in advance (the messages of a frame, the entries of a queue), so the core prefetches the next few groups
//! while it steps the current one.

/// How many groups to prefetch ahead.
pub const AHEAD: usize = 8;

/// The positions in a queue to prefetch before handling position `n`, to stay `distance` ahead. The first step catches up.
#[inline(always)]
pub fn ahead_of(n: usize, distance: usize) -> std::ops::Range<usize> {
    if n == 0 { 0..distance + 1 } else { n + distance..n + distance + 1 }
}

/// Prefetches all cache lines of `value`.
#[inline(always)]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_lines(std::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Prefetches all cache lines of `bytes`.
#[inline(always)]
pub fn prefetch_bytes(bytes: &[u8]) {
    prefetch_lines(bytes.as_ptr(), bytes.len());
}

/// Prefetches the first few cache lines of a vector's allocation, used or not. The hardware prefetcher handles the rest.
#[inline(always)]
pub fn prefetch_allocation<T>(vector: &Vec<T>) {
    prefetch_lines(vector.as_ptr().cast(), (vector.capacity() * size_of::<T>()).min(256));
}

#[inline(always)]
fn prefetch_lines(begin: *const u8, len: usize) {
    #[cfg(target_arch = "x86_64")]
    for offset in (0..len).step_by(64) {
        let line = begin.cast::<i8>().wrapping_add(offset);
        // SAFETY: a prefetch reads nothing and never faults. The address is inside a live value anyway.
        unsafe { std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(line) };
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = (begin, len);
}
