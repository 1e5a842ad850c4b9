//! Operations on a whole group that a configuration records, so that any later leader can finish them.

use crate::bytes::Reader;
use crate::types::NUMBER_MAX;
use crate::{GroupId, LogIndex, NodeId, Term};

/// The maximum length of a split's argument below feature level 8.
pub const SPLIT_ARGUMENT_BYTES_MAX: usize = 256;
/// The most bytes that an intent adds to an encoded configuration, unless it has a longer argument than that.
pub const INTENT_BYTES_MAX: usize = 3 + 17 + SPLIT_ARGUMENT_BYTES_MAX;
/// The maximum length of a split's argument from feature level 8 on.
#[doc(hidden)]
pub const LONG_ARGUMENT_BYTES_MAX: usize = (8 << 10) + 8;

/// The `reserved_at` of a split in a restored log. No real reservation has this index, because it follows a leader's no-op.
#[doc(hidden)]
pub const RESTORED_SPLIT: LogIndex = LogIndex(1);

const MOVE: u8 = 1;
const REMOVE: u8 = 2;
const RESERVE: u8 = 3;
const SPLIT: u8 = 4;
const REFOUND: u8 = 5;
// These begin at feature level 6.
const PREPARE_MERGE: u8 = 6;
const COMMIT_MERGE: u8 = 7;
const ABSORB: u8 = 8;
const FREEZE: u8 = 9;
const MERGED: u8 = 10;
// This begins at feature level 7, and was first written by commit 0da2fe27.
const JUMP: u8 = 11;
// This begins at feature level 8. Either phase of a split follows, with a checksum in place of its argument.
const ABRIDGED: u8 = 12;

/// An operation in progress. The group only stores it; the caller carries it out. See [`crate::Group::declare`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Intent {
    /// The group is moving. Any membership change ends this intent.
    Move {
        /// The future voters, ascending.
        voters: Vec<NodeId>,
    },
    /// The group ends here. Once committed, this configuration retires every replica.
    Remove,
    /// The group will split once a majority of its voters have reserved the child's id.
    Reserve {
        /// The new group.
        child: GroupId,
        /// Tells the state machine where to split.
        argument: Vec<u8>,
    },
    /// The state is split at this entry. The intent lasts until the child has committed an entry of its own.
    Split {
        /// The new group.
        child: GroupId,
        /// Tells the state machine where to split.
        argument: Vec<u8>,
        /// The index of the preceding [`Intent::Reserve`]. With 0 or 1, the child has its state already, and its part is dropped.
        /// A recovery writes 0, and the state machine may refuse that cut. A restore writes 1 for a split that did happen.
        reserved_at: LogIndex,
    },
    /// The group was recovered or restored. Its state at this entry becomes a snapshot at `index`, from which a new log begins. See
    /// [`crate::Group::fence`].
    Refound {
        /// The index of that snapshot. It has the term of this entry.
        index: LogIndex,
        /// The voters that the group then moves to, ascending.
        voters: Vec<NodeId>,
    },
    /// The group asks another to freeze, and copies its state into this log. The merge may still be called off.
    PrepareMerge {
        /// The group that is to end.
        right: GroupId,
    },
    /// The log before this entry has the whole state of `right`. Once this is committed, the merge cannot be called off.
    CommitMerge {
        /// The group that ends.
        right: GroupId,
        /// The index of the [`Intent::PrepareMerge`].
        prepared_at: LogIndex,
    },
    /// The states are merged at this entry. The intent lasts until `right` has committed [`Intent::Merged`].
    Absorb {
        /// The group that ends.
        right: GroupId,
        /// The index of the [`Intent::PrepareMerge`].
        prepared_at: LogIndex,
    },
    /// The group serves nothing until `left` has absorbed it or called the merge off.
    Freeze {
        /// The group that decides.
        left: GroupId,
        /// Tells it from another group with the same id.
        left_creation: u32,
        /// The index of its [`Intent::PrepareMerge`].
        prepared_at: LogIndex,
    },
    /// Another group has this one's state.
    Merged {
        /// That group.
        left: GroupId,
        /// The index of its [`Intent::Absorb`].
        absorbed_at: LogIndex,
        /// The index of this group's [`Intent::Freeze`].
        frozen_at: LogIndex,
        /// The group ends here, as with [`Intent::Remove`]. Until then, it keeps its log for change feeds.
        is_removal: bool,
    },
    /// The group serves nothing until its state at this entry has become a snapshot at `index`, from which its log goes on with
    /// [`Intent::PrepareMerge`]. This cannot be called off.
    Jump {
        /// The group that is to end, and is far ahead.
        right: GroupId,
        /// The index of that snapshot.
        index: LogIndex,
        /// Its term.
        term: Term,
        /// This entry ends the sessions that other groups have had too, because `right` has lost its notes on them in a recovery.
        ends_sessions: bool,
    },
}

