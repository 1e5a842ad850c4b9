//! Hash slots: the slot of a key, and the slots that a group owns after a split.
//!
//! As in the Redis Cluster specification, a key's slot is the CRC16/XMODEM of the key or of its hash tag, modulo 16,384.
//!
//! A split leaves the lower slots with the parent, so a group's first slot never changes. Each group remembers its upper
//! neighbour. A request that was routed by an outdated map therefore finds its group by following neighbours.

use std::ops::Range;

use logdrive_api::Holdings;
use logdrive_api::slots::can_split;
#[doc(inline)]
pub use logdrive_api::slots::{SLOTS, initial_slots};
use logdrive_shard::GroupId;

use super::digest::mix;

/// The query for a group's [`Ownership`]. The reply is its encoding, or empty if the group was never part of a split.
pub const OWNERSHIP_QUERY: &[u8] = &[1, 44, 0];

const SPLIT_VERSION: u8 = 1;
const RECLAIM_VERSION: u8 = 2;
const CUT_VERSION: u8 = 3;

/// The slot of a key.
#[inline]
pub fn slot_of(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) & (SLOTS - 1)
}

/// The argument of a split. It names all of the parent's slots, which a group does not know before its first split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Split {
    first: u16,
    at: u16,
    end: u16,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Divide,
    /// `next` begins at the end, or is 0.
    Reclaim {
        lost: u32,
        next: u32,
    },
    Cut,
}

impl Split {
    /// Gives the child the slots from `at` on. `None` unless both groups get at least one.
    ///
    /// After a recovery, read the group's slots again. It may be back before its first split, and would believe the old ones.
    pub fn new(slots: Range<u16>, at: u16) -> Option<Split> {
        can_split(&slots, at).then_some(Split { first: slots.start, at, end: slots.end, kind: Kind::Divide })
    }

    /// Gives an empty child the slots from the end of the parent's up to `end`, which belonged to `lost` and to groups that were split
    /// from it. The parent keeps its `slots`, and `lost` must be its upper neighbour. `next` begins at `end`. It needs feature level 6.
    #[doc(hidden)]
    pub fn reclaim(slots: Range<u16>, lost: GroupId, end: u16, next: Option<GroupId>) -> Option<Split> {
        let lost = u32::try_from(lost.0).ok().filter(|lost| *lost != 0)?;
        let next = u32::try_from(next.map_or(0, |next| next.0)).ok()?;
        Some(Split { kind: Kind::Reclaim { lost, next }, ..Split::new(slots.start..end, slots.end)? })
    }

    /// Ends the group that begins at `first` where the child begins, whatever other splits it has missed. A recovery uses it for a
    /// child that exists already. It needs feature level 6.
    #[doc(hidden)]
    pub fn cut(first: u16, at: u16) -> Option<Split> {
        Some(Split { kind: Kind::Cut, ..Split::new(first..SLOTS, at)? })
    }

    /// A version byte, then the first slot, the child's first slot and the end, each a little-endian u16. Version 2
    /// takes over the slots of a lost group, and adds its id and that of the group at the end, each a u32. Version 3 is a
    /// recovery's cut, whose end is always 16,384.
    pub fn encode(self) -> Vec<u8> {
        let (version, groups) = match self.kind {
            Kind::Divide => (SPLIT_VERSION, None),
            Kind::Reclaim { lost, next } => (RECLAIM_VERSION, Some([lost, next])),
            Kind::Cut => (CUT_VERSION, None),
        };
        [version]
            .into_iter()
            .chain([self.first, self.at, self.end].into_iter().flat_map(u16::to_le_bytes))
            .chain(groups.into_iter().flatten().flat_map(u32::to_le_bytes))
            .collect()
    }

    /// Reads an argument, if it is valid.
    pub fn decode(argument: &[u8]) -> Option<Split> {
        let (&[version, a, b, c, d, e, f], rest) = argument.split_first_chunk()?;
        let [first, at, end] = [[a, b], [c, d], [e, f]].map(u16::from_le_bytes);
        let group = |id: &[u8; 4]| GroupId(u32::from_le_bytes(*id).into());
        match (version, rest.as_chunks()) {
            (SPLIT_VERSION, ([], [])) => Split::new(first..end, at),
            (RECLAIM_VERSION, ([lost, next], [])) => {
                Split::reclaim(first..at, group(lost), end, Some(group(next)))
            }
            (CUT_VERSION, ([], [])) if end == SLOTS => Split::cut(first, at),
            _ => None,
        }
    }

