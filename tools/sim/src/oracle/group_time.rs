//! The time that a group applies, across all its replicas, restarts and snapshots.

use std::collections::BTreeMap;

use logdrive::api::StateMachine;
use logdrive::core::Slot;
use logdrive_shard::{GroupId, LogIndex};

use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::cluster::wall_clocks::{USUAL_ERROR_MS, true_time};
use crate::machine::commands::Applied;
use crate::world::state::{Observer, World};

/// The newest state of a group that any replica has shown.
#[derive(Default)]
struct Newest {
    index: LogIndex,
    time: u64,
    /// The world's count of wrong starts when the group was last corrected. Only later ones can explain a time that is ahead.
    wrong_starts: u32,
}

/// Checks that a group's time follows no step, and that only a correction sets it back.
#[derive(Default)]
pub(super) struct GroupTime(BTreeMap<GroupId, Newest>);

impl Observer for GroupTime {
    fn name(&self) -> &'static str {
        "group time"
    }

    fn applied(&mut self, world: &World, at: CoreAt, applied: &Applied) -> CheckResult {
        let Some(core) = world.core(at).filter(|_| !world.has_lost_data(world.node_of(at))) else {
            return Ok(());
        };
        let (index, time) = (core.applied(Slot(applied.slot)), core.machine().applied_time(applied.slot));
        let newest = self.0.entry(applied.group).or_default();
        // A machine that is being rebuilt after a panic is behind its index.
        let is_rebuilding = core.machine().count(applied.slot) <= applied.place;
        if time == 0 || index <= newest.index || index != applied.index || is_rebuilding {
            return Ok(());
        }
        let (before, clocks) = (std::mem::replace(&mut newest.time, time), &world.wall_clocks);
        newest.index = index;
        let limit = true_time(world.timeline.now()) + USUAL_ERROR_MS;
        if before > limit && time <= limit && !clocks.may_be_wrong() {
            newest.wrong_starts = clocks.wrong_starts();
        }
        ensure(time >= before || clocks.corrections() > 0, "a group's time never goes back", || {
            format!("{time} at index {index}, after {before}")
        })
        .and(ensure(
            time <= limit || clocks.wrong_starts() > newest.wrong_starts,
            "a group's time follows no step",
            || format!("{time} at index {index}, while the true time is {}", true_time(world.timeline.now())),
        ))
        .map_err(|broken| broken.in_group(applied.group).on_node(world.node_id(at)))
    }
}
