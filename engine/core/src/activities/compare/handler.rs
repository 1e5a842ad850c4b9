//! The owners that this activity borrows, and the activities that it lends them to.

use logdrive_shard::NodeId;

use crate::activities::lend::lend;
use crate::activities::store::handler::StoreHandler;
use crate::base::erased_machine::ErasedMachine;
use crate::owners::apply::Backend;
use crate::owners::machine::panic_guard::PanicGuard;
use crate::owners::machine::sessions::Sessions;
use crate::owners::snapshots::Snapshots;
use crate::parts::Parts;
use crate::rafts::Rafts;
use crate::wire::groups::{CompareMessage, GroupMessage};

pub(crate) struct CompareHandler<'a> {
    pub(crate) parts: &'a mut Parts,
    pub(crate) rafts: &'a mut Rafts,
    pub(crate) machine: &'a mut ErasedMachine,
    pub(crate) backend: &'a mut Backend,
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) guard: &'a mut PanicGuard,
    pub(crate) snapshots: &'a mut Snapshots,
}

impl CompareHandler<'_> {
    lend! {
        store_handler: StoreHandler { parts, rafts, machine, backend, sessions, guard, snapshots }
    }

    /// Sends a message to another member. Returns false if that is out of contact.
    pub(super) fn send(&mut self, slot: u32, to: NodeId, message: CompareMessage) -> bool {
        let link = self.parts.peers.link_to(slot, to).filter(|at| self.parts.peers[*at].in_contact());
        let group = self.parts.groups.id(slot);
        link.inspect(|at| self.parts.peers[*at].send_group_message(group, &GroupMessage::Compare(message)))
            .is_some()
    }
}
