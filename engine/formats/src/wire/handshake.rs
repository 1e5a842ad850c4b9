//! The handshake that precedes the first frame.
//!
//! At most one connection per pair of cores of different nodes, dialled by the node with the lower id:
//!
//! ```text
//! dialler                         acceptor
//! Hello { to_node, to_core } -->                 the connection is handed to the core it names
//!                                 judge it; <-- Hello, or Reject and close
//! judge it; Groups --> (or Reject)
//!                                 <-- Groups
//! frames <-------------------------------------> frames, of the negotiated version
//! ```
//!
//! A dialler that does not know the other node's core count dials core 0 and learns it from the reply. The
//! rules for accepting a [`Hello`] are in `logdrive::node`.
//!
//! Every message is `magic "LDS\x1a", CRC32C of all that follows, kind (u16), zero (u16), length of the body (u32), body`, little-endian.
//! The layout of `Hello` and `Reject` never changes, because they come before a version is agreed; a later version may append
//! fields to a `Hello`, which earlier ones ignore.

#[cfg(not(feature = "node"))]
use crc32c::crc32c_append;
use logdrive_shard::{GroupId, NodeId};
// Faster for short messages.
#[cfg(feature = "node")]
use logdrive_wal::crc32c_append;

use crate::ids::CoreId;

use super::boots::{BootName, BootNames};
use super::bytes::{Put, Reader};
use super::reject::{put_reject, reject};
use super::version::{VERSION_MAX, VERSION_MIN};

pub use super::reject::Reject;

/// Bytes before a message's body.
pub const HANDSHAKE_HEADER_LEN: usize = 16;
/// The maximum number of groups in a [`PeerHello`].
pub const HELLO_GROUPS_MAX: usize = 1 << 20;

/// The maximum length of a `Hello` or `Reject`, and so the most that is read from an unidentified peer.
pub const HELLO_BYTES_MAX: usize = HANDSHAKE_HEADER_LEN + SMALL_BODY_MAX;

const MAGIC: u32 = u32::from_le_bytes(*b"LDS\x1a");
const KIND_HELLO: u16 = 1;
const KIND_GROUPS: u16 = 2;
const KIND_REJECT: u16 = 3;
/// Not part of the handshake; see [`super::gossip`].
pub(super) const KIND_GOSSIP: u16 = 4;
/// The maximum body length of `Hello` and `Reject`, with room for future fields.
pub(super) const SMALL_BODY_MAX: usize = 1024;
const GROUP_LEN: usize = 16;
const GROUPS_FIXED_LEN: usize = 4 + 2 + 8 + 4;

/// A range of versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Versions {
    /// Lowest.
    pub min: u16,
    /// Highest.
    pub max: u16,
}

impl Versions {
    /// What this build speaks.
    pub const OURS: Versions = Versions { min: VERSION_MIN, max: VERSION_MAX };

    /// The highest version both speak.
    pub fn highest_common(self, other: Versions) -> Option<u16> {
        let version = self.max.min(other.max);
        (version >= self.min && version >= other.min).then_some(version)
    }
}

/// What a node remembers about a peer core. All zero for an unknown peer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remembered {
    /// The id of its data directory; 0 if it has never been seen.
    pub incarnation: u64,
    /// Its highest boot counter.
    pub boot: u64,
    /// The name of that boot.
    pub name: BootName,
    /// The boot in which that core last reported a durable end.
    pub durable_end_boot: u64,
    /// The highest durable end that the core has reported.
    pub durable_end: u64,
}

/// Identifies the sender and the intended receiver.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hello {
    /// Versions the sender speaks.
    pub versions: Versions,
    /// The sender's cluster.
    pub cluster: u64,
    /// The sender.
    pub node: NodeId,
    /// The sender's core.
    pub core: CoreId,
    /// The sender's number of cores.
    pub cores: u16,
    /// The id of the sender's data directory.
    pub incarnation: u64,
    /// The sender's boot counter.
    pub boot: u64,
    /// The names of this and earlier boots, with the sending core's log end at the start of each.
    pub names: BootNames,
    /// The durable end of the sending core's log.
    pub durable_end: u64,
    /// The intended receiver.
    pub to_node: NodeId,
    /// The intended core on that node.
    pub to_core: CoreId,
    /// What the sender remembers of the receiver's core.
    pub remembered: Remembered,
}

/// Why a handshake message could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HandshakeError {
    /// Not the start of a message.
    #[error("bad magic {found:#010x}: not a logdrive node (is this a client address?)")]
    Magic {
        /// The value found.
        found: u32,
    },
    /// Longer than the limit for its kind.
    #[error("a handshake message of {len} bytes is over the limit of {limit}")]
    TooLong {
        /// Announced.
        len: u64,
        /// The limit.
        limit: u64,
    },
    /// Checksum mismatch.
    #[error("handshake checksum {found:#010x}, expected {expected:#010x}")]
    Crc {
        /// Computed.
        found: u32,
        /// Stored.
        expected: u32,
    },
    /// Anything else.
    #[error("handshake message is malformed: {what}")]
    Malformed {
        /// Which check failed.
        what: &'static str,
    },
}

