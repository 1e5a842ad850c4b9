//! A group's configuration (dissertation, chapter 4) and its encoding.
//!
//! A configuration is **joint** while it has outgoing voters. Every decision then needs a majority of the
//! voters *and* a majority of the outgoing voters (dissertation, 4.3). Learners receive the log but do not
//! vote.
//!
//! # Replicas
//!
//! Each member gets the next replica number when it is added, and keeps it while it stays. A node that is
//! removed and added again is a new replica. Messages from the old replica are therefore never attributed to
//! the new one, which may start with an empty log ([`Membership::retires`]).
//!
//! In a configuration stored without numbers, every member has number 1 and no replica is retired, because
//! the versions that wrote it let removed members vote. New numbers start at 2.
//!
//! # Copies
//!
//! A member can be marked as a **copy**. It then stays as a learner when a move replaces the voters, and the child of a split has it too.

use crate::GroupId;
use crate::intent::Intent;
use crate::lazy::Lazy;
use crate::{NodeId, ReplicaNumber};

/// The maximum number of voters. The same limit applies to outgoing voters.
pub const VOTERS_MAX: usize = 9;

/// The maximum number of members: voters, outgoing voters and learners together.
pub const MEMBERS_MAX: usize = 14;

/// The maximum size of an encoded configuration without an [`Intent`].
pub const MEMBERSHIP_BYTES_MAX: usize =
    HEAD_BYTES + 4 * (2 * VOTERS_MAX + 2 * MEMBERS_MAX) + 4 * (1 + MEMBERS_MAX);

/// The header: version, flags and the length of each list.
const HEAD_BYTES: usize = 6;
/// Without numbers. First written by commit 251487c, the first release.
const VERSION_PLAIN: u8 = 1;
/// With numbers. First written by commit 1a3a87b.
const VERSION_NUMBERED: u8 = 2;
/// With an intent.
const VERSION: u8 = 3;
const AUTO_LEAVE: u8 = 1;
/// From feature level 6 on.
const PREFERS_LEADER: u8 = 2;
/// From feature level 7 on.
const HAS_COPIES: u8 = 4;
/// Replica numbers stay below this, so that incrementing cannot overflow.
const NUMBER_LIMIT: u32 = 1 << 31;

/// A configuration. Every value is either valid or empty. The empty one (`Membership::default()`) belongs to
/// a joining node that has not yet heard from the group.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Membership {
    voters: Vec<NodeId>,
    outgoing: Lazy<Vec<NodeId>>,
    learners: Lazy<Vec<NodeId>>,
    learners_next: Lazy<Vec<NodeId>>,
    auto_leave: bool,
    /// Members that are not their node's first replica.
    numbers: Lazy<Vec<(NodeId, ReplicaNumber)>>,
    /// The next replica number; `NONE` in an unnumbered configuration.
    next_number: ReplicaNumber,
    /// Only a numbered configuration that is not joint has one.
    intent: Option<Box<Intent>>,
    /// A member or `NONE`. Only a numbered configuration has one.
    preferred: NodeId,
    /// A bit for each of [`Membership::members`]. Only a numbered configuration has any set.
    copies: u16,
}

/// The unvalidated lists from which a [`Membership`] is built, in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    /// The voters.
    pub voters: Vec<NodeId>,
    /// The old voters, which also vote until the joint configuration is left. Empty if it is not joint.
    pub outgoing: Vec<NodeId>,
    /// Members that receive the log but do not vote.
    pub learners: Vec<NodeId>,
    /// Outgoing voters that become learners when the joint configuration is left.
    pub learners_next: Vec<NodeId>,
    /// The leader leaves the joint configuration automatically once it commits.
    pub auto_leave: bool,
}

