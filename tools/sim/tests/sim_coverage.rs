//! A helper that runs seeds until the required faults and paths are covered.

use std::ops::Range;

use logdrive_sim::plan::Plan;
use logdrive_sim::report;
use logdrive_sim::run::run;
use logdrive_testkit_base::sweep::is_full;

/// Runs seeds from the start of `seeds` until each wanted fault has struck and each wanted path was reached; a full sweep runs at least
/// all of `seeds`. Every run must be clean.
pub(crate) fn cover(seeds: Range<u64>, plan: impl Fn(u64) -> Plan, wanted: &[&str]) {
    cover_from(&[], seeds, plan, wanted);
}

/// Like [`cover`], but begins with the seeds that are known to reach the rarest paths.
pub(crate) fn cover_from(first: &[u64], seeds: Range<u64>, plan: impl Fn(u64) -> Plan, wanted: &[&str]) {
    let (mut missing, count) = (wanted.to_vec(), seeds.end - seeds.start);
    let others = (seeds.start..seeds.end + count).filter(|seed| !first.contains(seed));
    for (runs, seed) in (1..).zip(first.iter().copied().chain(others)) {
        let outcome = run(&plan(seed));
        assert!(outcome.broken.is_none(), "{}", report::failure(&outcome));
        let counts = [&outcome.injected, &outcome.reached];
        missing.retain(|name| counts.iter().all(|counts| counts.get(name).is_none_or(|count| *count == 0)));
        println!("after seed {seed}, {} are missing", missing.len());
        if missing.is_empty() && (!is_full() || runs >= count) {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}