pub(super) const fn malformed(what: &'static str) -> HandshakeError {
    HandshakeError::Malformed { what }
}

/// A message of the handshake.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(clippy::large_enum_variant, reason = "handshake messages are few and short-lived")]
pub enum Handshake {
    /// Identifies the sender and the intended receiver.
    Hello(Hello),
    /// The groups the sender's core shares with the receiver.
    Groups(PeerHello),
    /// A refusal; the connection then closes.
    Reject(Reject),
}

/// The length of a whole message, from its first [`HANDSHAKE_HEADER_LEN`] bytes.
pub fn handshake_len(header: &[u8]) -> Result<usize, HandshakeError> {
    let mut reader = Reader::new(header);
    let cut = malformed("truncated header");
    let found = reader.u32().ok_or(cut)?;
    if found != MAGIC {
        return Err(HandshakeError::Magic { found });
    }
    let _crc = reader.u32().ok_or(cut)?;
    let limit = match reader.u16().ok_or(cut)? {
        KIND_HELLO | KIND_REJECT => SMALL_BODY_MAX,
        KIND_GROUPS => GROUPS_FIXED_LEN + HELLO_GROUPS_MAX * GROUP_LEN,
        _ => return Err(malformed("unknown message kind")),
    };
    if reader.u16().ok_or(cut)? != 0 {
        return Err(malformed("reserved bytes are not zero"));
    }
    let len = reader.u32().ok_or(cut)? as usize;
    if len > limit {
        return Err(HandshakeError::TooLong { len: len as u64, limit: limit as u64 });
    }
    Ok(HANDSHAKE_HEADER_LEN + len)
}

impl Handshake {
    /// Appends the encoded message to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        let kind = match self {
            Handshake::Hello(_) => KIND_HELLO,
            Handshake::Groups(_) => KIND_GROUPS,
            Handshake::Reject(_) => KIND_REJECT,
        };
        let start = start_message(out, kind);
        match self {
            Handshake::Hello(hello) => put_hello(out, hello),
            Handshake::Groups(groups) => put_groups(out, groups),
            Handshake::Reject(reject) => put_reject(out, *reject),
        }
        seal_message(out, start);
    }

    /// Reads a whole message, header included.
    pub fn decode(bytes: &[u8]) -> Result<Handshake, HandshakeError> {
        if handshake_len(bytes)? != bytes.len() {
            return Err(malformed("the length does not match the header"));
        }
        let (kind, body) = open_message(bytes)?;
        let mut body = Reader::new(body);
        let message = match kind {
            KIND_HELLO => read_hello(&mut body).map(Handshake::Hello),
            KIND_GROUPS => groups(&mut body).map(Handshake::Groups),
            _ => reject(&mut body).map(Handshake::Reject),
        };
        message.ok_or(malformed("invalid body for this message kind"))
    }
}

/// Whether `bytes` starts with a handshake-style message rather than a frame.
pub(super) fn is_handshake(bytes: &[u8]) -> bool {
    Reader::new(bytes).u32() == Some(MAGIC)
}

/// Writes a message header and returns its offset, for [`seal_message`].
pub(super) fn start_message(out: &mut Vec<u8>, kind: u16) -> usize {
    let start = out.len();
    out.put_u32(MAGIC);
    out.put_u32(0);
    out.put_u16(kind);
    out.put_u16(0);
    out.put_u32(0);
    start
}

/// Fills in the length and checksum of the message at `start`.
pub(super) fn seal_message(out: &mut [u8], start: usize) {
    seal_head(out, start, &[]);
}

/// The same for a message that goes on with `rest`.
#[inline]
pub(super) fn seal_head(out: &mut [u8], start: usize, rest: &[u8]) {
    let len = (out.len() + rest.len() - start - HANDSHAKE_HEADER_LEN) as u32;
    out[start + 12..start + 16].copy_from_slice(&len.to_le_bytes());
    let crc = crc32c_append(0, &out[start + 8..]);
    let crc = if rest.is_empty() { crc } else { crc32c_append(crc, rest) };
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
}

/// Verifies a complete message's checksum and returns its kind and body.
pub(super) fn open_message(bytes: &[u8]) -> Result<(u16, &[u8]), HandshakeError> {
    let cut = malformed("truncated header");
    let (header, body) = bytes.split_at_checked(HANDSHAKE_HEADER_LEN).ok_or(cut)?;
    let mut reader = Reader::new(&header[4..]);
    let expected = reader.u32().ok_or(cut)?;
    let found = crc32c_append(0, &bytes[8..]);
    if found != expected {
        return Err(HandshakeError::Crc { found, expected });
    }
    Ok((reader.u16().ok_or(cut)?, body))
}

