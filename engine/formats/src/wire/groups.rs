//! Messages about dynamic groups, sent in frame version 5 and later as replica updates (`replicas.rs`).
//!
//! They name a group by its id, because its slot may be reused while a message is in flight. Each starts with its kind (2 bytes)
//! and the group (8). All numbers are little-endian.
//!
//! | kind | | then |
//! |---|---|---|
//! | 1 | `Share` | slot (4), replica number (4), flags (2: bit 0 `is_member`, bit 1 `wants_reply`), origin |
//! | 2 | `Unshare` | |
//! | 3 | `Members` | wanted replica number (4), index (8), term (8), the configuration |
//! | 4 | `Query` | |
//! | 5, 6 | `Create`, `Discard` | origin |
//! | 7, 8 | `Report`: free, unable | |
//! | 9, 10, 11 | `Report`: bound, established, removed | origin |
//! | 12, 13 | `AskRoom`: for a move, for a split | root (8), bytes of the state (8) |
//! | 14, 15 | `Room`: granted, wait | |
//! | 16, 17 | `Room`: lacks memory, lacks disk space | bytes needed (8), bytes free (8) |
//! | 18, 19 | `Elsewhere`, `Dial` | core (2) |
//! | 20 | `Merge` | the other group (8), index of the preparation (8), index of the absorption (8; 0 if called off) |
//! | 21 | `AskRoom`: for a merge | as for 12 |
//! | 22 | `Room`: cannot merge | |
//! | 23, 24 | `Compare`: `Ask`, and the same on request | round (8), index (8) |
//! | 25, 26 | `Compare`: `Working`, `Abstain` | round (8) |
//! | 27 | `Compare`: `Digest` | round (8), version (4), digest (8). From feature level 8 (0.1.4, not released yet), bit 31 of the version says that XXH3 has replaced CRC-32C |
//! | 28 | `Compare`: `Refill` | index (8) |
//! | 29, 30 | `Redirect`, and the same for a member | core (2) |
//! | 40 | `Frozen` | index of the preparation (8), checksum (4) |
//! | 41 | `AskCustody` | |
//! | 42 | `Custody`: holds | index (8), index of the configuration (8), next group (8), 1 for hash slots (2), first key and end, each after its length (2) |
//! | 43 to 45 | `Custody`: merged, removed, keyless | for 43, the absorbing group (8) |
//! | 46 | `Report`: ended | |
//! | 47, 48 | `AskEnded`, `Ended`: for the 4,096 ids from the group's on | round (8), checksum of the nodes (4), a bit for each that has ended (512), and for each in use (512) |
//!
//! Kinds 12 to 17 (since f22f8d2) and 20 to 22 are sent from feature level 6 on, and for configured groups too. Kinds 18 and 19 need frame version 7.
//! Kinds 23 to 28 and 40 are sent from level 7 on, and for configured groups too. Kinds 29 and 30 are sent from level 7 on.
//! Kinds 41 to 45 (0.1.4, not released yet) are for configured groups too. Earlier builds ignore them.
//! Kinds 46 to 48 are sent from level 8 on.
//!
//! An origin is the number of founders (1) and of copies (1), the ids of both (4 each) and the parent (8; 0 for none). A parent is followed
//! by the root (8), the index (8) and the argument's CRC32C (4). Only a child has copies, and only from level 7 on.

use logdrive_shard::{
    GroupId, LogIndex, MEMBERS_MAX, Members, Membership, NodeId, Random, ReplicaNumber, Term,
};

use super::bytes::{Put, Reader};
use super::ended::BlockReport;
use super::owners::Custody;
use super::records::NUMBER_LIMIT;
use crate::api::Shortage;
use crate::ids::CoreId;

/// The maximum length of an encoded origin.
pub const ORIGIN_BYTES_MAX: usize = 2 + 4 * MEMBERS_MAX + 28;