impl Intent {
    /// Whether the members cannot change while this intent lasts.
    pub fn is_exclusive(&self) -> bool {
        !matches!(self, Intent::Move { .. })
    }

    /// The child and the argument, in either phase of a split.
    pub fn split(&self) -> Option<(GroupId, &[u8])> {
        match self {
            Intent::Reserve { child, argument } | Intent::Split { child, argument, .. } => {
                Some((*child, argument))
            }
            _ => None,
        }
    }

    /// The CRC-32C of a split's argument, if only that is left: see [`crate::Membership::encode_abridged`]. In memory, it follows so many
    /// zeros that the argument equals no real one.
    #[doc(hidden)]
    pub fn abridged_crc(&self) -> Option<u32> {
        let crc = self.split()?.1.get(LONG_ARGUMENT_BYTES_MAX..)?;
        crc.try_into().ok().map(u32::from_le_bytes)
    }

    /// The CRC-32C of a split's argument. This crate computes no checksums itself.
    #[doc(hidden)]
    pub fn argument_crc(&self, crc32c: fn(&[u8]) -> u32) -> Option<u32> {
        self.abridged_crc().or_else(|| Some(crc32c(self.split()?.1)))
    }

    /// Whether this is either phase of that split.
    #[doc(hidden)]
    pub fn is_split_of(&self, child: GroupId, argument: &[u8], crc32c: fn(&[u8]) -> u32) -> bool {
        let has_crc = self.abridged_crc().is_some_and(|crc| crc == crc32c(argument));
        self.split().is_some_and(|own| own.0 == child && (has_crc || own.1 == argument))
    }

    /// `None` unless it has a long argument.
    pub(crate) fn abridged(&self, crc32c: fn(&[u8]) -> u32) -> Option<Intent> {
        self.split().filter(|(_, argument)| argument.len() > SPLIT_ARGUMENT_BYTES_MAX)?;
        Some(self.with_crc(self.argument_crc(crc32c)?.to_le_bytes()))
    }

    fn with_crc(&self, crc: [u8; 4]) -> Intent {
        self.with_argument([vec![0; LONG_ARGUMENT_BYTES_MAX], crc.to_vec()].concat())
    }

    fn with_argument(&self, new: Vec<u8>) -> Intent {
        let mut intent = self.clone();
        if let Intent::Reserve { argument, .. } | Intent::Split { argument, .. } = &mut intent {
            *argument = new;
        }
        intent
    }

    /// The other group, in any phase of a merge.
    pub fn merge_partner(&self) -> Option<GroupId> {
        match *self {
            Intent::PrepareMerge { right }
            | Intent::Jump { right, .. }
            | Intent::CommitMerge { right, .. }
            | Intent::Absorb { right, .. } => Some(right),
            Intent::Freeze { left, .. } | Intent::Merged { left, .. } => Some(left),
            _ => None,
        }
    }

