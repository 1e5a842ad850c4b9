//! The owners that this activity borrows.

use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct ReadHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) scratch: &'a mut Scratch,
}
