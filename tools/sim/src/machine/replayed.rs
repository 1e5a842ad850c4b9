//! The built-in machines that the replay checks.

use logdrive::api::PerGroup;
use logdrive::core::ErasedMachine;
use logdrive::kv::KvMachine;
use logdrive_catalog::WithCatalog;

use super::rows_in_memory::RowsInMemory;
use crate::plan::inputs::Plan;

/// Makes the machine of a run in memory, if it has hash slots or a catalog.
pub(crate) fn replayed_machine(plan: &Plan) -> Option<fn() -> ErasedMachine> {
    match (plan.has_slots(), plan.has_catalog()) {
        (true, false) => Some(|| ErasedMachine::new(KvMachine::new())),
        (true, true) => Some(|| ErasedMachine::new(WithCatalog::new(KvMachine::new()))),
        (false, true) => Some(|| ErasedMachine::new(WithCatalog::new(PerGroup::<RowsInMemory>::default()))),
        (false, false) => None,
    }
}
