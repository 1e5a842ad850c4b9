//! The metadata that the core writes into log records.
//!
//! The `tag` of an entry is its term. The `note` is `commit << 2 | kind`: the commit index known when the entry was
//! written, so that replay can apply in one pass what was known to be committed.
//!
//! A stream's state is 32 bytes, little-endian: version (1 byte, 1), 3 bytes of zero, creation id (4), term (8), commit (8),
//! vote (4), 4 bytes of zero. For a member whose disk lost data it is 48 bytes: version 2, a byte with bit 0 (term and vote are in doubt)
//! and bit 1 (the log is incomplete), then as above, then the floor of the log: term (8) and index (8).
//!
//! Version 3 is for a replica that is not its node's first, and for a tombstone. It is like version 2, with the replica number (4) in
//! place of the last zeros. Then come the lowest replica number still allowed here (4) and 4 bytes of zero. If the last replica was
//! retired, the configuration that retired it follows: its index (8) and its bytes. From feature level 8
//! (0.1.4, not released yet), bit 2 says that the group was removed with all keys.
//!
//! Version 4 is for dynamic groups: the byte 4, the group's origin (`wire/groups.rs`), and then a state of version 1, 2 or 3.
//!
//! Version 5 is for both ends of a move between cores, from feature level 7: the byte 5, the kind of mark (1 byte: 0 away, 1 copying,
//! 2 copied), the other core (2), the replica's life there (2), and then a state of version 4.
//!
//! Versions 1 and 2 were first written by commit 251487c, the first release; version 3 by 1a3a87b; version 4 by 8cc5c81; version 5 by 6e3a92b7.

use logdrive_shard::{
    GroupId, HardState, INTENT_BYTES_MAX, LogEnd, LogIndex, Lost, MEMBERSHIP_BYTES_MAX, Membership, NodeId,
    Random, ReplicaNumber, Term,
};

use crate::base::replica::LocalReplica;
use crate::base::whereabouts::{Mark, Stay};
use crate::ids::CoreId;
use crate::owners::groups::Groups;
use crate::wire::EntryKind;
use crate::wire::bytes::Reader;
use crate::wire::groups::{GroupOrigin, ORIGIN_BYTES_MAX};

/// The overhead of a log record, for admission.
pub(crate) const RECORD_BYTES: u64 = 64;
/// Highest version of the state blob.
pub(crate) const STATE_VERSION: u8 = 5;
/// The length of a mark.
const MARK_BYTES: usize = 6;
/// The most that version 4 adds to a state blob.
pub(super) const ORIGIN_PREFIX_BYTES: usize = 1 + ORIGIN_BYTES_MAX;
const WHOLE_BYTES: usize = 32;
const LOST_BYTES: usize = 48;
const NUMBERED_BYTES: usize = 56;
/// The largest state blob of a live replica.
pub(super) const STATE_BYTES: usize = NUMBERED_BYTES;
/// The largest state blob that includes the configuration that retired a replica.
const TOMBSTONE_BYTES: usize =
    MARK_BYTES + ORIGIN_PREFIX_BYTES + NUMBERED_BYTES + 8 + MEMBERSHIP_BYTES_MAX + INTENT_BYTES_MAX;
const LOST_STATE: u8 = 1;
const LOST_LOG: u8 = 2;
const HAD_ALL_KEYS: u8 = 4;

/// A group's state blob.
pub(crate) struct StateBlob {
    bytes: [u8; TOMBSTONE_BYTES],
    len: usize,
}

