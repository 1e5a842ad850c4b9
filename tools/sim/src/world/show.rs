//! Shows applied entries, refoundings and disk events to the checks.

use logdrive::core::Slot;

use super::state::World;
use crate::check::{ChangedSlot, CheckResult};
use crate::cluster::node::CoreAt;
use crate::cluster::stages::note_refoundings;
use crate::cluster::state::blank;
use crate::machine::commands::Applied;

/// Records a command that a core has applied, and tells the observers.
pub(super) fn show_applied(world: &mut World, at: CoreAt, applied: &Applied) -> CheckResult {
    world.history.note_applied(applied);
    world.notify(|observer, world| observer.applied(world, at, applied))
}

/// Tells the observers of the refoundings that these slots have newly committed.
pub(super) fn show_refoundings(world: &mut World, at: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
    note_refoundings(&mut world.cluster, at, changed).iter().try_for_each(|slot| {
        let verdict = world.notify(|observer, world| observer.refounded(world, at, slot));
        verdict.map_err(|broken| broken.in_group(slot.now.id).on_node(world.node_id(at)))
    })
}

/// The same at a start: the turn that committed one may have crashed before it was shown.
pub(super) fn show_refoundings_at_start(world: &mut World, at: CoreAt) -> CheckResult {
    let summaries = world.cluster.cores[at.0].live.iter().flat_map(|live| (0..).zip(&live.summaries));
    let slots = summaries.map(|(slot, &now)| ChangedSlot { slot: Slot(slot), before: blank(now.id), now });
    let slots = Vec::from_iter(slots.filter(|it| it.now.commit.0 > 0));
    show_refoundings(world, at, &slots)
}

pub(super) fn show_disk(world: &mut World, at: CoreAt) -> CheckResult {
    let events = match world.cluster.cores[at.0].live.as_ref().and_then(|live| live.disk_events.as_ref()) {
        Some(events) if !events.borrow().is_empty() => std::mem::take(&mut *events.borrow_mut()),
        _ => return Ok(()),
    };
    events.iter().try_for_each(|event| world.notify(|observer, world| observer.disk(world, at, event)))
}
