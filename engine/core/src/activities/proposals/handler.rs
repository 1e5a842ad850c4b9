//! The owners that this activity borrows.

use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct ProposalHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a ErasedMachine,
    pub(crate) backend: &'a Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) snapshots: &'a mut Snapshots,
    pub(crate) scratch: &'a mut Scratch,
}
