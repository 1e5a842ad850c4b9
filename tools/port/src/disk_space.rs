//! Whether this process's store is short of disk space, and what damage it has found. Like the memory in use, these are facts about the whole process.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

static IS_LOW: AtomicBool = AtomicBool::new(false);
static DAMAGED_FILES: AtomicU64 = AtomicU64::new(0);
static HEADROOM_BYTES: AtomicU64 = AtomicU64::new(u64::MAX);

/// While this is true, the frontend refuses commands that may add data.
#[inline]
pub fn is_low() -> bool {
    IS_LOW.load(Ordering::Relaxed)
}

/// Records a measurement, and returns whether it differs from the last.
#[inline]
pub fn set_low(is_low: bool) -> bool {
    IS_LOW.swap(is_low, Ordering::Relaxed) != is_low
}

/// `None` without a store.
#[inline]
pub fn headroom_bytes() -> Option<u64> {
    Some(HEADROOM_BYTES.load(Ordering::Relaxed)).filter(|bytes| *bytes != u64::MAX)
}

/// Every core calls this in every turn, so it writes only a change.
#[inline]
pub fn set_headroom_bytes(bytes: u64) {
    if HEADROOM_BYTES.load(Ordering::Relaxed) != bytes {
        HEADROOM_BYTES.store(bytes, Ordering::Relaxed);
    }
}

/// How many damaged files the store has found since the start, whether or not they are repaired.
pub fn damaged_files() -> u64 {
    DAMAGED_FILES.load(Ordering::Relaxed)
}

pub fn set_damaged_files(count: u64) {
    DAMAGED_FILES.store(count, Ordering::Relaxed);
}
