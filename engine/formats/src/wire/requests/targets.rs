//! What a client and a node tell each other about where requests are served. Both travel as `Service` messages.

use logdrive_shard::{GroupId, NodeId};

use super::message::Message;
use crate::ids::CoreId;
use crate::wire::bytes::{Put, Reader};

/// The first frame version whose nodes take a [`Target`], and whose clients take [`GroupCores`].
pub const VERSION_WITH_TARGETS: u16 = 9;

const TARGET: Message = Message::Service { topic: 1 };
const GROUP_CORES: Message = Message::Service { topic: 2 };

/// Where a client wants its connection to lead. It comes before the login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    /// Any other node relays to this one.
    pub node: NodeId,
    /// With a core, only the node itself takes the connection.
    pub core: Option<CoreId>,
}

impl Target {
    /// The length of its message.
    pub const BYTES: usize = 28;

    pub fn encode(self, out: &mut Vec<u8>) {
        let mut data = Vec::new();
        data.put_u32(self.node.0);
        data.put_u16(self.core.map_or(u16::MAX, |core| core.0));
        TARGET.encode(&data, out);
    }

    /// The target that a connection begins with, if it does.
    pub fn decode(received: &[u8]) -> Option<Target> {
        let (TARGET, data) = Message::decode(received.get(..Target::BYTES)?).ok()? else { return None };
        let mut fields = Reader::new(data);
        let (node, core) = (NodeId(fields.u32()?), fields.u16()?);
        Some(Target { node, core: (core != u16::MAX).then_some(CoreId(core)) })
    }
}

/// The cores of groups whose requests arrive at another.
pub struct GroupCores(pub Vec<(GroupId, CoreId)>);

impl GroupCores {
    pub fn encode(&self) -> (Message, Vec<u8>) {
        let mut data = Vec::new();
        for (group, core) in &self.0 {
            data.put_u64(group.0);
            data.put_u16(core.0);
        }
        (GROUP_CORES, data)
    }

    pub fn decode(message: &Message, data: &[u8]) -> Option<GroupCores> {
        let mut fields = Reader::new(data);
        let pairs = std::iter::from_fn(|| Some((GroupId(fields.u64()?), CoreId(fields.u16()?))));
        (*message == GROUP_CORES).then(|| GroupCores(pairs.collect()))
    }
}
