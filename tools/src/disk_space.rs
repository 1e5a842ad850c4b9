//! Whether this process's store is short of disk space. Like the memory in use, it is a fact about the whole process.

use std::sync::atomic::{AtomicBool, Ordering};

static IS_LOW: AtomicBool = AtomicBool::new(false);

/// While this is true, the frontend refuses commands that may add data.
pub fn is_low() -> bool {
    IS_LOW.load(Ordering::Relaxed)
}

/// Records a measurement, and returns whether it differs from the last.
pub fn set_low(is_low: bool) -> bool {
    IS_LOW.swap(is_low, Ordering::Relaxed) != is_low
}