/// How a dynamic group began. Replicas with the same group id and different origins never talk to each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupOrigin {
    /// The founders, and then the copies.
    nodes: Box<[NodeId]>,
    founders: u8,
    pub parent: Option<Parent>,
}

/// The split that a group came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Parent {
    pub group: GroupId,
    /// The ancestor that has no parent. Its id determines where peers look for all its descendants first.
    pub root: GroupId,
    /// The index of the parent's entry that reserved the id.
    pub index: LogIndex,
    /// Tells a repeated request from one for another split.
    pub argument_crc: u32,
}

impl GroupOrigin {
    /// Both lists must be ascending, and together form a valid configuration.
    pub fn new(founders: &[NodeId], copies: &[NodeId], parent: Option<Parent>) -> GroupOrigin {
        GroupOrigin { nodes: [founders, copies].concat().into(), founders: founders.len() as u8, parent }
    }

    /// The first voters.
    pub fn founders(&self) -> &[NodeId] {
        &self.nodes[..self.founders.into()]
    }

    /// The first learners of a child: its parent's copies.
    pub fn copies(&self) -> &[NodeId] {
        &self.nodes[self.founders.into()..]
    }

    pub fn founding(&self) -> Membership {
        Membership::founding(self.founders()).expect("an origin has valid founders")
    }

    /// Whether `node` has one of the first replicas.
    pub fn includes(&self, node: NodeId) -> bool {
        self.nodes.contains(&node)
    }

    /// The group that determines the core of `group`.
    pub fn root(&self, group: GroupId) -> GroupId {
        self.parent.map_or(group, |parent| parent.root)
    }

    /// The creation id that the group's messages carry.
    pub fn creation_id(&self, group: GroupId) -> u32 {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        Random::new(group.0 << 32 | u64::from(crc32c::crc32c(&bytes))).next_u64() as u32
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend([self.founders, self.copies().len() as u8]);
        self.nodes.iter().for_each(|node| out.put_u32(node.0));
        let Some(parent) = self.parent else { return out.put_u64(0) };
        out.put_u64(parent.group.0);
        out.put_u64(parent.root.0);
        out.put_u64(parent.index.0);
        out.put_u32(parent.argument_crc);
    }

    pub fn decode(from: &mut Reader<'_>) -> Option<GroupOrigin> {
        let counts = from.u16()?.to_le_bytes();
        let mut nodes = |count| (0..count).map(|_| from.u32().map(NodeId)).collect::<Option<Vec<_>>>();
        let (founders, copies) = (nodes(counts[0])?, nodes(counts[1])?);
        let parent = match from.u64()? {
            0 => None,
            group => Some(Parent {
                group: GroupId(group),
                root: GroupId(from.u64()?),
                index: LogIndex(from.u64()?),
                argument_crc: from.u32()?,
            }),
        };
        let first = Members { voters: founders.clone(), learners: copies.clone(), ..Members::default() };
        let first = Membership::new(first).ok()?;
        (first.voters() == founders && first.learners() == copies && (parent.is_some() || copies.is_empty()))
            .then(|| GroupOrigin::new(&founders, &copies, parent))
    }
}

/// What a core knows about a group id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IdStatus {
    Free,
    /// The id is free, but the core takes no new groups.
    Unable,
    /// The id is durably bound to this origin.
    Used(GroupOrigin, Stage),
    /// Its group has ended, and the node keeps no tombstone.
    Ended,
}

/// How far a group has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    Bound = 0,
    /// One of its leaders has committed an entry, so a majority holds its initial state.
    Established = 1,
    Removed = 2,
}

/// The sender's slot and replica of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    #[doc(hidden)]
    pub slot: u32,
    #[doc(hidden)]
    pub number: ReplicaNumber,
    /// The sender considers the receiver a member, so the receiver should take the group even if it has never heard of it.
    #[doc(hidden)]
    pub is_member: bool,
    #[doc(hidden)]
    pub wants_reply: bool,
    #[doc(hidden)]
    pub origin: GroupOrigin,
}

