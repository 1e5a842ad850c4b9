//! Messages that spread the feature level and the node list.
//!
//! - An [`Introduction`] follows the fields of a `Hello`, where older builds skip it. It carries the sender's
//!   level, node list version and addresses.
//! - [`Gossip`] is sent before the first frame, and between frames whenever something changes, provided both
//!   ends introduced themselves. It is framed like a handshake message.
//!
//! ```text
//! Introduction  level (u16), flags (u16), list version (u64), peer address, client address
//!               on a restored node: the fingerprint of its restore (u64)
//! Gossip        level (u16), count (u16), and per node: id (u32), version (u32), peer address, client address
//!               at level 3 and above: count (u16), and per removed node: id (u32)
//!               at level 5 and above: length (u32) and bytes of the sender's bulletin; 0 for none
//!               at level 8 and above: 0 (u8), or 1 and the agreement on the program
//! ```
//!
//! An address is a length (u16) followed by text.

use logdrive_shard::NodeId;

use crate::ids::PeerAddress;

use super::boots::CoresChange;
use super::bytes::{Put, Reader};
use super::handshake::{
    HANDSHAKE_HEADER_LEN, HandshakeError, Hello, KIND_GOSSIP, SMALL_BODY_MAX, is_handshake, malformed,
    open_message, read_hello, seal_message, start_message,
};
use super::history::Claim;
use super::program::{Agreement, Build};

/// The maximum number of nodes in one message, below [`LEVEL_WITH_MANY_NODES`].
pub(crate) const GOSSIP_NODES_MAX: usize = 256;
/// The maximum from that level.
const MANY_NODES_MAX: usize = 1280;
/// The first level with more than 64 added nodes. Older builds could not read the list.
pub const LEVEL_WITH_MANY_NODES: u16 = 5;
/// The maximum body length.
const GOSSIP_BYTES_MAX: usize = BULLETIN_BYTES_MAX + (3 << 20);
pub const BULLETIN_BYTES_MAX: usize = 3 << 20;
const LEVEL_WITH_BULLETINS: u16 = 5;
/// The maximum address length in an introduction: a 253-byte name (RFC 1035) and a port.
const INTRODUCED_BYTES_MAX: usize = 259;
/// See [`Introduction::is_announcement`].
const FLAG_ANNOUNCEMENT: u16 = 1;
/// See [`Introduction::is_new`].
const FLAG_NEW: u16 = 2;
/// See [`Introduction::wants_echo_delay`].
const FLAG_ECHO_DELAY: u16 = 4;
/// See [`Introduction::forwards_requests`].
const FLAG_REQUESTS: u16 = 0x100;
/// See [`Lineage`].
const FLAG_FOUNDED: u16 = 0x200;
const FLAG_RESTORED: u16 = 0x400;
const FLAG_CORES_CHANGED: u16 = 2048;
const FLAG_HISTORY: u16 = 0x1000;
const FLAG_BUILD: u16 = 0x2000;

/// How the sender's data directory was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lineage {
    /// Empty, to join a cluster. Older builds always say so.
    #[default]
    Joined,
    /// By a bootstrap.
    Founded,
    /// By the restore with this fingerprint.
    Restored(u64),
}

impl Lineage {
    /// Whether two nodes began with different data, though their logs may have the same indexes and terms.
    pub fn conflicts_with(self, other: Lineage) -> bool {
        self != other && self != Lineage::Joined && other != Lineage::Joined
    }
}

