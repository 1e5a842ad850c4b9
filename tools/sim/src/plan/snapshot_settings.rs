//! Draws the snapshot settings of a run.

use logdrive::api::SnapshotSettings;
use logdrive_shard::Random;

use super::inputs::Plan;
use crate::clock::{MICROSECOND, MILLISECOND, Nanos, SECOND};

/// Draws thresholds and chunk sizes small enough that every step happens often. One run in eight takes
/// snapshots only on request or for followers.
pub(super) fn settings(random: &mut Random) -> SnapshotSettings {
    let mut settings = SnapshotSettings::default();
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    (settings.every_entries, settings.every_bytes) = match pick(&[0, 1, 1, 1, 2, 2, 3, 3]) {
        0 => (0, 0),
        1 => (pick(&[8, 32, 100]), 0),
        2 => (0, pick(&[1 << 10, 8 << 10])),
        _ => (pick(&[32, 200]), 16 << 10),
    };
    settings.keep_trailing_entries = pick(&[0, 0, 1, 4, 16, 1_000]);
    settings.at_once = pick(&[1, 2]) as u32;
    settings.group_log_bytes_max = pick(&[4 << 10, 32 << 10, 256 << 20, 256 << 20]);
    settings.slice_bytes = pick(&[64, 1 << 10, 64 << 10]) as u32;
    settings.slice_interval = std::time::Duration::from_nanos(pick(&[
        50 * MICROSECOND,
        500 * MICROSECOND,
        5 * MILLISECOND as Nanos,
    ]));
    settings.loads_at_once = pick(&[1, 4]) as u32;
    settings.transfers_max = pick(&[1, 4, 4]) as u32;
    settings.transfer_bytes_per_s = pick(&[0, 256 << 10, 64 << 20]);
    settings.transfer_window_bytes = pick(&[4 << 10, 64 << 10, 1 << 20]) as u32;
    settings.transfer_bytes_per_turn = pick(&[4 << 10, 256 << 10]) as u32;
    settings.files.chunk_bytes = pick(&[4 << 10, 4 << 10, 8 << 10, 256 << 10]) as u32;
    settings.files.compression =
        [Default::default(), logdrive::snapshot::Compression::Lz4][pick(&[0, 0, 1]) as usize];
    settings.files.snapshots_kept = pick(&[0, 1, 1, 2]) as u32;
    settings.files.space_reserve_bytes = 0;
    settings
}

/// Time for an idle core to snapshot all its groups, and for a node to send them all. Much slower settings
/// would miss the convergence deadline.
const TIMELY: Nanos = 3 * SECOND;
/// The most slices for that. A node without peers or clients gets no input meanwhile, so many more would look like a livelock.
const SLICES_MAX: u64 = 6_000;

/// Raises the rate limits until snapshots of this size are written and sent within `TIMELY`.
pub(super) fn ensure_minimum_rates(settings: &mut SnapshotSettings, plan: &Plan, filler_bytes: u32) {
    let group_bytes = u64::from(filler_bytes) + 4096;
    let node_bytes = group_bytes * u64::from(plan.groups_expected());
    let interval = settings.slice_interval.as_nanos() as Nanos;
    // Digests take turns with the files, which halves the rate of a single one.
    let shares =
        plan.groups_expected().div_ceil(plan.cores.max(1)).max(1 + u32::from(plan.has_comparisons()));
    let core_bytes = group_bytes * u64::from(shares);
    let slice_bytes = core_bytes / (TIMELY / interval.max(1)).clamp(1, SLICES_MAX);
    settings.slice_bytes = settings.slice_bytes.max(u32::try_from(slice_bytes).unwrap_or(u32::MAX));
    if settings.transfer_bytes_per_s > 0 {
        let rate = node_bytes / (TIMELY / SECOND);
        settings.transfer_bytes_per_s = settings.transfer_bytes_per_s.max(rate);
    }
}

/// Draws the snapshot padding, which is smaller with many groups.
pub(super) fn filler_bytes(plan: &Plan, random: &mut Random) -> u32 {
    let choices = match plan.groups {
        ..=40 => [0, 0, 3_000, 20_000, 150_000],
        _ => [0, 0, 0, 1_000, 10_000],
    };
    choices[random.below(choices.len() as u64) as usize]
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::plan::inputs::Profile;

    #[test]
    fn large_snapshots_take_too_few_slices_to_look_like_a_livelock() {
        let mut settings = SnapshotSettings::default();
        (settings.slice_bytes, settings.slice_interval) = (64, Duration::from_micros(50));
        let mut plan = Plan::new(Profile::Swarm, 1);
        (plan.groups, plan.cores) = (25, 1);
        ensure_minimum_rates(&mut settings, &plan, 150_000);
        assert!(25 * 150_000 / u64::from(settings.slice_bytes) <= SLICES_MAX, "{settings:?}");
    }
}