/// Asks a node to keep room for a split or a merge of a group, or for a new replica of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomRequest {
    /// Determines the group's core.
    pub root: GroupId,
    /// The size of the leader's state.
    pub bytes: u64,
    pub purpose: RoomPurpose,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomPurpose {
    Replica = 12,
    Split = 13,
    Merge = 21,
}

impl RoomRequest {
    pub fn is_split(&self) -> bool {
        self.purpose == RoomPurpose::Split
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoomAnswer {
    Granted,
    /// Other operations have to end first.
    Wait,
    Lacks {
        shortage: Shortage,
        needed: u64,
        free: u64,
    },
    CannotMerge,
}

/// What the other group of a merge has committed. A follower that has seen it on its own node tells its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MergeOutcome {
    pub partner: GroupId,
    pub prepared_at: LogIndex,
    /// `None` if the merge was called off.
    pub absorbed_at: Option<LogIndex>,
}

/// A message between a leader that compares the replicas of a group, and a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompareMessage {
    /// Asks for the digest of the state at `index`, and is repeated until it comes. Only an operator's request may block a large group.
    Ask {
        round: u64,
        index: LogIndex,
        is_requested: bool,
    },
    /// The member is making progress.
    Working {
        round: u64,
    },
    Abstain {
        round: u64,
    },
    Digest {
        round: u64,
        version: u32,
        digest: u64,
    },
    /// A quarantined member asks for a snapshot with a higher index than this.
    Refill {
        after: LogIndex,
    },
}

impl CompareMessage {
    fn kind(self) -> u16 {
        match self {
            CompareMessage::Ask { is_requested, .. } => 23 + u16::from(is_requested),
            CompareMessage::Working { .. } => 25,
            CompareMessage::Abstain { .. } => 26,
            CompareMessage::Digest { .. } => 27,
            CompareMessage::Refill { .. } => 28,
        }
    }

    fn encode(self, out: &mut Vec<u8>) {
        match self {
            CompareMessage::Ask { round, index, .. } => {
                [round, index.0].into_iter().for_each(|it| out.put_u64(it))
            }
            CompareMessage::Working { round } | CompareMessage::Abstain { round } => out.put_u64(round),
            CompareMessage::Digest { round, version, digest } => {
                out.put_u64(round);
                out.put_u32(version);
                out.put_u64(digest);
            }
            CompareMessage::Refill { after } => out.put_u64(after.0),
        }
    }

    fn decode(kind: u16, from: &mut Reader<'_>) -> Option<CompareMessage> {
        let index = |from: &mut Reader<'_>| from.u64().filter(|index| *index < NUMBER_LIMIT).map(LogIndex);
        Some(match kind {
            23 | 24 => {
                CompareMessage::Ask { round: from.u64()?, index: index(from)?, is_requested: kind == 24 }
            }
            25 => CompareMessage::Working { round: from.u64()? },
            26 => CompareMessage::Abstain { round: from.u64()? },
            27 => CompareMessage::Digest { round: from.u64()?, version: from.u32()?, digest: from.u64()? },
            28 => CompareMessage::Refill { after: index(from)? },
            _ => return None,
        })
    }
}

/// A message about one dynamic group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GroupMessage {
    Share(Share),
    /// The sender has released the group's slot.
    Unshare,
    /// As [`super::ReplicaNews::Members`].
    Members {
        wanted: ReplicaNumber,
        index: LogIndex,
        term: Term,
        membership: Membership,
    },
    /// Asks for a report.
    Query,
    /// Binds the id if it is free, and asks for a report.
    Create(GroupOrigin),
    /// A group with this origin can never have a leader.
    Discard(GroupOrigin),
    Report(IdStatus),
    AskRoom(RoomRequest),
    Room(RoomAnswer),
    /// Precedes a report: this other core of the sender's node has the id.
    Elsewhere(CoreId),
    /// Asks for a link between the sender and this core of the receiver's node. It names no group.
    Dial(CoreId),
    Merge(MergeOutcome),
    Compare(CompareMessage),
    /// Answers a `Share`, whose `is_member` it repeats: offer the group to this core of the sender's node.
    Redirect {
        core: CoreId,
        is_member: bool,
    },
    /// The sender's store durably holds the frozen state that the group prepares to absorb. The checksum is of the bytes that name it.
    Frozen {
        prepared_at: LogIndex,
        checksum: u32,
    },
    /// Asks which keys the receiver's node holds for the group. Any of its cores answers, unless the node cannot vouch for any.
    AskCustody,
    Custody(Custody),
    /// Asks any core for its node's report on a block of ids. The receiver adopts the ids that have ended.
    AskEnded(BlockReport),
    Ended(BlockReport),
}

