//! What nodes tell each other beside the frames of their cores: the cluster's level, and which nodes there are.
//!
//! - An [`Introduction`] stands behind the fields of a `Hello`, where earlier programs skip it: level, version of the sender's list of
//!   nodes, and where the sender is reached.
//! - [`Gossip`] come on connections whose both ends introduced themselves, between frames: first of all, and whenever something has changed.
//!   They have the form of a handshake message.
//!
//! ```text
//! Introduction  level (u16), flags (u16), version of the list (u64), peers' address, clients' address
//! News          level (u16), count (u16), and for each node: id (u32), version (u32), peers' address, clients' address
//!               from level 3 on: count (u16), and for each node that was removed: id (u32)
//! ```
//!
//! An address is its length (u16) and its text.

use logdrive_shard::NodeId;

use crate::ids::PeerAddress;

use super::bytes::{Put, Reader};
use super::handshake::{
    HANDSHAKE_HEADER_LEN, HandshakeError, Hello, KIND_GOSSIP, SMALL_BODY_MAX, is_handshake, malformed,
    open_message, read_hello, seal_message, start_message,
};

/// Nodes in one message, at most.
pub(crate) const GOSSIP_NODES_MAX: usize = 256;
/// A message of that many, at most.
const GOSSIP_BYTES_MAX: usize = 1 << 20;
/// An address in an introduction, at most: a name of 253 bytes (RFC 1035) and a port.
const INTRODUCED_BYTES_MAX: usize = 259;
/// See [`Introduction::is_announcement`].
const FLAG_ANNOUNCEMENT: u16 = 1;
/// See [`Introduction::is_new`].
const FLAG_NEW: u16 = 2;
/// See [`Introduction::wants_echo_delay`].
const FLAG_ECHO_DELAY: u16 = 4;

/// What a node says of itself behind its `Hello`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Introduction {
    /// Of its data directory.
    pub(crate) level: u16,
    /// It only wants to be known: the connection ends with the answer.
    pub(crate) is_announcement: bool,
    /// It is a founder that has met nobody. Two of these begin a cluster, at the highest level that both know.
    pub(crate) is_new: bool,
    /// It measures round trips, and understands pulses with an echo delay.
    pub(crate) wants_echo_delay: bool,
    /// Of its list of nodes; 0 if nobody was ever added to it.
    pub(crate) list_version: u64,
    /// Where its peers reach it; empty if that is too long to be told.
    pub(crate) peer: String,
    /// Where its clients are sent.
    pub(crate) client: String,
}

/// A node in a list that nodes exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GossipNode {
    /// It and its addresses.
    pub(crate) address: PeerAddress,
    /// Counts how often an operator gave it an address with `node add`; 0 if nobody did, and it is known from a configuration.
    pub(crate) version: u32,
}

/// What is told on a connection that is up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Gossip {
    /// The sender's level.
    pub(crate) level: u16,
    /// Nodes that the sender knows.
    pub(crate) nodes: Vec<GossipNode>,
    /// Nodes that were removed, as far as the sender knows.
    pub(crate) removed: Vec<NodeId>,
}

impl Introduction {
    /// Appends it to `message`, an encoded `Hello`.
    pub(crate) fn append_to(&self, message: &mut Vec<u8>) {
        message.put_u16(self.level);
        message.put_u16(
            (u16::from(self.is_announcement) * FLAG_ANNOUNCEMENT)
                | (u16::from(self.is_new) * FLAG_NEW)
                | (u16::from(self.wants_echo_delay) * FLAG_ECHO_DELAY),
        );
        message.put_u64(self.list_version);
        let both = self.peer.len() + self.client.len();
        let fits = [&self.peer, &self.client].iter().all(|text| text.len() <= INTRODUCED_BYTES_MAX)
            && message.len() + 4 + both <= HANDSHAKE_HEADER_LEN + SMALL_BODY_MAX;
        for text in [&self.peer, &self.client] {
            put_text(message, if fits { text } else { "" });
        }
        seal_message(message, 0);
        debug_assert!(
            message.len() <= HANDSHAKE_HEADER_LEN + SMALL_BODY_MAX,
            "older builds refuse a longer Hello"
        );
    }

