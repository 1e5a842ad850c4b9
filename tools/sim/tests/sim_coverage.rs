//! A helper that runs seeds until the required faults and paths are covered.

use std::ops::Range;

use logdrive_sim::plan::Plan;
use logdrive_sim::report;
use logdrive_sim::run::run;

use crate::sweep::is_full;

/// Runs seeds from the start of `seeds` until each wanted fault has struck and each wanted path was reached; a full sweep runs at least
/// all of `seeds`. Every run must be clean.
pub(crate) fn cover(seeds: Range<u64>, plan: impl Fn(u64) -> Plan, wanted: &[&str]) {
    let mut missing = wanted.to_vec();
    for seed in seeds.start..seeds.end + (seeds.end - seeds.start) {
        let outcome = run(&plan(seed));
        assert!(outcome.broken.is_none(), "{}", report::failure(&outcome));
        let counts = [&outcome.injected, &outcome.reached];
        missing.retain(|name| counts.iter().all(|counts| counts.get(name).is_none_or(|count| *count == 0)));
        if missing.is_empty() && (!is_full() || seed + 1 >= seeds.end) {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}