/// Information about the sender that follows its `Hello`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Introduction {
    /// The level of the sender's data directory.
    pub level: u16,
    /// The sender is only announcing itself; the connection closes after the reply.
    pub is_announcement: bool,
    /// The connection of this announcement stays open for [forwarded requests](super::requests).
    pub forwards_requests: bool,
    /// The sender is a founder that has never connected to a peer. Two such nodes start a cluster at the
    /// highest level that both support.
    pub is_new: bool,
    /// It measures round trips, and understands pulses with an echo delay.
    pub wants_echo_delay: bool,
    /// The version of the sender's node list; 0 if no node was ever added.
    pub list_version: u64,
    /// The sender's peer address; empty if it is too long to send.
    pub peer: String,
    /// The sender's client address.
    pub client: String,
    pub lineage: Lineage,
    /// The latest changes of its number of cores, oldest first.
    pub cores_changes: Vec<CoresChange>,
    /// `None` from builds that know only the cluster's first history.
    pub history: Option<Claim>,
    /// `None` from builds without feature level 8.
    pub build: Option<Build>,
}

/// A node in a list that nodes exchange.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipNode {
    /// Its id and addresses.
    pub address: PeerAddress,
    /// How many addresses an operator has given it with `node add`; 0 if it is known only from a
    /// configuration.
    pub version: u32,
}

/// A cluster update sent on an established connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gossip {
    /// The sender's level.
    pub level: u16,
    /// Nodes that the sender knows.
    pub nodes: Vec<GossipNode>,
    /// Nodes that were removed, as far as the sender knows.
    pub removed: Vec<NodeId>,
    /// What the sender's services have published.
    pub bulletin: Option<std::sync::Arc<[u8]>>,
    /// The cluster's program, if the sender knows it.
    pub agreement: Option<Agreement>,
}

impl Introduction {
    /// Appends it to `message`, an encoded `Hello`.
    pub fn append_to(&self, message: &mut Vec<u8>) {
        let (lineage, mut tail) = match self.lineage {
            Lineage::Joined => (0, Vec::new()),
            Lineage::Founded => (FLAG_FOUNDED, Vec::new()),
            Lineage::Restored(fingerprint) => (FLAG_RESTORED, fingerprint.to_le_bytes().to_vec()),
        };
        if !self.cores_changes.is_empty() {
            CoresChange::encode_all(&self.cores_changes, &mut tail);
        }
        self.history.iter().for_each(|claim| claim.encode(&mut tail));
        self.build.iter().for_each(|build| build.encode(&mut tail));
        message.put_u16(self.level);
        message.put_u16(
            lineage
                | (u16::from(self.history.is_some()) * FLAG_HISTORY)
                | (u16::from(self.build.is_some()) * FLAG_BUILD)
                | (u16::from(!self.cores_changes.is_empty()) * FLAG_CORES_CHANGED)
                | (u16::from(self.is_announcement) * FLAG_ANNOUNCEMENT)
                | (u16::from(self.forwards_requests) * FLAG_REQUESTS)
                | (u16::from(self.is_new) * FLAG_NEW)
                | (u16::from(self.wants_echo_delay) * FLAG_ECHO_DELAY),
        );
        message.put_u64(self.list_version);
        let both = self.peer.len() + self.client.len();
        let fits = [&self.peer, &self.client].iter().all(|text| text.len() <= INTRODUCED_BYTES_MAX)
            && message.len() + 4 + both + tail.len() <= HANDSHAKE_HEADER_LEN + SMALL_BODY_MAX;
        for text in [&self.peer, &self.client] {
            put_text(message, if fits { text } else { "" });
        }
        message.extend(tail);
        seal_message(message, 0);
        debug_assert!(
            message.len() <= HANDSHAKE_HEADER_LEN + SMALL_BODY_MAX,
            "older builds refuse a longer Hello"
        );
    }