/// Why lists or bytes do not form a valid configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidMembership {
    /// There are no voters.
    #[error("the configuration has no voters")]
    NoVoters,
    /// Over [`VOTERS_MAX`] or [`MEMBERS_MAX`].
    #[error("{voters} voters and {members} members exceed the limits of {VOTERS_MAX} and {MEMBERS_MAX}")]
    TooMany {
        /// The number of voters or of outgoing voters, whichever is larger.
        voters: usize,
        /// Members.
        members: usize,
    },
    /// A node appears twice in one list, appears in two exclusive lists, or has id 0.
    #[error("node {node} is listed twice or is not a valid node id")]
    Contradiction {
        /// The node.
        node: NodeId,
    },
    /// A future learner is not an outgoing voter, or `auto_leave` is set without a joint configuration.
    #[error(
        "future learners must be outgoing voters, and only a joint configuration can be left automatically"
    )]
    NotJoint,
    /// The encoding has an unknown version.
    #[error(
        "the configuration has version {version}, but this program supports up to {VERSION}: a newer program wrote it"
    )]
    Version {
        /// The version found.
        version: u8,
    },
    /// The encoding is malformed.
    #[error("invalid configuration ({len} bytes)")]
    Garbage {
        /// Its length in bytes.
        len: usize,
    },
}

/// A node's kind in a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberKind {
    /// Votes.
    Voter,
    /// Votes until the joint configuration is left, then becomes a learner or is removed.
    Outgoing,
    /// Receives the log but does not vote.
    Learner,
    /// Not a member.
    Stranger,
}

impl Membership {
    /// The initial configuration of a group with these voters.
    ///
    /// # Errors
    /// [`InvalidMembership`].
    pub fn founding(voters: &[NodeId]) -> Result<Membership, InvalidMembership> {
        Membership::new(Members { voters: voters.to_vec(), ..Members::default() })
    }

    /// A configuration of these lists.
    ///
    /// # Errors
    /// [`InvalidMembership`] if they contradict each other.
    pub fn new(members: Members) -> Result<Membership, InvalidMembership> {
        let Members { mut voters, mut outgoing, mut learners, mut learners_next, auto_leave } = members;
        for list in [&mut voters, &mut outgoing, &mut learners, &mut learners_next] {
            list.sort_unstable();
        }
        let [outgoing, learners, learners_next] =
            [outgoing, learners, learners_next].map(Lazy::<Vec<_>>::from);
        let membership =
            Membership { voters, outgoing, learners, learners_next, auto_leave, ..Membership::default() };
        membership.check()?;
        Ok(membership)
    }

    fn check(&self) -> Result<(), InvalidMembership> {
        if self.voters.is_empty() {
            return Err(InvalidMembership::NoVoters);
        }
        let voters = self.voters.len().max(self.outgoing.len());
        let members = self.members().count();
        if voters > VOTERS_MAX || members > MEMBERS_MAX || self.learners_next.len() > VOTERS_MAX {
            return Err(InvalidMembership::TooMany { voters, members });
        }
        for list in [&self.voters, &self.outgoing, &self.learners, &self.learners_next] {
            let twice = list.windows(2).find(|pair| pair[0] >= pair[1]).map(|pair| pair[0]);
            if let Some(node) = twice.or(list.first().copied().filter(|node| !node.is_some())) {
                return Err(InvalidMembership::Contradiction { node });
            }
        }
        let decides = |node: &&NodeId| self.voters.contains(node) || self.outgoing.contains(node);
        let both = self.learners.iter().find(decides);
        if let Some(&node) = both.or(self.learners_next.iter().find(|node| self.voters.contains(node))) {
            return Err(InvalidMembership::Contradiction { node });
        }
        let joint_for_them = self.learners_next.iter().all(|node| self.outgoing.contains(node));
        if !joint_for_them || (self.auto_leave && !self.is_joint()) {
            return Err(InvalidMembership::NotJoint);
        }
        Ok(())
    }

    /// The lists, for building another configuration.
    pub fn to_members(&self) -> Members {
        let Membership { voters, outgoing, learners, learners_next, auto_leave, .. } = self;
        let [voters, outgoing, learners, learners_next] =
            [voters, outgoing, learners, learners_next].map(Vec::clone);
        let auto_leave = *auto_leave;
        Members { voters, outgoing, learners, learners_next, auto_leave }
    }

    /// The voters, ascending.
    pub fn voters(&self) -> &[NodeId] {
        &self.voters
    }

    /// The outgoing voters of a joint configuration, ascending.
    pub fn outgoing(&self) -> &[NodeId] {
        &self.outgoing
    }