impl GroupMessage {
    pub fn encode(&self, group: GroupId) -> Vec<u8> {
        let (kind, origin) = match self {
            GroupMessage::Share(share) => (1, Some(&share.origin)),
            GroupMessage::Unshare => (2, None),
            GroupMessage::Members { .. } => (3, None),
            GroupMessage::Query => (4, None),
            GroupMessage::Create(origin) => (5, Some(origin)),
            GroupMessage::Discard(origin) => (6, Some(origin)),
            GroupMessage::Report(IdStatus::Free) => (7, None),
            GroupMessage::Report(IdStatus::Unable) => (8, None),
            GroupMessage::Report(IdStatus::Used(origin, stage)) => (9 + *stage as u16, Some(origin)),
            GroupMessage::AskRoom(request) => (request.purpose as u16, None),
            GroupMessage::Room(RoomAnswer::Granted) => (14, None),
            GroupMessage::Room(RoomAnswer::Wait) => (15, None),
            GroupMessage::Room(RoomAnswer::Lacks { shortage: Shortage::Disk, .. }) => (17, None),
            GroupMessage::Room(RoomAnswer::Lacks { .. }) => (16, None),
            GroupMessage::Room(RoomAnswer::CannotMerge) => (22, None),
            GroupMessage::Elsewhere(_) => (18, None),
            GroupMessage::Dial(_) => (19, None),
            GroupMessage::Merge(_) => (20, None),
            GroupMessage::Redirect { is_member, .. } => (29 + u16::from(*is_member), None),
            GroupMessage::Frozen { .. } => (40, None),
            GroupMessage::AskCustody => (41, None),
            GroupMessage::Custody(custody) => (custody.kind(), None),
            GroupMessage::Compare(message) => (message.kind(), None),
            GroupMessage::Report(IdStatus::Ended) => (46, None),
            GroupMessage::AskEnded(_) => (47, None),
            GroupMessage::Ended(_) => (48, None),
        };
        let mut out = Vec::new();
        out.put_u16(kind);
        out.put_u64(group.0);
        match self {
            GroupMessage::Share(share) => {
                out.put_u32(share.slot);
                out.put_u32(share.number.0);
                out.put_u16(u16::from(share.is_member) | u16::from(share.wants_reply) << 1);
            }
            GroupMessage::Members { wanted, index, term, membership } => {
                out.put_u32(wanted.0);
                out.put_u64(index.0);
                out.put_u64(term.0);
                out.extend(membership.encode_abridged(crc32c::crc32c));
            }
            GroupMessage::AskRoom(RoomRequest { root, bytes, .. }) => {
                out.put_u64(root.0);
                out.put_u64(*bytes);
            }
            GroupMessage::Room(RoomAnswer::Lacks { needed, free, .. }) => {
                out.put_u64(*needed);
                out.put_u64(*free);
            }
            GroupMessage::Elsewhere(core)
            | GroupMessage::Dial(core)
            | GroupMessage::Redirect { core, .. } => out.put_u16(core.0),
            GroupMessage::Merge(outcome) => {
                out.put_u64(outcome.partner.0);
                out.put_u64(outcome.prepared_at.0);
                out.put_u64(outcome.absorbed_at.unwrap_or_default().0);
            }
            GroupMessage::Frozen { prepared_at, checksum } => {
                out.put_u64(prepared_at.0);
                out.put_u32(*checksum);
            }
            GroupMessage::Compare(message) => message.encode(&mut out),
            GroupMessage::Custody(custody) => custody.encode(&mut out),
            GroupMessage::AskEnded(report) | GroupMessage::Ended(report) => report.encode(&mut out),
            _ => {}
        }
        if let Some(origin) = origin {
            origin.encode(&mut out);
        }
        out
    }