    /// One byte for the kind, then the fields, little-endian. The voters or the argument come last and take the remaining bytes.
    /// Each field of a merge takes 8 bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        if let Some(crc) = self.abridged_crc() {
            return [vec![ABRIDGED], self.with_argument(crc.to_le_bytes().to_vec()).encode()].concat();
        }
        let numbers = |kind: u8, numbers: &[u64]| {
            [kind].into_iter().chain(numbers.iter().flat_map(|number| number.to_le_bytes())).collect()
        };
        match self {
            Intent::PrepareMerge { right } => numbers(PREPARE_MERGE, &[right.0]),
            Intent::CommitMerge { right, prepared_at } => numbers(COMMIT_MERGE, &[right.0, prepared_at.0]),
            Intent::Absorb { right, prepared_at } => numbers(ABSORB, &[right.0, prepared_at.0]),
            Intent::Freeze { left, left_creation, prepared_at } => {
                numbers(FREEZE, &[left.0, (*left_creation).into(), prepared_at.0])
            }
            Intent::Merged { left, absorbed_at, frozen_at, is_removal } => {
                numbers(MERGED, &[left.0, absorbed_at.0, frozen_at.0, (*is_removal).into()])
            }
            Intent::Jump { right, index, term, ends_sessions } => {
                numbers(JUMP, &[right.0, index.0, term.0, (*ends_sessions).into()])
            }
            Intent::Move { voters } => {
                [MOVE].into_iter().chain(voters.iter().flat_map(|node| node.0.to_le_bytes())).collect()
            }
            Intent::Refound { index, voters } => {
                let ids = voters.iter().flat_map(|node| node.0.to_le_bytes());
                [REFOUND].into_iter().chain(index.0.to_le_bytes()).chain(ids).collect()
            }
            Intent::Remove => vec![REMOVE],
            Intent::Reserve { child, argument } => {
                [&[RESERVE][..], &child.0.to_le_bytes(), argument].concat()
            }
            Intent::Split { child, argument, reserved_at } => {
                [&[SPLIT][..], &child.0.to_le_bytes(), &reserved_at.0.to_le_bytes(), argument].concat()
            }
        }
    }

    /// `None` if the bytes are malformed. The caller checks that the voters of a move form a configuration.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Intent> {
        let argument = |bytes: &[u8]| (bytes.len() <= LONG_ARGUMENT_BYTES_MAX).then(|| bytes.to_vec());
        let voters = |bytes: &[u8]| {
            let (ids, rest) = bytes.as_chunks();
            rest.is_empty().then(|| ids.iter().map(|id| NodeId(u32::from_le_bytes(*id))).collect())
        };
        let mut reader = Reader::new(bytes);
        Some(match reader.u8()? {
            MOVE => Intent::Move { voters: voters(reader.rest())? },
            REFOUND => {
                let index = LogIndex(reader.u64().filter(|index| *index <= NUMBER_MAX)?);
                Intent::Refound { index, voters: voters(reader.rest())? }
            }
            REMOVE if reader.left() == 0 => Intent::Remove,
            RESERVE => Intent::Reserve { child: GroupId(reader.u64()?), argument: argument(reader.rest())? },
            SPLIT => {
                let (child, reserved_at) = (GroupId(reader.u64()?), LogIndex(reader.u64()?));
                Intent::Split { child, argument: argument(reader.rest())?, reserved_at }
            }
            ABRIDGED if matches!(bytes, [_, RESERVE | SPLIT, ..]) => {
                let intent = Intent::decode(reader.rest())?;
                intent.with_crc(intent.split()?.1.try_into().ok()?)
            }
            kind => Intent::decode_merge(kind, reader.rest())?,
        })
    }

    fn decode_merge(kind: u8, bytes: &[u8]) -> Option<Intent> {
        let (numbers, []) = bytes.as_chunks() else { return None };
        let numbers: Vec<u64> = numbers.iter().copied().map(u64::from_le_bytes).collect();
        let index = |number: u64| (number <= NUMBER_MAX).then_some(LogIndex(number));
        Some(match (kind, &numbers[..]) {
            (PREPARE_MERGE, &[right]) => Intent::PrepareMerge { right: GroupId(right) },
            (COMMIT_MERGE, &[right, at]) => {
                Intent::CommitMerge { right: GroupId(right), prepared_at: index(at)? }
            }
            (ABSORB, &[right, at]) => Intent::Absorb { right: GroupId(right), prepared_at: index(at)? },
            (FREEZE, &[left, creation, at]) => Intent::Freeze {
                left: GroupId(left),
                left_creation: creation.try_into().ok()?,
                prepared_at: index(at)?,
            },
            (MERGED, &[left, absorbed_at, frozen_at, is_removal @ 0..=1]) => Intent::Merged {
                left: GroupId(left),
                absorbed_at: index(absorbed_at)?,
                frozen_at: index(frozen_at)?,
                is_removal: is_removal == 1,
            },
            (JUMP, &[right, at, term @ 1..=NUMBER_MAX, ends_sessions @ 0..=1]) => Intent::Jump {
                right: GroupId(right),
                index: index(at)?,
                term: Term(term),
                ends_sessions: ends_sessions == 1,
            },
            _ => return None,
        })
    }
}

