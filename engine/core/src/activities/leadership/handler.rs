//! The owners that this activity borrows, and the activities that it lends them to.

use crate::activities::lend::lend;
use crate::activities::proposals::handler::ProposalHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::scratch::Scratch;

pub(crate) struct LeadershipHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a ErasedMachine,
    pub(crate) backend: &'a Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) snapshots: &'a mut Snapshots,
    pub(crate) scratch: &'a mut Scratch,
}

impl LeadershipHandler<'_> {
    lend! {
        proposal_handler: ProposalHandler { parts, rafts, machine, backend, sessions, snapshots, scratch }
    }
}
