//! The built-in machines that the replay checks.

use logdrive::api::PerGroup;
use logdrive::kv::KvMachine;
use logdrive_catalog::WithCatalog;

use super::erased::{AnyMachine, erase};
use super::range::KeyRange;
use crate::plan::inputs::Plan;

/// Makes the machine of a run in memory, if it has hash slots or a catalog.
pub(crate) fn replayed_machine(plan: &Plan) -> Option<fn() -> AnyMachine> {
    match (plan.has_slots(), plan.has_catalog()) {
        (true, false) => Some(|| erase(KvMachine::new())),
        (true, true) => Some(|| erase(WithCatalog::new(KvMachine::new()))),
        (false, true) => Some(|| erase(WithCatalog::new(PerGroup::<KeyRange>::default()))),
        (false, false) => None,
    }
}
