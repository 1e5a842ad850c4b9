//! Noticing that memory or disk are about to run out, so that growth is refused: see [`Shortage`].

use std::time::Duration;

use crate::activities::peers::pulses::pulse_all;
use crate::activities::snapshots::disk_space::{is_disk_tight, plan_disk};
use crate::activities::snapshots::overdraft::abandon_overdrawn;
use crate::api::{Shortage, StateMachine};
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::snapshots::Snapshots;

/// The least time between two checks. Measuring the memory in use may read the counters of all threads.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Finds out what this core is short of, and tells all peers at once when that changes.
pub(crate) fn watch_shortage(
    host: &mut Host,
    machine: &mut ErasedMachine,
    backend: &Backend,
    guard: &PanicGuard,
    snapshots: &mut Snapshots,
) {
    if host.parts.now < host.parts.next_shortage_check {
        return;
    }
    host.parts.next_shortage_check = host.parts.now.after(CHECK_INTERVAL);
    // A machine on disk decides that itself.
    let lacks_disk = backend.disk.is_none() && plan_disk(&host.parts, &host.rafts, machine, guard, snapshots);
    let shortage = machine.shortage().or(lacks_disk.then_some(Shortage::Disk));
    let is_disk_short = shortage == Some(Shortage::Disk) || is_disk_tight(snapshots);
    host.parts.log.set_disk_short(is_disk_short);
    if [shortage, host.parts.shortage].contains(&Some(Shortage::Memory)) {
        abandon_overdrawn(&host.parts, machine, snapshots);
    }
    if std::mem::replace(&mut host.parts.shortage, shortage) != shortage {
        pulse_all(&mut host.parts, &host.promises, &host.clocks);
    }
}
