//! The data files of a group: their names, and how they form a chain.

use std::collections::BTreeMap;

use logdrive_shard::{GroupId, LogEnd, LogIndex, Term};

use crate::wire::bytes::Reader;
use crate::wire::groups::GroupOrigin;

/// The format version of runs of entries.
pub(super) const VERSION: u32 = 1;
/// No index or term comes near this, so sums of them cannot overflow.
pub(super) const NUMBER_MAX: u64 = 1 << 62;

/// Identifies a group within its cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupKey {
    /// The group.
    pub group: GroupId,
    /// The encoded origin of a dynamic group; empty for a configured one.
    pub origin: Vec<u8>,
}

impl GroupKey {
    /// `None` for a configured group, and for a malformed origin.
    #[doc(hidden)]
    pub fn decode_origin(&self) -> Option<GroupOrigin> {
        let mut from = Reader::new(&self.origin);
        GroupOrigin::decode(&mut from).filter(|_| from.left() == 0)
    }

    pub(super) fn owner(&self) -> Owner {
        Owner { group: self.group, origin_crc: crc32c::crc32c(&self.origin) }
    }
}

/// A group as file names identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Owner {
    pub(super) group: GroupId,
    origin_crc: u32,
}

/// One data file: a snapshot, or a run of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Piece {
    /// The entry before the first one of a run; `None` for a snapshot.
    pub after: Option<LogEnd>,
    /// The last entry that it covers.
    pub end: LogEnd,
    /// The length of the file.
    pub bytes: u64,
    /// The CRC-32C of the file.
    pub crc: u32,
}

impl Piece {
    pub(super) fn name(&self, owner: Owner) -> String {
        let (Owner { group, origin_crc }, Piece { end, crc, .. }) = (owner, self);
        let (start, suffix) = match self.after {
            Some(after) => (format!("{:x}-{:x}-", after.index.0, after.term.0), "entries"),
            None => (String::new(), "state"),
        };
        format!("{:x}-{origin_crc:x}-{start}{:x}-{:x}-{crc:x}.{suffix}", group.0, end.index.0, end.term.0)
    }

    /// Parses the name of a file of this length.
    pub(super) fn parse(name: &str, bytes: u64) -> Option<(Owner, Piece)> {
        let number = |field| u64::from_str_radix(field, 16).ok().filter(|number| *number <= NUMBER_MAX);
        let numbers: Vec<u64> = name.split_once('.')?.0.split('-').map(number).collect::<Option<_>>()?;
        let position = |index, term| LogEnd { index: LogIndex(index), term: Term(term) };
        let (&[group, origin_crc], rest) = numbers.split_first_chunk()?;
        let (after, &[index, term, crc]) = rest.split_last_chunk()?;
        let after = match *after {
            [] => None,
            [first, term] if first < index => Some(position(first, term)),
            _ => return None,
        };
        let owner = Owner { group: GroupId(group), origin_crc: origin_crc as u32 };
        let piece = Piece { after, end: position(index, term), bytes, crc: crc as u32 };
        (piece.name(owner) == name).then_some((owner, piece))
    }
}

/// Checks that the pieces can rebuild the group's state.
pub(super) fn check_chain(key: &GroupKey, pieces: &[Piece]) -> Result<(), &'static str> {
    if !key.origin.is_empty() && key.decode_origin().is_none() {
        return Err("the origin is malformed");
    }
    let has_base = pieces.first().is_some_and(|first| first.after.is_none());
    if !has_base && is_child(key) {
        return Err("the child of a split has no snapshot");
    }
    let mut end = if has_base { pieces[0].end } else { LogEnd::default() };
    for run in &pieces[usize::from(has_base)..] {
        if run.after != Some(end) {
            return Err("a run of entries does not follow the piece before it");
        }
        end = run.end;
    }
    Ok(())
}

fn is_child(key: &GroupKey) -> bool {
    key.decode_origin().is_some_and(|origin| origin.parent.is_some())
}

/// The chain that comes closest to `cut` without passing it. Of several, it is the one with the fewest bytes.
pub(super) fn best_chain(key: &GroupKey, pieces: &[Piece], cut: LogEnd) -> Vec<Piece> {
    let may_precede =
        |piece: &&Piece| piece.end == cut || (piece.end.index < cut.index && piece.end.term <= cut.term);
    let mut pieces: Vec<&Piece> = pieces.iter().filter(may_precede).collect();
    pieces.sort_by_key(|piece| (piece.end.index, **piece));
    // For each position: the bytes of the best chain that ends there, and its last piece.
    let mut reached: BTreeMap<LogEnd, (u64, Piece)> = BTreeMap::new();
    for piece in pieces {
        let before = match piece.after {
            None => Some(0),
            Some(after) if after == LogEnd::default() && !is_child(key) => Some(0),
            Some(after) => reached.get(&after).map(|(bytes, _)| *bytes),
        };
        let Some(chain) = before.map(|bytes| (bytes.saturating_add(piece.bytes), *piece)) else { continue };
        reached.entry(piece.end).and_modify(|best| *best = chain.min(*best)).or_insert(chain);
    }
    let last =
        reached.values().map(|(_, piece)| *piece).max_by_key(|piece| (piece.end.index, piece.end.term));
    let previous = |piece: &Piece| Some(reached.get(&piece.after?)?.1);
    let mut chain: Vec<Piece> = std::iter::successors(last, previous).collect();
    chain.reverse();
    chain
}
