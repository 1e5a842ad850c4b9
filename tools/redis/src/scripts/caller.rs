//! The frontend's own parsing of commands, for scripts.

use std::sync::Arc;
use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive::runtime::PeerAddress;
use logdrive_port::limits::Limits;
use logdrive_port::resp::request::Arguments;
use logdrive_shard::{GroupId, Moment, NodeId};

use crate::backend::{Backend, Captured, Topology};
use crate::connection::Connection;
use crate::context::{CoreContext, NodeContext};
use crate::resp::reply::Protocol;

const ME: NodeId = NodeId(1);

/// A backend that captures the request of each command.
#[derive(Default)]
struct CapturingBackend {
    level: u16,
    captured: Option<Captured>,
}

impl Backend for CapturingBackend {
    fn leader_of(&self, _group: GroupId) -> NodeId {
        ME
    }

    fn hears(&self, _node: NodeId) -> bool {
        true
    }

    fn led_within(&self, _group: GroupId, _time: Duration) -> bool {
        true
    }

    fn level(&self) -> u16 {
        self.level
    }

    fn leadership_epoch(&self) -> u64 {
        0
    }

    fn capture(&mut self) -> Option<&mut Option<Captured>> {
        Some(&mut self.captured)
    }

    fn propose(&mut self, _token: u64, _group: GroupId, _payload: &[u8]) {}

    fn read(&mut self, _token: u64, _group: GroupId, _policy: ReadPolicy, _request: &[u8]) {}
}

/// A synchronous frontend, reused across scripts.
pub(super) struct Caller {
    context: CoreContext<CapturingBackend>,
    connection: Connection,
}

impl Caller {
    pub(super) fn new() -> Caller {
        let nowhere = String::from("127.0.0.1:0");
        let node = PeerAddress { node: ME, peer: nowhere.clone(), client: nowhere };
        let topology = Topology::new(0, ME, &[node], &[], 1).expect("one node may have one group");
        let limits = Limits::default();
        let mut shared = NodeContext::new(1);
        shared.resources.memory_bytes_max = 1;
        let shared = Arc::new(shared);
        let connection = Connection::new(0, shared.clients.connect(0, Moment(0)), &limits);
        Caller {
            context: CoreContext::new(CapturingBackend::default(), topology, limits, u32::MAX, shared, 0),
            connection,
        }
    }

    /// Adopts the state of the node, so that the same commands are refused as there.
    pub(super) fn prepare(&mut self, level: u16, is_out_of_memory: bool) {
        self.context.backend.level = level;
        self.context.memory_bytes = if is_out_of_memory { 2 } else { 0 };
    }

    /// Returns a command's request, or its reply if it needs no data.
    pub(super) fn translate(
        &mut self,
        arguments: Arguments<'_>,
        protocol: Protocol,
    ) -> Result<Captured, Vec<u8>> {
        self.connection.protocol = protocol;
        self.connection.execute(&mut self.context, Moment(0), arguments);
        self.context.backend.captured.take().ok_or_else(|| std::mem::take(self.connection.output.buffer()))
    }
}