    /// Reads the introduction that follows an already validated `Hello`. Returns `None` if there is none.
    pub fn after_hello(message: &[u8]) -> Option<Introduction> {
        let mut body = Reader::new(message.get(HANDSHAKE_HEADER_LEN..)?);
        read_hello(&mut body)?;
        let (level, flags) = (body.u16()?, body.u16()?);
        Some(Introduction {
            level,
            is_announcement: flags & FLAG_ANNOUNCEMENT != 0,
            forwards_requests: flags & FLAG_REQUESTS != 0,
            is_new: flags & FLAG_NEW != 0,
            wants_echo_delay: flags & FLAG_ECHO_DELAY != 0,
            list_version: body.u64()?,
            peer: text(&mut body)?,
            client: text(&mut body)?,
            lineage: match flags & (FLAG_FOUNDED | FLAG_RESTORED) {
                0 => Lineage::Joined,
                FLAG_FOUNDED => Lineage::Founded,
                _ => Lineage::Restored(body.u64()?),
            },
            cores_changes: match flags & FLAG_CORES_CHANGED {
                0 => Vec::new(),
                _ => CoresChange::decode_all(&mut body)?,
            },
            history: match flags & FLAG_HISTORY {
                0 => None,
                _ => Some(Claim::decode(&mut body)?),
            },
            build: match flags & FLAG_BUILD {
                0 => None,
                _ => Some(Build::decode(&mut body)?),
            },
        })
    }
}

impl Gossip {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let start = start_message(out, KIND_GOSSIP);
        out.put_u16(self.level);
        let nodes = &self.nodes[..self.nodes.len().min(nodes_max(self.level))];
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
        if self.level >= LEVEL_WITH_BULLETINS {
            let bulletin = self.bulletin.as_deref().unwrap_or_default();
            out.put_u32(bulletin.len() as u32);
            out.extend_from_slice(bulletin);
        }
        if self.level >= crate::levels::PROGRAMS {
            out.push(self.agreement.is_some().into());
            out.extend(self.agreement.iter().flat_map(Agreement::encode));
        }
        seal_message(out, start);
    }

    /// The total length of the gossip message at the start of `bytes`. Returns `None` if something else
    /// starts there or the header is incomplete.
    pub fn len(bytes: &[u8]) -> Option<Result<usize, HandshakeError>> {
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
    pub fn decode(bytes: &[u8]) -> Result<Gossip, HandshakeError> {
        let (_, body) = open_message(bytes)?;
        gossip(&mut Reader::new(body)).ok_or(malformed("invalid gossip message"))
    }
}

fn nodes_max(level: u16) -> usize {
    if level >= LEVEL_WITH_MANY_NODES { MANY_NODES_MAX } else { GOSSIP_NODES_MAX }
}

fn gossip(body: &mut Reader<'_>) -> Option<Gossip> {
    let (level, count) = (body.u16()?, usize::from(body.u16()?));
    if count > nodes_max(level) {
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
    let len = if level >= LEVEL_WITH_BULLETINS { body.u32()? as usize } else { 0 };
    let bulletin = if len > 0 { Some(body.bytes(len)?.into()) } else { None };
    let has_agreement = level >= crate::levels::PROGRAMS && body.u8()? != 0;
    let agreement = if has_agreement { Some(Agreement::decode(body)?) } else { None };
    Some(Gossip { level, nodes, removed, bulletin, agreement })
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
pub struct Greeting {
    pub hello: Hello,
    /// `None` from older builds.
    pub introduction: Option<Introduction>,
}

impl Greeting {
    /// `None` from builds that know only the cluster's first history.
    pub fn claim(&self) -> Option<&Claim> {
        self.introduction.as_ref()?.history.as_ref()
    }

    pub fn build(&self) -> Option<&Build> {
        self.introduction.as_ref()?.build.as_ref()
    }

    pub fn forwards_requests(&self) -> bool {
        self.introduction.as_ref().is_some_and(|introduction| introduction.forwards_requests)
    }
}

/// The first level at which nodes can be removed. A build that does not know about removals would bring them
/// back.
pub const LEVEL_WITH_REMOVALS: u16 = 3;

/// The maximum number of removed node ids that are kept.
pub const REMOVED_MAX: usize = 4096;

#[cfg(test)]
#[path = "gossip_tests.rs"]
mod tests;
