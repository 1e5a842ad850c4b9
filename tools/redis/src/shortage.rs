//! What this process is short of, as its state machines report it to the engine.

use std::sync::atomic::Ordering;

use logdrive::api::Shortage;
use logdrive::kv::{Growth, limit_marks};
use logdrive_port::memory::LIMIT;

/// The marks of watched keys are dropped early once they take more than the limit divided by this.
const MARKS_DIVISOR: u64 = 32;
/// A node that is further above its limit refuses everything that can take memory.
const OVERDRAFT_PERMILLE_MAX: u32 = 100;

/// Sets the memory in use above which the groups that have a replica here stop growing; 0 means no limit.
pub fn limit_memory(bytes: u64) {
    LIMIT.store(if bytes == 0 { u64::MAX } else { bytes }, Ordering::Relaxed);
    limit_marks(memory_bytes_max() / MARKS_DIVISOR);
}

/// `u64::MAX` if there is no limit.
pub(crate) fn memory_bytes_max() -> u64 {
    LIMIT.load(Ordering::Relaxed)
}

/// How far the memory in use is above the limit, in thousandths of the limit.
pub(crate) fn overdraft_permille() -> u32 {
    let limit = memory_bytes_max();
    if limit == u64::MAX {
        return 0;
    }
    u32::try_from(logdrive_port::memory::used_bytes().saturating_sub(limit).saturating_mul(1_000) / limit)
        .unwrap_or(u32::MAX)
}

/// Whether a command that a full node accepts would take this one too far.
pub(crate) fn overdraws(payload: &[u8]) -> bool {
    Growth::is_possible(payload) && overdraft_permille() > OVERDRAFT_PERMILLE_MAX
}

pub(crate) fn current() -> Option<Shortage> {
    let limit = memory_bytes_max();
    if limit < u64::MAX && logdrive_port::memory::recent_bytes() > limit {
        return Some(Shortage::Memory);
    }
    logdrive_port::disk_space::is_low().then_some(Shortage::Disk)
}