    /// The learners, ascending.
    pub fn learners(&self) -> &[NodeId] {
        &self.learners
    }

    /// Outgoing voters that will be learners; ascending.
    pub fn learners_next(&self) -> &[NodeId] {
        &self.learners_next
    }

    /// Whether the leader leaves the joint configuration automatically.
    pub fn auto_leave(&self) -> bool {
        self.auto_leave
    }

    /// The operation that the group is carrying out, if any.
    pub fn intent(&self) -> Option<&Intent> {
        self.intent.as_deref()
    }

    /// The same members, with numbers and this intent.
    pub fn with_intent(&self, intent: Option<Intent>) -> Membership {
        Membership { intent: intent.map(Box::new), ..self.with_numbers() }
    }

    /// The member that should lead while it is a voter; `NONE` if none was chosen. It lasts until that member is removed.
    pub fn preferred_leader(&self) -> NodeId {
        self.preferred
    }

    pub(crate) fn preferring(&self, preferred: NodeId) -> Membership {
        Membership { preferred, ..self.with_numbers() }
    }

    /// The members that are marked as copies, in the order of [`Membership::members`]. A copy may be a voter for now.
    pub fn copies(&self) -> impl Iterator<Item = NodeId> + '_ {
        let marked = self.members().take(if self.copies == 0 { 0 } else { MEMBERS_MAX }).enumerate();
        marked.filter(|(at, _)| self.copies >> at & 1 != 0).map(|(_, node)| node)
    }

    /// The copies that do not vote, ascending.
    pub fn learning_copies(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.copies().filter(|node| !self.is_voter(*node))
    }

    /// The same members with numbers, of which these are the copies.
    #[doc(hidden)]
    pub fn with_copies(&self, is_copy: impl Fn(NodeId) -> bool) -> Membership {
        Membership { copies: self.mask_of(is_copy), ..self.with_numbers() }
    }

    fn mask_of(&self, is_marked: impl Fn(NodeId) -> bool) -> u16 {
        self.members().enumerate().map(|(at, node)| u16::from(is_marked(node)) << at).sum()
    }

    /// The first configuration of a child that is split off under this one.
    ///
    /// # Panics
    /// If this one is empty.
    #[doc(hidden)]
    pub fn of_child(&self) -> Membership {
        let (voters, learners) = (self.voters.clone(), self.learning_copies().collect());
        let child = Membership::new(Members { voters, learners, ..Members::default() })
            .expect("some members of a valid configuration");
        if child.learners.is_empty() { child } else { child.with_copies(|node| !child.is_voter(node)) }
    }

    /// Whether `node` gets a replica of a child that is split off under this configuration.
    #[doc(hidden)]
    pub fn shares_child_with(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.copies().any(|copy| copy == node)
    }

    /// Whether this configuration ends the group.
    pub fn is_removal(&self) -> bool {
        matches!(self.intent(), Some(Intent::Remove | Intent::Merged { is_removal: true, .. }))
    }

    pub(crate) fn is_split(&self) -> bool {
        matches!(self.intent(), Some(Intent::Split { .. }))
    }

    /// The group that has absorbed this one.
    pub fn merged_into(&self) -> Option<GroupId> {
        if let Some(Intent::Merged { left, .. }) = self.intent() { Some(*left) } else { None }
    }

    /// Whether the group serves no requests under this configuration, because it jumps, or is frozen, merged or removed.
    pub fn is_closed(&self) -> bool {
        matches!(
            self.intent(),
            Some(Intent::Remove | Intent::Jump { .. } | Intent::Freeze { .. } | Intent::Merged { .. })
        )
    }

    /// Whether decisions need two majorities.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether no configuration is known yet.
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty()
    }

    /// The kind of `node`.
    pub fn kind(&self, node: NodeId) -> MemberKind {
        if self.voters.contains(&node) {
            MemberKind::Voter
        } else if self.outgoing.contains(&node) {
            MemberKind::Outgoing
        } else if self.learners.contains(&node) {
            MemberKind::Learner
        } else {
            MemberKind::Stranger
        }
    }

    /// Whether `node` is a voter or an outgoing voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        matches!(self.kind(node), MemberKind::Voter | MemberKind::Outgoing)
    }

    /// Whether `node` is a member of any kind.
    pub fn contains(&self, node: NodeId) -> bool {
        self.kind(node) != MemberKind::Stranger
    }

    /// Every member once: voters, then the remaining outgoing voters, then learners.
    pub fn members(&self) -> impl Iterator<Item = NodeId> + '_ {
        let only_outgoing = self.outgoing.iter().filter(|node| !self.voters.contains(node));
        self.voters.iter().chain(only_outgoing).chain(self.learners()).copied()
    }

    // -- replicas -------------------------------------------------------------------------------------------------

    /// The replica number of `node`; `NONE` if it is not a member.
    pub fn number_of(&self, node: NodeId) -> ReplicaNumber {
        let numbered = self.numbers.iter().find(|known| known.0 == node);
        match numbered {
            Some((_, number)) => *number,
            None if self.contains(node) => ReplicaNumber::FIRST,
            None => ReplicaNumber::NONE,
        }
    }

    /// Whether it names a replica that is not its node's first.
    pub fn has_later_replicas(&self) -> bool {
        !self.numbers.is_empty()
    }

    /// Whether its members have numbers.
    pub fn is_numbered(&self) -> bool {
        self.next_number.is_some()
    }

    /// Whether this configuration, once **committed**, permanently removes a replica: its number has been
    /// assigned, but it is not listed. A replica with a higher number belongs to a future configuration.
    pub fn retires(&self, node: NodeId, number: ReplicaNumber) -> bool {
        number.is_some()
            && (self.is_removal() || (number < self.next_number && self.number_of(node) != number))
    }

    /// The lowest valid replica number for `node` once this configuration commits: its own if it is a member,
    /// otherwise the next to be assigned.
    pub fn lowest_number(&self, node: NodeId) -> ReplicaNumber {
        if self.is_removal() {
            return ReplicaNumber(u32::MAX);
        }
        let number = self.number_of(node);
        if number.is_some() { number } else { self.next_number() }
    }

    fn next_number(&self) -> ReplicaNumber {
        self.next_number.max(ReplicaNumber(2))
    }

    /// The same members with numbers.
    pub fn with_numbers(&self) -> Membership {
        Membership { next_number: self.next_number(), ..self.clone() }
    }

    /// Assigns replica numbers if `before` is numbered. Existing members keep theirs, and new ones get the
    /// next.
    pub(crate) fn numbered_after(mut self, before: &Membership) -> Membership {
        if !before.is_numbered() {
            return self;
        }
        let mut next = before.next_number;
        let mut numbers = Vec::new();
        for node in self.members() {
            let mut number = before.number_of(node);
            if !number.is_some() {
                (number, next) = (next, ReplicaNumber(next.0 + 1));
            }
            if number != ReplicaNumber::FIRST {
                numbers.push((node, number));
            }
        }
        (self.numbers, self.next_number) = (numbers.into(), next);
        self.preferred = if self.contains(before.preferred) { before.preferred } else { NodeId::NONE };
        self.copies = self.mask_of(|node| before.copies().any(|copy| copy == node));
        self
    }

    /// A configuration with one voter, and replica numbers of the caller's choice, which are below `next`.
    ///
    /// # Errors
    /// [`InvalidMembership`].
    #[doc(hidden)]
    pub fn of_replicas(
        voter: (NodeId, ReplicaNumber),
        learners: &[(NodeId, ReplicaNumber)],
        next: ReplicaNumber,
    ) -> Result<Membership, InvalidMembership> {
        let nodes = learners.iter().map(|learner| learner.0).collect();
        let mut membership =
            Membership::new(Members { voters: vec![voter.0], learners: nodes, ..Members::default() })?;
        let later = std::iter::once(&voter).chain(learners).filter(|known| known.1 != ReplicaNumber::FIRST);
        (membership.numbers, membership.next_number) = (later.copied().collect(), next);
        Membership::decode(&membership.encode())
    }

    /// Ensures that members added later get numbers above `number`.
    pub(crate) fn numbered_above(mut self, number: ReplicaNumber) -> Membership {
        self.next_number = self.next_number.max(ReplicaNumber(number.0.saturating_add(1)));
        self
    }

    // -- bytes ----------------------------------------------------------------------------------------------------

    /// For a snapshot's header or a tombstone, where an intent has only [`crate::INTENT_BYTES_MAX`]. Of a split's long argument, it keeps
    /// the checksum. A split that was applied needs no more, and one that was only reserved can be called off.
    #[doc(hidden)]
    pub fn encode_abridged(&self, crc32c: fn(&[u8]) -> u32) -> Vec<u8> {
        match self.intent().and_then(|intent| intent.abridged(crc32c)) {
            Some(intent) => self.with_intent(Some(intent)).encode(),
            None => self.encode(),
        }
    }

    /// Encodes the configuration in at most [`MEMBERSHIP_BYTES_MAX`] bytes.
    ///
    /// The version, the flags and the counts of voters, outgoing voters, learners and future learners take
    /// one byte each. The ids follow in that order. Version 2 adds the next replica number, then the number
    /// of each of [`Membership::members`]. Ids and numbers are 32 bits, little-endian. Flag 1 is `auto_leave`. With flag 2, the
    /// id of the preferred leader follows. With flag 4, which begins at feature level 7, 16 bits come last: one for each member that is a copy.
    ///
    /// An intent adds a prefix to version 2: the byte 3, the length of the intent (16 bits), and the intent (`intent.rs`).
    /// Commit 8cc5c81 first wrote it.
    pub fn encode(&self) -> Vec<u8> {
        let lists = [&self.voters, &self.outgoing, &self.learners, &self.learners_next];
        let version = if self.is_numbered() { VERSION_NUMBERED } else { VERSION_PLAIN };
        let mut bytes = Vec::new();
        if let Some(intent) = self.intent().map(Intent::encode) {
            bytes.push(VERSION);
            bytes.extend((intent.len() as u16).to_le_bytes());
            bytes.extend(intent);
        }
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        bytes.extend([
            version,
            flag(self.auto_leave, AUTO_LEAVE)
                | flag(self.preferred.is_some(), PREFERS_LEADER)
                | flag(self.copies != 0, HAS_COPIES),
        ]);
        bytes.extend(lists.map(|list| list.len() as u8));
        bytes.extend(lists.into_iter().flatten().flat_map(|node| node.0.to_le_bytes()));
        if self.is_numbered() {
            bytes.extend(self.next_number.0.to_le_bytes());
            bytes.extend(self.members().flat_map(|node| self.number_of(node).0.to_le_bytes()));
        }
        if self.preferred.is_some() {
            bytes.extend(self.preferred.0.to_le_bytes());
        }
        if self.copies != 0 {
            bytes.extend(self.copies.to_le_bytes());
        }
        bytes
    }

    /// Decodes exactly what [`Membership::encode`] writes, with no trailing bytes.
    ///
    /// # Errors
    /// [`InvalidMembership`] for any other input. It never panics.
    pub fn decode(bytes: &[u8]) -> Result<Membership, InvalidMembership> {
        let garbage = InvalidMembership::Garbage { len: bytes.len() };
        let is_numbered = bytes.first() == Some(&VERSION_NUMBERED);
        match bytes.first() {
            Some(&(VERSION_PLAIN | VERSION_NUMBERED)) => {}
            Some(&VERSION) => return Membership::decode_with_intent(&bytes[1..]).ok_or(garbage),
            Some(&version) if version > VERSION => return Err(InvalidMembership::Version { version }),
            _ => return Err(garbage),
        }
        let (head, mut ids) = bytes.split_at_checked(HEAD_BYTES).ok_or(garbage)?;
        let counts = [head[2], head[3], head[4], head[5]].map(usize::from);
        let listed = 4 * counts.iter().sum::<usize>();
        let mut copies = 0;
        if is_numbered && head[1] & HAS_COPIES != 0 {
            let (rest, mask) = ids.split_last_chunk().ok_or(garbage)?;
            (ids, copies) = (rest, u16::from_le_bytes(*mask));
        }
        let prefers = is_numbered && head[1] & PREFERS_LEADER != 0;
        let mut preferred = NodeId::NONE;
        if prefers {
            let (rest, id) = ids.split_last_chunk().ok_or(garbage)?;
            (ids, preferred) = (rest, NodeId(u32::from_le_bytes(*id)));
        }
        let flags = AUTO_LEAVE | (u8::from(prefers) * PREFERS_LEADER) | (u8::from(copies != 0) * HAS_COPIES);
        if head[1] & !flags != 0 || ids.len() < listed || (ids.len() > listed && !is_numbered) {
            return Err(garbage);
        }
        let mut take = |count: usize| {
            let (list, rest) = ids.split_at(4 * count);
            ids = rest;
            list.chunks_exact(4).map(|id| NodeId(u32::from_le_bytes([id[0], id[1], id[2], id[3]]))).collect()
        };
        let [voters, outgoing, learners, learners_next] = counts.map(&mut take);
        let auto_leave = head[1] & AUTO_LEAVE != 0;
        let [outgoing, learners, learners_next] =
            [outgoing, learners, learners_next].map(Lazy::<Vec<_>>::from);
        let mut membership = Membership {
            voters,
            outgoing,
            learners,
            learners_next,
            auto_leave,
            preferred,
            copies,
            ..Membership::default()
        };
        membership.check()?;
        if (prefers && !membership.contains(preferred)) || copies >> membership.members().count() != 0 {
            return Err(garbage);
        }
        if is_numbered {
            membership.take_numbers(ids).ok_or(garbage)?;
        }
        Ok(membership)
    }

    /// Whether an encoded configuration has an intent, without decoding it.
    pub fn encodes_intent(bytes: &[u8]) -> bool {
        bytes.first() == Some(&VERSION)
    }

    fn decode_with_intent(bytes: &[u8]) -> Option<Membership> {
        let (len, rest) = bytes.split_first_chunk()?;
        let (intent, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
        if rest.first() != Some(&VERSION_NUMBERED) {
            return None;
        }
        let membership = Membership::decode(rest).ok().filter(|membership| !membership.is_joint())?;
        let intent = Intent::decode(intent)?;
        if let Intent::Move { voters } | Intent::Refound { voters, .. } = &intent
            && Membership::founding(voters).ok()?.voters() != voters
        {
            return None;
        }
        Some(membership.with_intent(Some(intent)))
    }

    /// Reads the replica numbers that follow the lists in version 2; `None` if they are invalid.
    fn take_numbers(&mut self, bytes: &[u8]) -> Option<()> {
        let (numbers, rest) = bytes.as_chunks::<4>();
        let mut numbers = numbers.iter().map(|number| u32::from_le_bytes(*number));
        let next = numbers.next().filter(|next| (2..NUMBER_LIMIT).contains(next))?;
        if !rest.is_empty() || numbers.len() != self.members().count() {
            return None;
        }
        let all: Vec<_> = self.members().zip(numbers.map(ReplicaNumber)).collect();
        if !all.iter().all(|(_, number)| (1..next).contains(&number.0)) {
            return None;
        }
        self.numbers = all.into_iter().filter(|(_, number)| *number != ReplicaNumber::FIRST).collect();
        self.next_number = ReplicaNumber(next);
        Some(())
    }
}

impl std::fmt::Display for Membership {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let list = |list: &[NodeId]| list.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
        if self.is_empty() {
            return write!(f, "none known");
        }
        write!(f, "voters {}", list(&self.voters))?;
        for (name, nodes) in [
            ("outgoing", &self.outgoing),
            ("learners", &self.learners),
            ("learners to be", &self.learners_next),
            ("copies", &Lazy::from(Vec::from_iter(self.copies()))),
        ] {
            if !nodes.is_empty() {
                write!(f, ", {name} {}", list(nodes))?;
            }
        }
        if self.preferred.is_some() {
            write!(f, ", prefers {} as leader", self.preferred)?;
        }
        if let Some(intent) = self.intent() {
            write!(f, ", {intent}")?;
        }
        if self.auto_leave { write!(f, ", leaves by itself") } else { Ok(()) }
    }
}

#[cfg(test)]
#[path = "membership_tests.rs"]
mod tests;