impl std::fmt::Display for Intent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Intent::Move { voters } => {
                write!(f, "moving to")?;
                voters.iter().try_for_each(|node| write!(f, " {node}"))
            }
            Intent::Refound { index, .. } => write!(f, "starting a new log at index {index}"),
            Intent::Remove => write!(f, "being removed"),
            Intent::Reserve { child, .. } => write!(f, "reserving group {child}"),
            Intent::Split { child, .. } => write!(f, "splitting off group {child}"),
            Intent::PrepareMerge { right } => write!(f, "preparing to absorb group {right}"),
            Intent::CommitMerge { right, .. } | Intent::Absorb { right, .. } => {
                write!(f, "absorbing group {right}")
            }
            Intent::Jump { right, index, .. } => {
                write!(f, "jumping to index {index} to absorb group {right}")
            }
            Intent::Freeze { left, .. } => write!(f, "frozen for a merge into group {left}"),
            Intent::Merged { left, .. } => write!(f, "merged into group {left}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Membership;

    /// This encoding is stored in logs and snapshots, so it must stay readable.
    #[test]
    fn v3_encoding_is_stable() {
        let plain = Membership::founding(&[NodeId(1)]).unwrap().with_numbers();
        let (child, reserved_at) = (GroupId(9), LogIndex(5));
        for (intent, prefix) in [
            (Intent::Move { voters: vec![NodeId(2)] }, &[3, 5, 0, 1, 2, 0, 0, 0][..]),
            (
                Intent::Refound { index: LogIndex(6), voters: vec![NodeId(2)] },
                &[3, 13, 0, 5, 6, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0],
            ),
            (Intent::Remove, &[3, 1, 0, 2]),
            (Intent::PrepareMerge { right: child }, &[3, 9, 0, 6, 9, 0, 0, 0, 0, 0, 0, 0]),
            (Intent::Reserve { child, argument: vec![7] }, &[3, 10, 0, 3, 9, 0, 0, 0, 0, 0, 0, 0, 7]),
            (
                Intent::Split { child, argument: vec![7], reserved_at },
                &[3, 18, 0, 4, 9, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0, 7],
            ),
        ] {
            assert_eq!(plain.with_intent(Some(intent)).encode(), [prefix, &plain.encode()].concat());
        }
    }

    #[test]
    fn abridged_split_is_short_and_keeps_its_identity() {
        let crc32c: fn(&[u8]) -> u32 = |bytes| bytes.len() as u32;
        let plain = Membership::founding(&[NodeId(1)]).unwrap().with_numbers();
        for len in [SPLIT_ARGUMENT_BYTES_MAX, SPLIT_ARGUMENT_BYTES_MAX + 1, LONG_ARGUMENT_BYTES_MAX] {
            let (child, argument) = (GroupId(9), vec![7; len]);
            for intent in [
                Intent::Reserve { child, argument: argument.clone() },
                Intent::Split { child, argument: argument.clone(), reserved_at: LogIndex(4) },
            ] {
                let whole = plain.with_intent(Some(intent));
                let bytes = whole.encode_abridged(crc32c);
                assert!(bytes.len() <= plain.encode().len() + INTENT_BYTES_MAX);
                assert_eq!(bytes == whole.encode(), len == SPLIT_ARGUMENT_BYTES_MAX);
                assert_eq!(Membership::decode(&whole.encode()), Ok(whole));
                let read = Membership::decode(&bytes).unwrap();
                assert_eq!((read.encode(), read.encode_abridged(crc32c)), (bytes.clone(), bytes));
                let read = read.intent().unwrap();
                assert_eq!(read.argument_crc(crc32c), Some(crc32c(&argument)));
                assert!(
                    read.is_split_of(child, &argument, crc32c)
                        && !read.is_split_of(child, &argument[1..], crc32c)
                );
            }
        }
    }

    #[test]
    fn intents_round_trip_and_truncated_ones_are_refused() {
        let plain = Membership::founding(&[NodeId(1), NodeId(2)]).unwrap().with_numbers();
        let (child, argument) = (GroupId(9), vec![7; SPLIT_ARGUMENT_BYTES_MAX]);
        for intent in [
            Intent::Move { voters: vec![NodeId(2), NodeId(5)] },
            Intent::Remove,
            Intent::Reserve { child, argument: Vec::new() },
            Intent::Refound { index: LogIndex(1 << 40), voters: vec![NodeId(1)] },
            Intent::Split { child, argument, reserved_at: LogIndex(4) },
            Intent::PrepareMerge { right: child },
            Intent::CommitMerge { right: child, prepared_at: LogIndex(4) },
            Intent::Absorb { right: child, prepared_at: LogIndex(4) },
            Intent::Jump { right: child, index: LogIndex(1 << 50), term: Term(7), ends_sessions: true },
            Intent::Freeze { left: child, left_creation: u32::MAX, prepared_at: LogIndex(4) },
            Intent::Merged {
                left: child,
                absorbed_at: LogIndex(8),
                frozen_at: LogIndex(5),
                is_removal: true,
            },
        ] {
            let membership = plain.with_intent(Some(intent));
            let bytes = membership.encode();
            assert!(bytes.len() <= plain.encode().len() + INTENT_BYTES_MAX);
            assert_eq!(Membership::decode(&bytes), Ok(membership));
            assert!((0..bytes.len()).all(|len| Membership::decode(&bytes[..len]).is_err()));
        }
    }
}
