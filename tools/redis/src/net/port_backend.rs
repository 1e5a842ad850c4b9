//! Connects a frontend to the running engine and the catalog.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::runtime::{CoreClient, Port};
use logdrive_catalog::{CatalogService, Directory};
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::backend::Backend;
use crate::pubsub::PEER_TOPIC;

/// The [`Backend`] for this core's real engine.
pub(crate) struct PortBackend {
    client: CoreClient,
    port: Rc<Port>,
    me: NodeId,
    lease_reads: bool,
    directory: Option<Arc<Directory>>,
    /// [`CatalogService::directory_changes`] before `directory` was read.
    changes: Option<u64>,
    /// How often the directory has changed what clients are told about leaders and replicas.
    epoch: u64,
}

impl PortBackend {
    pub(crate) fn new(client: CoreClient, port: Rc<Port>, lease_reads: bool) -> PortBackend {
        PortBackend { me: client.node(), client, port, lease_reads, directory: None, changes: None, epoch: 0 }
    }

    /// Adopts the latest directory. Returns whether there was a new one.
    #[inline]
    pub(super) fn follow(&mut self, catalog: &CatalogService) -> bool {
        let changes = Some(catalog.directory_changes());
        let is_new = std::mem::replace(&mut self.changes, changes) != changes;
        if is_new {
            self.set_directory(catalog.directory());
        }
        is_new
    }

    fn set_directory(&mut self, new: Arc<Directory>) {
        self.epoch += u64::from(self.directory.as_ref().is_none_or(|old| {
            (&old.remote_leaders, &old.voters, &old.unreported)
                != (&new.remote_leaders, &new.voters, &new.unreported)
        }));
        self.directory = Some(new);
    }

    /// The leader of a group that this node does not lead, if the directory knows better than the engine.
    #[inline(never)]
    fn remote_leader(&self, group: GroupId) -> Option<NodeId> {
        let directory = self.directory.as_ref()?;
        if directory.unreported.contains(&group.0) {
            return Some(NodeId::NONE);
        }
        directory.remote_leaders.get(&group.0).copied().map(NodeId)
    }
}

impl Backend for PortBackend {
    fn leader_of(&self, group: GroupId) -> NodeId {
        let leader = self.client.leader_of(group);
        if leader == self.me { leader } else { self.remote_leader(group).unwrap_or(leader) }
    }

    fn directory(&self) -> Option<Arc<Directory>> {
        self.directory.clone()
    }

    fn hears(&self, node: NodeId) -> bool {
        self.client.hears(node)
    }

    fn led_within(&self, group: GroupId, time: Duration) -> bool {
        let last_led = self.directory.as_ref().and_then(|directory| directory.last_led.get(&group.0));
        self.client.led_within(group, time)
            || last_led.is_some_and(|at| Moment(self.client.now_nanos()) <= at.after(time))
    }

    fn system_clock_ahead_ms(&self) -> i64 {
        self.client.system_clock_ahead_ms()
    }

    fn used_bytes(&self) -> Option<u64> {
        Some(logdrive_port::memory::measure())
    }

    fn level(&self) -> u16 {
        self.client.level()
    }

    fn leadership_epoch(&self) -> u64 {
        self.client.leadership_epoch() + self.epoch
    }

    fn send_publication(&mut self, to: NodeId, publication: &[u8]) {
        // The engine counts what a full queue refuses, and a node that is gone has no subscribers.
        let _ = self.client.send_message(to, PEER_TOPIC, publication);
    }

    fn propose(&mut self, token: u64, group: GroupId, payload: &[u8]) {
        self.port.propose(token, group, payload);
    }

    fn read(&mut self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]) {
        let is_leased = self.lease_reads && policy == ReadPolicy::Linearizable;
        self.port.read(token, group, if is_leased { ReadPolicy::LeaderLease } else { policy }, request);
    }
}
