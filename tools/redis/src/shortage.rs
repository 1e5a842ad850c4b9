//! What this process is short of, as its state machines report it to the engine.

use std::sync::atomic::{AtomicU64, Ordering};

use logdrive::api::Shortage;

static MEMORY_BYTES_MAX: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets the memory in use above which the groups that have a replica here stop growing; 0 means no limit.
pub fn limit_memory(bytes: u64) {
    MEMORY_BYTES_MAX.store(if bytes == 0 { u64::MAX } else { bytes }, Ordering::Relaxed);
}

/// `u64::MAX` if there is no limit.
pub(crate) fn memory_bytes_max() -> u64 {
    MEMORY_BYTES_MAX.load(Ordering::Relaxed)
}

/// How far the memory in use is above the limit, in thousandths of the limit.
pub(crate) fn overdraft_permille() -> u32 {
    let limit = memory_bytes_max();
    if limit == u64::MAX {
        return 0;
    }
    u32::try_from(crate::memory::used_bytes().saturating_sub(limit).saturating_mul(1_000) / limit)
        .unwrap_or(u32::MAX)
}

pub(crate) fn current() -> Option<Shortage> {
    let limit = memory_bytes_max();
    if limit < u64::MAX && crate::memory::recent_bytes() > limit {
        return Some(Shortage::Memory);
    }
    crate::disk_space::is_low().then_some(Shortage::Disk)
}
