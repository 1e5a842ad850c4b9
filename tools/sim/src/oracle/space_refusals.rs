//! A healthy group's writes are refused for lack of space only as long as reclaiming takes, whatever happens
//! to other groups and nodes. The check is suspended during disk faults and for a grace period afterwards.
//!
//! Two distant refusals may have no requests between them. They count as separate periods if all members'
//! logs had space for long enough in between.

use std::collections::BTreeMap;

use logdrive::api::{Busy, Error};
use logdrive::wire::FrameView;
use logdrive_shard::GroupId;

use crate::check::{ChangedSlot, CheckResult, ensure};
use crate::clock::{MILLISECOND, Nanos, SECOND};
use crate::cluster::node::CoreAt;
use crate::plan::fault::{Fault, FaultKind};
use crate::world::state::{Observer, World};

/// Time allowed for reclaiming space: writing snapshots and transferring leadership.
const PATIENCE: Nanos = 10 * SECOND;

/// A period ends after this long with free space and no refusals.
const CALM: Nanos = PATIENCE / 2;

/// How often logs are polled during a period of refusals.
const POLL_INTERVAL: Nanos = 100 * MILLISECOND;

/// A period in which all of a group's writes were refused.
#[derive(Clone, Copy, Debug)]
struct RefusalPeriod {
    since: Nanos,
    /// The shared log is full, rather than the group's quota, which status does not expose.
    is_of_logs: bool,
    /// Start of the current stretch with free space and no refusals.
    room_since: Option<Nanos>,
}

impl RefusalPeriod {
    /// Records a poll and returns whether the period has ended.
    fn ends(&mut self, has_room: bool, now: Nanos) -> bool {
        self.room_since = (has_room && self.is_of_logs).then(|| self.room_since.unwrap_or(now));
        self.room_since.is_some_and(|since| now - since >= CALM)
    }
}

/// Checks that refusals for lack of space are short-lived.
#[derive(Default)]
pub struct SpaceRefusals {
    periods: BTreeMap<GroupId, RefusalPeriod>,
    next_poll_at: Nanos,
    /// When the last known disk fault ends.
    disks_are_well_from: Nanos,
}

/// Whether a write was refused for lack of space.
fn lacks_room(error: Error) -> bool {
    matches!(error, Error::OutOfSpace { .. } | Error::Busy { why: Busy::GroupLog, .. })
}

/// Whether the logs of all running members accept writes, at least small ones.
fn has_room(world: &World, group: GroupId) -> bool {
    let Some(leader) = world.leader_of(group) else { return false };
    let (at, slot) = world.home(leader, group);
    let Some(core) = world.core(at) else { return false };
    let members = core.membership(slot).0.members().map(|node| node.0 as usize - 1);
    let mut members = members.filter(|&node| world.responds(node));
    members.all(|node| world.core(world.home(node, group).0).is_some_and(|core| !core.is_log_full()))
}

fn check(since: Nanos, well_from: Nanos, now: Nanos) -> CheckResult {
    let since = since.max(well_from);
    ensure(now < since.saturating_add(PATIENCE), "healthy groups regain log space", || {
        format!("no write was accepted for {} s", now.saturating_sub(since) / SECOND)
    })
}

impl SpaceRefusals {
    /// Ends the periods of the groups that have had room for long enough.
    fn poll(&mut self, world: &World) {
        let now = world.now();
        if now >= self.next_poll_at && !self.periods.is_empty() {
            self.next_poll_at = now + POLL_INTERVAL;
            self.periods.retain(|group, period| !period.ends(has_room(world, *group), now));
        }
    }
}

impl Observer for SpaceRefusals {
    fn name(&self) -> &'static str {
        "space refusals"
    }

    fn struck(&mut self, world: &World, fault: &Fault) -> CheckResult {
        let is_of_disks = matches!(
            fault.what,
            FaultKind::DiskSlow { .. }
                | FaultKind::Straggle { .. }
                | FaultKind::CrashSlowLeader { .. }
                | FaultKind::DiskFull { .. }
                | FaultKind::Disk { .. }
                | FaultKind::DiskGone { .. }
                | FaultKind::SnapshotDisk { .. }
                | FaultKind::SlowCore { .. }
                | FaultKind::Trap { .. }
        );
        if is_of_disks {
            let over = world.now().saturating_add(fault.span);
            self.disks_are_well_from = self.disks_are_well_from.max(over);
        }
        Ok(())
    }

    /// Used as a timer: pulses are sent even when no group changes.
    fn frame_left(&mut self, world: &World, _: CoreAt, _: CoreAt, _: &FrameView<'_>) -> CheckResult {
        self.poll(world);
        Ok(())
    }

    fn turned(&mut self, world: &World, _: CoreAt, _: &[ChangedSlot]) -> CheckResult {
        self.poll(world);
        Ok(())
    }

    fn answered(&mut self, world: &World, attempt: u64, _reply: &[u8]) -> CheckResult {
        let op = world.client_history().op_of(attempt);
        let group = world.group_of_attempt(attempt);
        match world.client_history().attempts[attempt as usize].answer {
            Some(Ok(_)) if op.kind.is_write() => {
                self.periods.remove(&group);
                Ok(())
            }
            Some(Err(error)) if lacks_room(error) => {
                let is_of_logs = matches!(error, Error::OutOfSpace { .. });
                let since = self.periods.get(&group).map_or(world.now(), |period| period.since);
                self.periods.insert(group, RefusalPeriod { since, is_of_logs, room_since: None });
                check(since, self.disks_are_well_from, world.now()).map_err(|broken| broken.in_group(group))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_long_refusal_with_healthy_disks() {
        assert!(check(0, 0, PATIENCE - 1).is_ok() && check(0, 5, PATIENCE).is_ok());
        assert_eq!(check(0, 5, PATIENCE + 5).unwrap_err().what, "no write was accepted for 10 s");
        let why = |why| Error::Busy { why, retry_after: std::time::Duration::ZERO };
        assert!(lacks_room(why(Busy::GroupLog)) && !lacks_room(why(Busy::GroupUncommitted)));
    }
    #[test]
    fn refusal_period_ends_only_after_sustained_free_space() {
        let of_logs = RefusalPeriod { since: 0, is_of_logs: true, room_since: None };
        let mut period = of_logs;
        assert!(!period.ends(true, 1) && !period.ends(true, CALM) && period.ends(true, CALM + 1));
        let mut period = of_logs;
        assert!(!period.ends(true, 1) && !period.ends(false, CALM) && !period.ends(true, CALM + 1));
        let mut period = RefusalPeriod { is_of_logs: false, ..of_logs };
        assert!(!period.ends(true, 1) && !period.ends(true, 10 * CALM), "a group's quota is not observable");
    }
}