    /// That behind the `Hello` in `message`, which was decoded before; `None` if its sender does not introduce itself.
    pub(crate) fn after_hello(message: &[u8]) -> Option<Introduction> {
        let mut body = Reader::new(message.get(HANDSHAKE_HEADER_LEN..)?);
        read_hello(&mut body)?;
        let (level, flags) = (body.u16()?, body.u16()?);
        Some(Introduction {
            level,
            is_announcement: flags & FLAG_ANNOUNCEMENT != 0,
            is_new: flags & FLAG_NEW != 0,
            wants_echo_delay: flags & FLAG_ECHO_DELAY != 0,
            list_version: body.u64()?,
            peer: text(&mut body)?,
            client: text(&mut body)?,
        })
    }
}

impl Gossip {
    /// Appends the encoded message to `out`.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let start = start_message(out, KIND_GOSSIP);
        out.put_u16(self.level);
        let nodes = &self.nodes[..self.nodes.len().min(GOSSIP_NODES_MAX)];
        out.put_u16(nodes.len() as u16);
        for node in nodes {
            out.put_u32(node.address.node.0);
            out.put_u32(node.version);
            put_text(out, &node.address.peer);
            put_text(out, &node.address.client);
        }
        if self.level >= LEVEL_WITH_REMOVALS {
            out.put_u16(self.removed.len() as u16);
            self.removed.iter().for_each(|node| out.put_u32(node.0));
        }
        seal_message(out, start);
    }

    /// The length of a whole message of this kind that begins with `bytes`; `None` if something else begins there, or too few bytes came.
    pub(crate) fn len(bytes: &[u8]) -> Option<Result<usize, HandshakeError>> {
        if !is_handshake(bytes) || bytes.len() < HANDSHAKE_HEADER_LEN {
            return None;
        }
        let mut header = Reader::new(&bytes[8..]);
        let kind = header.u16()?;
        header.u16()?;
        let len = header.u32()? as usize;
        Some(match (kind, len) {
            (KIND_GOSSIP, 0..=GOSSIP_BYTES_MAX) => Ok(HANDSHAKE_HEADER_LEN + len),
            (KIND_GOSSIP, _) => {
                Err(HandshakeError::TooLong { len: len as u64, limit: GOSSIP_BYTES_MAX as u64 })
            }
            _ => Err(malformed("unknown message kind between frames")),
        })
    }

    /// Reads a whole message, header included. Ignores what later versions append.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Gossip, HandshakeError> {
        let (_, body) = open_message(bytes)?;
        gossip(&mut Reader::new(body)).ok_or(malformed("invalid gossip message"))
    }
}

fn gossip(body: &mut Reader<'_>) -> Option<Gossip> {
    let (level, count) = (body.u16()?, usize::from(body.u16()?));
    if count > GOSSIP_NODES_MAX {
        return None;
    }
    let mut nodes = Vec::with_capacity(count);
    for _ in 0..count {
        let (node, version) = (NodeId(body.u32()?), body.u32()?);
        let address = PeerAddress { node, peer: text(body)?, client: text(body)? };
        nodes.push(GossipNode { address, version });
    }
    let mut removed = Vec::new();
    if level >= LEVEL_WITH_REMOVALS {
        let count = usize::from(body.u16()?);
        if count > REMOVED_MAX {
            return None;
        }
        for _ in 0..count {
            removed.push(NodeId(body.u32()?));
        }
    }
    Some(Gossip { level, nodes, removed })
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    out.put_u16(text.len() as u16);
    out.extend_from_slice(text.as_bytes());
}

fn text(body: &mut Reader<'_>) -> Option<String> {
    let len = usize::from(body.u16()?);
    String::from_utf8(body.bytes(len)?.to_vec()).ok()
}

/// The first message of each side.
pub(crate) struct Greeting {
    pub(crate) hello: Hello,
    /// `None` from programs that do not know it.
    pub(crate) introduction: Option<Introduction>,
}

/// From this level on nodes can be removed: who does not know of removals would bring them back.
pub const LEVEL_WITH_REMOVALS: u16 = 3;

/// Nodes that are known to be removed, at most: a number each.
pub(crate) const REMOVED_MAX: usize = 4096;

#[cfg(test)]
#[path = "gossip_tests.rs"]
mod tests;
