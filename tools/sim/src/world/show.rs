//! Shows applied entries and disk events to the checks.

use super::state::World;
use crate::check::CheckResult;
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;

/// Records a command that a core has applied, and tells the observers.
pub(super) fn show_applied(world: &mut World, at: CoreAt, applied: &Applied) -> CheckResult {
    world.history.note_applied(applied);
    world.notify(|observer, world| observer.applied(world, at, applied))
}

pub(super) fn show_disk(world: &mut World, at: CoreAt) -> CheckResult {
    let events = match world.cluster.cores[at.0].live.as_ref().and_then(|live| live.disk_events.as_ref()) {
        Some(events) if !events.borrow().is_empty() => std::mem::take(&mut *events.borrow_mut()),
        _ => return Ok(()),
    };
    events.iter().try_for_each(|event| world.notify(|observer, world| observer.disk(world, at, event)))
}