    pub fn decode(bytes: &[u8]) -> Option<(GroupId, GroupMessage)> {
        let from = &mut Reader::new(bytes);
        let (kind, group) = (from.u16()?, GroupId(from.u64()?));
        let message = match kind {
            1 => {
                let (slot, number, flags) =
                    (from.u32()?, ReplicaNumber(from.u32()?), from.u16().filter(|flags| *flags < 4)?);
                let (is_member, wants_reply) = (flags & 1 != 0, flags & 2 != 0);
                GroupMessage::Share(Share {
                    slot,
                    number,
                    is_member,
                    wants_reply,
                    origin: GroupOrigin::decode(from)?,
                })
            }
            2 => GroupMessage::Unshare,
            3 => GroupMessage::Members {
                wanted: ReplicaNumber(from.u32().filter(|number| *number < 1 << 31)?),
                index: LogIndex(from.u64().filter(|index| *index < NUMBER_LIMIT)?),
                term: Term(from.u64().filter(|term| *term < NUMBER_LIMIT)?),
                membership: Membership::decode(from.bytes(from.left())?).ok()?,
            },
            4 => GroupMessage::Query,
            5 => GroupMessage::Create(GroupOrigin::decode(from)?),
            6 => GroupMessage::Discard(GroupOrigin::decode(from)?),
            7 => GroupMessage::Report(IdStatus::Free),
            8 => GroupMessage::Report(IdStatus::Unable),
            9..=11 => {
                let stage = [Stage::Bound, Stage::Established, Stage::Removed][usize::from(kind - 9)];
                GroupMessage::Report(IdStatus::Used(GroupOrigin::decode(from)?, stage))
            }
            12 | 13 | 21 => GroupMessage::AskRoom(RoomRequest {
                root: GroupId(from.u64()?),
                bytes: from.u64()?,
                purpose: match kind {
                    12 => RoomPurpose::Replica,
                    13 => RoomPurpose::Split,
                    _ => RoomPurpose::Merge,
                },
            }),
            14 => GroupMessage::Room(RoomAnswer::Granted),
            15 => GroupMessage::Room(RoomAnswer::Wait),
            16 | 17 => GroupMessage::Room(RoomAnswer::Lacks {
                shortage: if kind == 16 { Shortage::Memory } else { Shortage::Disk },
                needed: from.u64()?,
                free: from.u64()?,
            }),
            18 => GroupMessage::Elsewhere(CoreId(from.u16()?)),
            19 => GroupMessage::Dial(CoreId(from.u16()?)),
            20 => GroupMessage::Merge(MergeOutcome {
                partner: GroupId(from.u64()?),
                prepared_at: LogIndex(from.u64()?),
                absorbed_at: Some(LogIndex(from.u64().filter(|index| *index < NUMBER_LIMIT)?))
                    .filter(|index| index.0 > 0),
            }),
            22 => GroupMessage::Room(RoomAnswer::CannotMerge),
            29 | 30 => GroupMessage::Redirect { core: CoreId(from.u16()?), is_member: kind == 30 },
            40 => GroupMessage::Frozen { prepared_at: LogIndex(from.u64()?), checksum: from.u32()? },
            41 => GroupMessage::AskCustody,
            42..=45 => GroupMessage::Custody(Custody::decode(kind, from)?),
            46 => GroupMessage::Report(IdStatus::Ended),
            47 => GroupMessage::AskEnded(BlockReport::decode(from)?),
            48 => GroupMessage::Ended(BlockReport::decode(from)?),
            _ => GroupMessage::Compare(CompareMessage::decode(kind, from)?),
        };
        (from.left() == 0).then_some((group, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::maintenance::common::Span;
    use crate::wire::owners::Rank;

    #[test]
    fn decode_accepts_only_canonical_encoding() {
        let parent =
            Some(Parent { group: GroupId(5), root: GroupId(2), index: LogIndex(77), argument_crc: 3 });
        let origin = GroupOrigin::new(&[NodeId(1), NodeId(4)], &[NodeId(2)], parent);
        let (group, number) = (GroupId(9), ReplicaNumber(3));
        for message in [
            GroupMessage::Share(Share {
                slot: 8,
                number,
                is_member: true,
                wants_reply: false,
                origin: origin.clone(),
            }),
            GroupMessage::Unshare,
            GroupMessage::Members {
                wanted: number,
                index: LogIndex(6),
                term: Term(2),
                membership: origin.founding(),
            },
            GroupMessage::Query,
            GroupMessage::Create(GroupOrigin::new(origin.founders(), &[], None)),
            GroupMessage::Discard(origin.clone()),
            GroupMessage::Report(IdStatus::Free),
            GroupMessage::Report(IdStatus::Unable),
            GroupMessage::Report(IdStatus::Used(origin.clone(), Stage::Removed)),
            GroupMessage::AskRoom(RoomRequest {
                root: GroupId(2),
                bytes: 1 << 33,
                purpose: RoomPurpose::Split,
            }),
            GroupMessage::AskRoom(RoomRequest { root: GroupId(2), bytes: 0, purpose: RoomPurpose::Merge }),
            GroupMessage::Room(RoomAnswer::CannotMerge),
            GroupMessage::Room(RoomAnswer::Granted),
            GroupMessage::Room(RoomAnswer::Wait),
            GroupMessage::Room(RoomAnswer::Lacks { shortage: Shortage::Disk, needed: 7, free: 5 }),
            GroupMessage::Elsewhere(CoreId(3)),
            GroupMessage::Dial(CoreId(300)),
            GroupMessage::Compare(CompareMessage::Ask {
                round: 1 << 40,
                index: LogIndex(9),
                is_requested: true,
            }),
            GroupMessage::Compare(CompareMessage::Working { round: 3 }),
            GroupMessage::Compare(CompareMessage::Abstain { round: 3 }),
            GroupMessage::Compare(CompareMessage::Digest { round: 3, version: 5, digest: u64::MAX }),
            GroupMessage::Compare(CompareMessage::Refill { after: LogIndex(9) }),
            GroupMessage::Frozen { prepared_at: LogIndex(7), checksum: 5 },
            GroupMessage::AskCustody,
            GroupMessage::Report(IdStatus::Ended),
            GroupMessage::Ended(BlockReport {
                round: 3,
                nodes_crc: 5,
                ended: [GroupId(7), GroupId(4095)].into_iter().collect(),
                in_use: [GroupId(64)].into_iter().collect(),
            }),
            GroupMessage::Custody(Custody::MergedInto(GroupId(4))),
            GroupMessage::Custody(Custody::Holds(
                Span { start: vec![1], end: Some(vec![2, 3]), next: 4, are_slots: false },
                Rank::new(LogIndex(9), LogIndex(7), None),
            )),
            GroupMessage::Merge(MergeOutcome {
                partner: GroupId(4),
                prepared_at: LogIndex(7),
                absorbed_at: None,
            }),
        ] {
            let (bytes, expected) = (message.encode(group), Some((group, message)));
            assert_eq!(GroupMessage::decode(&bytes), expected);
            for bit in 0..8 * bytes.len() {
                let mut changed = bytes.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                assert_ne!(GroupMessage::decode(&changed), expected);
                assert_eq!(GroupMessage::decode(&bytes[..bit / 8]), None);
            }
        }
    }
}
