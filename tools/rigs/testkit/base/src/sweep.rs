//! How long sweeps are. `cargo test` runs about a tenth of each; with `LOGDRIVE_SWEEPS=full` it runs all, as
//! `.ci/nightly` does.

/// Whether sweeps run at full length.
pub fn is_full() -> bool {
    std::env::var("LOGDRIVE_SWEEPS").is_ok_and(|how| how == "full")
}

/// How many of the `full` seeds, cases or states a test takes now: at least one.
pub fn sweep(full: u64) -> u64 {
    if is_full() { full } else { full.div_ceil(10) }
}

/// The distance between the bytes or steps that an exhaustive test tries now. A prime, so that it fits no layout's period.
pub fn stride() -> usize {
    if is_full() { 1 } else { 7 }
}
