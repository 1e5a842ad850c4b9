//! Noticing that memory or disk are about to run out, so that growth is refused: see [`Shortage`].

use std::time::Duration;

use crate::api::{Shortage, StateMachine};
use crate::core::apply::Backend;
use crate::core::base::erased_machine::ErasedMachine;
use crate::core::host::Host;
use crate::core::machine::panic_guard::PanicGuard;
use crate::core::peers::procedures::pulses::pulse_all;
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::procedures::disk_space::{is_disk_tight, plan_disk};
use crate::core::snapshots::procedures::overdraft::abandon_overdrawn;

/// The least time between two checks. Measuring the memory in use may read the counters of all threads.
const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Finds out what this core is short of, and tells all peers at once when that changes.
pub(in crate::core) fn watch_shortage(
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