    /// Whether a group still has the slots that this split divides. A repeated split does not fit.
    pub fn fits(self, parent: Option<Ownership>) -> bool {
        match self.kind {
            Kind::Divide => parent.is_none_or(|parent| parent.slots() == (self.first..self.end)),
            Kind::Reclaim { lost, .. } => {
                parent == Some(Ownership { first: self.first, end: self.at, next: lost })
            }
            Kind::Cut => parent.is_none_or(|parent| parent.first == self.first && self.at <= parent.end),
        }
    }

    /// Whether a key goes to the child.
    pub fn takes(self, key: &[u8]) -> bool {
        self.takes_slot(slot_of(key))
    }

    pub(crate) fn takes_slot(self, slot: u16) -> bool {
        slot >= self.at
    }

    /// What the parent and the child own afterwards.
    pub fn halves(self, parent: Option<Ownership>, child: GroupId) -> (Ownership, Ownership) {
        let next = match self.kind {
            Kind::Reclaim { next, .. } => next,
            Kind::Divide | Kind::Cut => parent.map_or(0, |parent| parent.next),
        };
        (
            // The engine refuses ids that need more than 31 bits.
            Ownership { first: self.first, end: self.at, next: child.0 as u32 },
            Ownership { first: self.at, end: self.end, next },
        )
    }
}

/// The slots of a group that was part of a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ownership {
    first: u16,
    end: u16,
    /// 0 for none.
    next: u32,
}

impl Ownership {
    /// The group's slots.
    pub fn slots(self) -> Range<u16> {
        self.first..self.end
    }

    /// The group that was split off where these slots end, if any.
    pub fn next(self) -> Option<GroupId> {
        (self.next != 0).then_some(GroupId(self.next.into()))
    }

    /// The result for `holdings`. A group that was never part of a split has all slots of its family.
    #[doc(hidden)]
    pub fn holdings(own: Option<Ownership>) -> Holdings {
        let next = own.and_then(|own| Some((own.end, own.next()?)));
        Holdings::Slots { first: own.map_or(0, |own| own.first), next }
    }

    /// The group to ask for a key that a split has taken. That group may pass it on again.
    pub fn key_moved(self, key: &[u8]) -> Option<GroupId> {
        self.next().filter(|_| slot_of(key) >= self.end)
    }

    /// What the group owns once it has absorbed its upper neighbour; `None` for any other group. It cannot pass on the keys of a lower
    /// one, so a replica that has yet to apply that merge would report them as missing.
    pub fn merged(self, upper: Ownership) -> Option<Ownership> {
        (self.next != 0 && self.end == upper.first).then_some(Ownership { first: self.first, ..upper })
    }

    /// The first slot (u16), the end (u16) and the next group (u32), little-endian.
    pub fn encode(self) -> [u8; 8] {
        (u64::from(self.first) | u64::from(self.end) << 16 | u64::from(self.next) << 32).to_le_bytes()
    }

    /// Reads an encoding, if it is valid.
    pub fn decode(bytes: &[u8]) -> Option<Ownership> {
        let bits = u64::from_le_bytes(bytes.try_into().ok()?);
        let (first, end) = (bits as u16, (bits >> 16) as u16);
        (first < end && end <= SLOTS).then_some(Ownership { first, end, next: (bits >> 32) as u32 })
    }

    /// What it adds to the group's digest.
    pub fn digest(self) -> u64 {
        mix(u64::from_le_bytes(self.encode()))
    }
}

/// CRC16/XMODEM: polynomial 0x1021, initial value 0, not reflected.
const CRC_TABLE: [u16; 256] = crc_table();

const fn crc_table() -> [u16; 256] {
    let mut table = [0u16; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

#[inline]
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc, &byte| (crc << 8) ^ CRC_TABLE[usize::from((crc >> 8) as u8 ^ byte)])
}

/// The part of a key that decides its slot: what is between the first `{` and the first `}` after it, if that is not empty.
#[inline]
fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|&byte| byte == b'{') else { return key };
    let tail = &key[open + 1..];
    match tail.iter().position(|&byte| byte == b'}') {
        Some(len) if len > 0 => &tail[..len],
        _ => key,
    }
}

#[cfg(test)]
#[path = "slots_tests.rs"]
mod tests;
