//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::apply::handler::ApplyHandler;
use crate::activities::dynamic::handler::DynamicHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::receiving::handler::ReceiveHandler;
use crate::activities::sending::handler::SendHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::feeds::Feeds;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct PeerHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
    pub(crate) feeds: &'a mut Feeds,
    pub(crate) scratch: &'a mut Scratch,
}

impl PeerHandler<'_> {
    lend! {
        send_handler: SendHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        dynamic_handler: DynamicHandler { parts, rafts, machine, backend, sessions, guard, snapshots, scratch }
        apply_handler: ApplyHandler { parts, rafts, machine, backend, sessions, guard, snapshots, feeds, scratch }
        receive_handler: ReceiveHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }
}
