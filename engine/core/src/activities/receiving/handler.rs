//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::install::handler::InstallHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::sending::handler::SendHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;

pub(crate) struct ReceiveHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
}

impl ReceiveHandler<'_> {
    lend! {
        send_handler: SendHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        install_handler: InstallHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }
}
