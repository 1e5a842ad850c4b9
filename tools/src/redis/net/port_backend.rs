//! Connects a frontend to the running engine and the catalog.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::runtime::{CoreClient, Port};
use logdrive_catalog::Directory;
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::redis::backend::Backend;

/// The [`Backend`] for this core's real engine.
pub(crate) struct PortBackend {
    client: CoreClient,
    port: Rc<Port>,
    me: NodeId,
    directory: Option<Arc<Directory>>,
    /// How often the directory has changed its leaders.
    epoch: u64,
}

impl PortBackend {
    pub(crate) fn new(client: CoreClient, port: Rc<Port>) -> PortBackend {
        PortBackend { me: client.node(), client, port, directory: None, epoch: 0 }
    }

    /// Returns whether the directory is a new one.
    pub(super) fn set_directory(&mut self, directory: Arc<Directory>) -> bool {
        if self.directory.as_ref().is_some_and(|known| Arc::ptr_eq(known, &directory)) {
            return false;
        }
        self.epoch += u64::from(
            self.directory.as_ref().is_none_or(|known| known.remote_leaders != directory.remote_leaders),
        );
        self.directory = Some(directory);
        true
    }

    #[inline(never)]
    fn remote_leader(&self, group: GroupId) -> Option<NodeId> {
        self.directory.as_ref()?.remote_leaders.get(&group.0).copied().map(NodeId)
    }
}

/// Longer than a client needs to scan all nodes.
const LED_RECENTLY: Duration = Duration::from_secs(3_600);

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

    fn led_recently(&self, group: GroupId) -> bool {
        let last_led = self.directory.as_ref().and_then(|directory| directory.last_led.get(&group.0));
        self.client.led_within(group, LED_RECENTLY)
            || last_led.is_some_and(|at| Moment(self.client.now_nanos()) <= at.after(LED_RECENTLY))
    }

    fn level(&self) -> u16 {
        self.client.level()
    }

    fn leadership_epoch(&self) -> u64 {
        self.client.leadership_epoch() + self.epoch
    }

    fn propose(&mut self, token: u64, group: GroupId, payload: &[u8]) {
        self.port.propose(token, group, payload);
    }

    fn read(&mut self, token: u64, group: GroupId, policy: ReadPolicy, request: &[u8]) {
        self.port.read(token, group, policy, request);
    }
}
