//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::compare::handler::CompareHandler;
use crate::activities::install::handler::InstallHandler;
use crate::activities::lend::lend;
use crate::activities::lifecycle::handler::LifecycleHandler;
use crate::activities::merges::handler::MergeHandler;
use crate::activities::proposals::handler::ProposalHandler;
use crate::activities::splits::handler::SplitHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct DynamicHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
    pub(crate) scratch: &'a mut Scratch,
}

impl DynamicHandler<'_> {
    lend! {
        compare_handler: CompareHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        proposal_handler: ProposalHandler { parts, rafts, machine, backend, sessions, snapshots, scratch }
        install_handler: InstallHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        lifecycle_handler: LifecycleHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        merge_handler: MergeHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
        split_handler: SplitHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }
}
