//! A bounded read is no older than it says, and that is within its bound.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_shard::GroupId;

use crate::check::{CheckResult, ensure};
use crate::clock::Nanos;
use crate::machine::effects::Cut;
use crate::workload::ops::counter_of;
use crate::world::state::{Observer, World};

/// A replica measures the age on its own clock, which may be slow by one part in this many.
const DRIFT_ONE_IN: u64 = 49;

#[derive(Default)]
pub(super) struct Staleness {
    /// Each group's highest acknowledged counter, with the times at which it rose.
    acknowledged: BTreeMap<GroupId, Vec<(Nanos, u64)>>,
    /// When the unanswered bounded reads were asked.
    asked: BTreeMap<u64, Nanos>,
}

impl Staleness {
    fn acknowledged_before(&self, group: GroupId, time: Nanos) -> u64 {
        let rises = self.acknowledged.get(&group).map_or(&[][..], Vec::as_slice);
        rises[..rises.partition_point(|rise| rise.0 < time)].last().map_or(0, |rise| rise.1)
    }

    fn check_read(
        &self,
        world: &World,
        attempt: u64,
        asked: Nanos,
        age: Duration,
        counter: u64,
    ) -> CheckResult {
        let max_age = world.programs.call_of(attempt).and_then(|call| call.max_age());
        ensure(Some(age) <= max_age, "a bounded read is within its bound", || {
            format!("attempt {attempt} is {age:?} old, with the bound {max_age:?}")
        })?;
        let (group, nanos) = (world.group_of_attempt(attempt), age.as_nanos() as Nanos);
        let since = asked.saturating_sub(nanos + nanos / DRIFT_ONE_IN + 1);
        let floor = self.acknowledged_before(group, since);
        // A replica that serves a key has missed the split that moved it, and so all of the child's own writes.
        let (directory, key) = (&world.cluster.directory, world.client_history().op_of(attempt).key);
        let takes_key = |cut: &&Cut| key.is_some_and(|(key, _)| directory[cut.child].keys.contains(&key));
        let cuts = directory[group].children.iter().filter(takes_key).filter(|cut| cut.place >= counter);
        // The same goes for a merge.
        let successor = directory[group].joined.map(|join| (join.left, join.place));
        let mut later = cuts.map(|cut| (cut.child, 0)).chain(successor);
        let missed_child = later.find(|(group, place)| self.acknowledged_before(*group, since) > *place);
        ensure(counter >= floor && missed_child.is_none(), "a bounded read is no older than it says", || {
            format!(
                "attempt {attempt} saw {counter} at the age of {age:?}; older are {floor}, and those of {missed_child:?}"
            )
        })
    }
}

impl Observer for Staleness {
    fn name(&self) -> &'static str {
        "staleness"
    }

    fn asked(&mut self, world: &World, attempt: u64) -> CheckResult {
        if world.programs.call_of(attempt).is_some_and(|call| call.max_age().is_some()) {
            self.asked.insert(attempt, world.now());
        }
        Ok(())
    }

    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        let (what, group) =
            (world.client_history().attempts[attempt as usize], world.group_of_attempt(attempt));
        let asked = self.asked.remove(&attempt);
        let (Some(Ok(_)), Some(counter)) = (what.answer, counter_of(reply)) else { return Ok(()) };
        if world.client_history().op_of(attempt).kind.is_write() {
            let rises = self.acknowledged.entry(group).or_default();
            if rises.last().is_none_or(|last| last.1 < counter) {
                rises.push((world.now(), counter));
            }
        }
        let Some((asked, call)) = asked.zip(world.programs.call_of(attempt)) else { return Ok(()) };
        self.check_read(world, attempt, asked, call.split_age(reply).1, counter)
            .map_err(|broken| broken.in_group(group).on_node(what.node))
    }
}
