//! The points at which a machine in memory and a machine on disk take different paths.

use super::aside::poll_helpers;
use super::catch_up::settle_catch_up_memory;
use super::memory::apply_committed;
use super::reads::serve_reads;
use crate::activities::snapshots::shrinkage::watch_shrinkage;
use crate::activities::store::dispatch::{dispatch_disk_jobs, queue_committed};
use crate::activities::store::requests::queue_ready_reads;
use crate::base::erased_machine::ErasedMachine;
use crate::host::Host;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::snapshots::Snapshots;
use crate::scratch::Scratch;
use crate::states::States;

/// Applies the committed entries and answers the reads that are ready, or queues both for the jobs of a machine on disk.
#[inline]
pub(crate) fn apply_and_serve(host: &mut Host, states: &mut States, scratch: &mut Scratch) {
    if states.backend.disk.is_some() {
        queue_committed(&mut host.parts, &host.rafts, &mut states.backend, &states.snapshots);
        queue_ready_reads(&mut host.parts, &host.rafts, &host.clocks, &states.machine, &mut states.backend);
    } else {
        poll_helpers(&mut host.parts, &mut states.backend.helpers);
        apply_committed(host, states, scratch);
        settle_catch_up_memory(&mut host.parts, &host.dynamic);
        serve_reads(host, states, scratch);
    }
}

/// Keeps the memory that a restart needs within the node's room. A machine on disk loads nothing at a restart.
#[inline]
pub(crate) fn watch_restart_memory(
    host: &Host,
    machine: &ErasedMachine,
    backend: &Backend,
    guard: &PanicGuard,
    snapshots: &mut Snapshots,
) {
    if backend.disk.is_none() {
        watch_shrinkage(host, machine, guard, snapshots);
    }
}

/// Makes this turn's jobs, if the machine is on disk.
#[inline]
pub(crate) fn dispatch_jobs(host: &mut Host, states: &mut States) {
    if states.backend.disk.is_some() {
        dispatch_disk_jobs(host, states);
    }
}
