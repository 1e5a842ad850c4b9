//! The state of a core's thread that services reach without borrowing the core.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use logdrive_net::routing::router::Router;
use logdrive_shard::{GroupId, NodeId};

use super::buffer_use::BufferUse;
use super::known_groups::KnownGroups;
use super::mail::Mail;
use super::port_state::PortState;
use crate::core::stages::Trace;
use crate::ids::{CoreId, GroupLocation, Slot};
use crate::mesh::{Mesh, Owner};
use crate::runtime::base::stages::StageReading;
use crate::runtime::executor::notify::{Gate, Notify};
use crate::runtime::executor::{Executor, Timers, clock};
use crate::runtime::shared::node::Node;

/// The part of a core's task that does not depend on the state machine type.
pub(crate) struct TaskContext {
    pub(crate) node: Arc<Node>,
    pub(crate) id: CoreId,
    pub(crate) executor: Rc<Executor>,
    /// Signals that there is input for a turn.
    pub(crate) turn: Notify,
    /// The port owners, and this turn's batches for other cores.
    pub(crate) mesh: RefCell<Mesh<Rc<PortState>>>,
    /// Opened when services should stop.
    pub(crate) stopping: Gate,
    /// For periodic checks. These timers never wake the core: they expire when it wakes for its own.
    pub(crate) coarse_timers: Timers,
    pub(crate) mail: Mail,
    pub(crate) router: RefCell<Weak<Router>>,
    pub(super) buffer_use: BufferUse,
    pub(super) known_groups: KnownGroups,
    pub(super) stages: RefCell<Box<StageReading>>,
}

impl TaskContext {
    /// Ends a trace now.
    pub(crate) fn record(&self, trace: Trace) {
        self.stages.borrow_mut().record(trace, clock::now());
    }

    /// Sends one of the core's traces the way that its answer is about to go.
    pub(super) fn route_trace(&self, trace: Trace) {
        let mut mesh = self.mesh.borrow_mut();
        match mesh.owner(trace.from.0) {
            Owner::Client(client) => self.pass_trace(Some(client), trace),
            &Owner::Core(other) => mesh.send_trace(other, trace),
            Owner::Embedder | Owner::Nobody => self.record(trace),
        }
    }

    /// Lets a trace follow its answer to a client on this core. Without one, it ends here.
    pub(super) fn pass_trace(&self, client: Option<&Rc<PortState>>, trace: Trace) {
        let Some(client) = client else { return self.record(trace) };
        client.traces.borrow_mut().push(trace);
        client.wake.notify();
    }

    /// As [`Node::location`], but takes no lock.
    #[inline]
    pub(crate) fn location(&self, group: GroupId) -> Option<GroupLocation> {
        if group.0 <= self.node.settings.groups {
            return self.node.location(group);
        }
        let known = self.known_groups.get(&self.node.registry, group).filter(|known| known.is_hosted)?;
        Some(GroupLocation { core: known.core, slot: Slot::by_id(group) })
    }

    /// Both [`TaskContext::location`] and [`TaskContext::leader_of`], with one look-up.
    #[inline]
    pub(crate) fn location_and_leader(&self, group: GroupId) -> (Option<GroupLocation>, NodeId) {
        if group.0 <= self.node.settings.groups {
            return (self.node.location(group), self.node.leader_of(group));
        }
        self.known_groups.get(&self.node.registry, group).map_or((None, NodeId::NONE), |known| {
            let location = GroupLocation { core: known.core, slot: Slot::by_id(group) };
            (known.is_hosted.then_some(location), known.leader)
        })
    }

    /// As [`Node::leader_of`], but takes no lock.
    #[inline]
    pub(crate) fn leader_of(&self, group: GroupId) -> NodeId {
        if group.0 <= self.node.settings.groups {
            return self.node.leader_of(group);
        }
        self.known_groups.get(&self.node.registry, group).map_or(NodeId::NONE, |known| known.leader)
    }
}
