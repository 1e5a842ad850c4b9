//! How long sweeps are. `cargo test` runs about a tenth of each; with `LOGDRIVE_SWEEPS=full` it runs all, as `.ci/run` does.
#![allow(dead_code, reason = "several crates link to this file, and each uses a part")]

pub(crate) fn is_full() -> bool {
    std::env::var("LOGDRIVE_SWEEPS").is_ok_and(|how| how == "full")
}

/// How many of the `full` seeds, cases or states a test takes now: at least one.
pub(crate) fn sweep(full: u64) -> u64 {
    if is_full() { full } else { full.div_ceil(10) }
}

/// The distance between the bytes or steps that an exhaustive test tries now. A prime, so that it fits no layout's period.
pub(crate) fn stride() -> usize {
    if is_full() { 1 } else { 7 }
}