impl std::ops::Deref for StateBlob {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The note of an entry.
pub(crate) fn entry_note(kind: EntryKind, commit: LogIndex) -> u64 {
    commit.0 << 2 | kind as u64
}

/// The commit index in a note.
pub(crate) fn note_commit(note: u64) -> LogIndex {
    LogIndex(note >> 2)
}

/// The kind in a note: two bits, of which every value has a meaning.
pub(crate) fn note_kind(note: u64) -> EntryKind {
    EntryKind::from_number((note & 3) as u8).unwrap_or(EntryKind::Payload)
}

/// A group's state blob.
pub(crate) fn encode_state(state: HardState, creation_id: u32, replica: &LocalReplica) -> StateBlob {
    let HardState { term, vote, commit, lost } = state;
    let mut blob = [0; TOMBSTONE_BYTES];
    blob[4..8].copy_from_slice(&creation_id.to_le_bytes());
    blob[8..16].copy_from_slice(&term.0.to_le_bytes());
    blob[16..24].copy_from_slice(&commit.0.to_le_bytes());
    blob[24..28].copy_from_slice(&vote.0.to_le_bytes());
    blob[0] = 1;
    if lost.is_any() {
        let floor = lost.log.unwrap_or_default();
        blob[0] = 2;
        blob[1] = (u8::from(lost.state) * LOST_STATE) | (u8::from(lost.log.is_some()) * LOST_LOG);
        blob[32..40].copy_from_slice(&floor.term.0.to_le_bytes());
        blob[40..48].copy_from_slice(&floor.index.0.to_le_bytes());
    }
    let mut len = if lost.is_any() { LOST_BYTES } else { WHOLE_BYTES };
    if *replica != LocalReplica::FIRST {
        (blob[0], len) = (3, NUMBERED_BYTES);
        blob[1] |= u8::from(replica.had_all_keys) * HAD_ALL_KEYS;
        blob[28..32].copy_from_slice(&replica.number.0.to_le_bytes());
        blob[48..52].copy_from_slice(&replica.lowest.0.to_le_bytes());
        if let Some((index, membership)) = replica.retired_by.as_deref() {
            blob[len..len + 8].copy_from_slice(&index.0.to_le_bytes());
            let membership = membership.encode_abridged(crc32c::crc32c);
            blob[len + 8..len + 8 + membership.len()].copy_from_slice(&membership);
            len += 8 + membership.len();
        }
    }
    StateBlob { bytes: blob, len }
}

/// The state blob of the group in `slot`, with its origin if it is dynamic.
pub(crate) fn state_of(groups: &Groups, slot: u32, state: HardState, replica: &LocalReplica) -> StateBlob {
    let blob =
        with_origin(encode_state(state, groups[slot].creation_id, replica), groups.table().origin(slot));
    match groups.table().unconfirmed(slot) {
        Some(original) => with_prefix(blob, &marked(Mark::Copied(original), &[])),
        None => blob,
    }
}

/// The state blob of a dynamic group that has no slot.
pub(crate) fn dynamic_state(
    group: GroupId,
    origin: &GroupOrigin,
    state: HardState,
    replica: &LocalReplica,
) -> StateBlob {
    with_origin(encode_state(state, origin.creation_id(group), replica), Some(origin))
}

/// Puts the mark of a move before a state blob.
pub(crate) fn marked(mark: Mark, blob: &[u8]) -> Vec<u8> {
    let kind = match mark {
        Mark::Away(_) => 0,
        Mark::Copying(_) => 1,
        Mark::Copied(_) => 2,
    };
    let Stay { core, life } = mark.names();
    [&[5, kind][..], &core.0.to_le_bytes(), &life.to_le_bytes(), blob].concat()
}

/// The mark before a state blob, if it has one.
pub(crate) fn decode_mark(blob: &[u8]) -> Option<Mark> {
    let &[5, kind @ 0..=2, a, b, c, d] = blob.first_chunk::<MARK_BYTES>()? else { return None };
    let stay = Stay { core: CoreId(u16::from_le_bytes([a, b])), life: u16::from_le_bytes([c, d]) };
    Some([Mark::Away, Mark::Copying, Mark::Copied][usize::from(kind)](stay))
}

/// Puts the origin of a dynamic group before its state blob.
#[inline]
pub(super) fn with_origin(blob: StateBlob, origin: Option<&GroupOrigin>) -> StateBlob {
    let Some(origin) = origin else { return blob };
    let mut prefix = vec![4];
    origin.encode(&mut prefix);
    with_prefix(blob, &prefix)
}

fn with_prefix(mut blob: StateBlob, prefix: &[u8]) -> StateBlob {
    blob.bytes.copy_within(..blob.len, prefix.len());
    blob.bytes[..prefix.len()].copy_from_slice(prefix);
    blob.len += prefix.len();
    blob
}

/// Splits the state blob of a dynamic group into its origin and the rest.
pub(crate) fn decode_origin(blob: &[u8]) -> Option<(GroupOrigin, &[u8])> {
    let blob = if decode_mark(blob).is_some() { &blob[MARK_BYTES..] } else { blob };
    let mut from = Reader::new(blob.strip_prefix(&[4])?);
    Some((GroupOrigin::decode(&mut from)?, from.bytes(from.left())?))
}

/// Decodes the hard state, the creation id and the replica; `None` if the blob's version is unknown.
pub(crate) fn decode_state(blob: &[u8]) -> Option<(HardState, u32, LocalReplica)> {
    let blob = decode_origin(blob).map_or(blob, |(_, rest)| rest);
    let lost = match (blob.first()?, blob.len()) {
        (1, WHOLE_BYTES) => 0,
        (2, LOST_BYTES) | (3, NUMBERED_BYTES..) => blob[1],
        _ => return None,
    };
    let u32_at = |at: usize| u32::from_le_bytes([blob[at], blob[at + 1], blob[at + 2], blob[at + 3]]);
    let u64_at = |at: usize| u64::from(u32_at(at)) | u64::from(u32_at(at + 4)) << 32;
    let floor =
        (lost & LOST_LOG != 0).then(|| LogEnd { term: Term(u64_at(32)), index: LogIndex(u64_at(40)) });
    let lost = Lost { log: floor, state: lost & LOST_STATE != 0 };
    let (term, commit) = (Term(u64_at(8)), LogIndex(u64_at(16)));
    let mut replica = LocalReplica::FIRST;
    if blob[0] == 3 {
        replica.had_all_keys = blob[1] & HAD_ALL_KEYS != 0;
        (replica.number, replica.lowest) = (ReplicaNumber(u32_at(28)), ReplicaNumber(u32_at(48)));
        if blob.len() > NUMBERED_BYTES {
            let membership = Membership::decode(blob.get(NUMBERED_BYTES + 8..)?).ok()?;
            replica.retired_by = Some(Box::new((LogIndex(u64_at(NUMBERED_BYTES)), membership)));
        }
    }
    Some((HardState { term, vote: NodeId(u32_at(24)), commit, lost }, u32_at(4), replica))
}

/// The creation id of a group that was created with its cluster: the same on every node, and never 0.
pub(crate) fn first_creation_id(cluster: u64, group: GroupId) -> u32 {
    let mixed = Random::new(cluster ^ Random::new(group.0).next_u64()).next_u64();
    (mixed >> 32) as u32 | 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_round_trips_and_rejects_bad_version_or_length() {
        let state = HardState {
            term: Term(3 << 40),
            vote: NodeId(7),
            commit: LogIndex(1 << 50),
            lost: Lost::NOTHING,
        };
        let mut blob = encode_state(state, 0xdead_beef, &LocalReplica::FIRST).to_vec();
        assert_eq!(decode_state(&blob), Some((state, 0xdead_beef, LocalReplica::FIRST)));
        assert_eq!(decode_state(&blob[..31]), None);
        blob[0] = 2;
        assert_eq!(decode_state(&blob), None);
        blob[0] = 3;
        assert_eq!(decode_state(&blob), None);
        blob[0] = 4;
        assert_eq!(decode_state(&blob), None);
    }

    /// Pins the encoding of version 1.
    #[test]
    fn state_v1_encoding_is_stable() {
        let state = HardState { term: Term(2), vote: NodeId(3), commit: LogIndex(4), lost: Lost::NOTHING };
        let expected = [
            1, 0, 0, 0, 5, 0, 0, 0, // version, creation id
            2, 0, 0, 0, 0, 0, 0, 0, // term
            4, 0, 0, 0, 0, 0, 0, 0, // commit
            3, 0, 0, 0, 0, 0, 0, 0, // vote
        ];
        assert_eq!(*encode_state(state, 5, &LocalReplica::FIRST), expected);
    }

    /// Pins the encoding of version 2.
    #[test]
    fn state_v2_encoding_is_stable() {
        let floor = LogEnd { term: Term(6), index: LogIndex(7) };
        let lost = Lost { log: Some(floor), state: true };
        let state = HardState { term: Term(2), vote: NodeId(3), commit: LogIndex(4), lost };
        let expected = [
            2, 3, 0, 0, 5, 0, 0, 0, // version, what is lost, creation id
            2, 0, 0, 0, 0, 0, 0, 0, // term
            4, 0, 0, 0, 0, 0, 0, 0, // commit
            3, 0, 0, 0, 0, 0, 0, 0, // vote
            6, 0, 0, 0, 0, 0, 0, 0, // term of the floor
            7, 0, 0, 0, 0, 0, 0, 0, // index of the floor
        ];
        assert_eq!(*encode_state(state, 5, &LocalReplica::FIRST), expected);
        assert_eq!(decode_state(&expected), Some((state, 5, LocalReplica::FIRST)));
        let state = HardState { lost: Lost { log: None, state: true }, ..state };
        assert_eq!(
            decode_state(&encode_state(state, 5, &LocalReplica::FIRST)),
            Some((state, 5, LocalReplica::FIRST))
        );
    }

    /// Pins the encoding of version 3.
    #[test]
    fn state_v3_encoding_is_stable() {
        let state = HardState { term: Term(2), vote: NodeId(3), commit: LogIndex(4), lost: Lost::NOTHING };
        let membership = Membership::founding(&[NodeId(9)]).unwrap();
        let (number, lowest) = (ReplicaNumber::NONE, ReplicaNumber(7));
        let retired = LocalReplica {
            number,
            lowest,
            retired_by: Some(Box::new((LogIndex(8), membership))),
            had_all_keys: false,
        };
        let mut expected = vec![
            3, 0, 0, 0, 5, 0, 0, 0, // version, what is lost, creation id
            2, 0, 0, 0, 0, 0, 0, 0, // term
            4, 0, 0, 0, 0, 0, 0, 0, // commit
            3, 0, 0, 0, 0, 0, 0, 0, // vote, number
            0, 0, 0, 0, 0, 0, 0, 0, // term of the floor
            0, 0, 0, 0, 0, 0, 0, 0, // index of the floor
            7, 0, 0, 0, 0, 0, 0, 0, // the lowest number
            8, 0, 0, 0, 0, 0, 0, 0, // the configuration's index
            1, 0, 1, 0, 0, 0, 9, 0, 0, 0, // the configuration
        ];
        assert_eq!(*encode_state(state, 5, &retired), expected);
        assert_eq!(decode_state(&expected), Some((state, 5, retired)));
        assert_eq!(decode_state(&expected[..60]), None);
        expected.truncate(56);
        expected[28] = 7;
        let later = LocalReplica { number: ReplicaNumber(7), lowest, ..LocalReplica::FIRST };
        assert_eq!(*encode_state(state, 5, &later), expected);
        assert_eq!(decode_state(&expected), Some((state, 5, later)));
    }

    #[test]
    fn entry_note_round_trips_kind_and_commit() {
        for kind in [EntryKind::Payload, EntryKind::Empty, EntryKind::Config, EntryKind::Session] {
            let note = entry_note(kind, LogIndex(77));
            assert_eq!((note_kind(note), note_commit(note)), (kind, LogIndex(77)));
        }
    }

    #[test]
    fn first_creation_id_is_deterministic_per_cluster() {
        assert_eq!(first_creation_id(1, GroupId(5)), first_creation_id(1, GroupId(5)));
        assert_ne!(first_creation_id(1, GroupId(5)), first_creation_id(2, GroupId(5)));
        assert!((0..1000).all(|group| first_creation_id(0, GroupId(group)) != 0));
    }
}