impl PeerHello {
    /// Checks that the table comes from the sender of `hello` and has no duplicate group or slot.
    pub fn check(&self, hello: &Hello) -> Result<(), Reject> {
        let node = hello.node;
        if (self.node, self.core, self.boot) != (node, hello.core, hello.boot) {
            return Err(Reject::BadGroups { node, group: 0 });
        }
        let mut ids: Vec<u64> = self.groups.iter().map(|group| group.id.0).collect();
        ids.sort_unstable();
        if let Some(twice) = ids.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(Reject::BadGroups { node, group: twice[0] });
        }
        let mut slots: Vec<(u32, u64)> = self.groups.iter().map(|group| (group.slot, group.id.0)).collect();
        slots.sort_unstable();
        match slots.windows(2).find(|pair| pair[0].0 == pair[1].0) {
            Some(twice) => Err(Reject::BadGroups { node, group: twice[1].1 }),
            None => Ok(()),
        }
    }
}

fn put_hello(out: &mut Vec<u8>, hello: &Hello) {
    out.put_u16(hello.versions.min);
    out.put_u16(hello.versions.max);
    out.put_u64(hello.cluster);
    out.put_u32(hello.node.0);
    out.put_u16(hello.core.0);
    out.put_u16(hello.cores);
    out.put_u64(hello.incarnation);
    out.put_u64(hello.boot);
    out.put_u64(hello.durable_end);
    out.put_u32(hello.to_node.0);
    out.put_u16(hello.to_core.0);
    out.put_u16(0);
    out.put_u64(hello.remembered.incarnation);
    out.put_u64(hello.remembered.boot);
    out.put_u64(hello.remembered.durable_end_boot);
    out.put_u64(hello.remembered.durable_end);
    out.put_u64(hello.remembered.name.0);
    hello.names.encode(out);
    hello.names.encode_ends(out);
}

/// Reads a `Hello`, leaving any introduction (see [`super::gossip`]) and future fields unread. Older builds
/// send no boot names, or names without log ends.
pub(super) fn read_hello(body: &mut Reader<'_>) -> Option<Hello> {
    let mut hello = unnamed_hello(body)?;
    if body.left() > 0 {
        hello.remembered.name = BootName(body.u64()?);
        hello.names = BootNames::decode(body)?;
    }
    if body.left() > 0 {
        hello.names.decode_ends(body)?;
    }
    Some(hello)
}

fn unnamed_hello(body: &mut Reader<'_>) -> Option<Hello> {
    Some(Hello {
        versions: Versions { min: body.u16()?, max: body.u16()? },
        cluster: body.u64()?,
        node: NodeId(body.u32()?),
        core: CoreId(body.u16()?),
        cores: body.u16()?,
        incarnation: body.u64()?,
        boot: body.u64()?,
        names: BootNames::default(),
        durable_end: body.u64()?,
        to_node: NodeId(body.u32()?),
        to_core: {
            let core = CoreId(body.u16()?);
            body.u16()?;
            core
        },
        remembered: Remembered {
            incarnation: body.u64()?,
            boot: body.u64()?,
            name: BootName::NONE,
            durable_end_boot: body.u64()?,
            durable_end: body.u64()?,
        },
    })
}

fn put_groups(out: &mut Vec<u8>, groups: &PeerHello) {
    let count = groups.groups.len();
    assert!(count <= HELLO_GROUPS_MAX, "{count} groups on one core, the limit is {HELLO_GROUPS_MAX}");
    out.reserve(GROUPS_FIXED_LEN + count * GROUP_LEN);
    out.put_u32(groups.node.0);
    out.put_u16(groups.core.0);
    out.put_u64(groups.boot);
    out.put_u32(count as u32);
    for group in &groups.groups {
        out.put_u64(group.id.0);
        out.put_u32(group.slot);
        out.put_u32(group.history);
    }
}

fn groups(body: &mut Reader<'_>) -> Option<PeerHello> {
    let (node, core, boot) = (NodeId(body.u32()?), CoreId(body.u16()?), body.u64()?);
    let count = body.u32()? as usize;
    if body.left() != count.checked_mul(GROUP_LEN)? {
        return None;
    }
    let mut groups = Vec::with_capacity(count);
    for _ in 0..count {
        groups.push(HelloGroup { id: GroupId(body.u64()?), slot: body.u32()?, history: body.u32()? });
    }
    Some(PeerHello { node, core, boot, groups })
}

/// The second handshake message: the sender's boot and the groups that the two sides share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerHello {
    /// The sender.
    pub node: NodeId,
    /// Its core.
    pub core: CoreId,
    /// Its boot counter.
    pub boot: u64,
    /// Every configured group on the sender's core.
    pub groups: Vec<HelloGroup>,
}

/// A group in a [`PeerHello`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HelloGroup {
    /// The group.
    pub id: GroupId,
    /// The sender's slot.
    pub slot: u32,
    /// The group's creation id, which differs if a group is recreated under the same group id.
    pub history: u32,
}

#[cfg(test)]
#[path = "handshake_tests.rs"]
mod tests;
