//! Collection values: hashes, sets, lists, sorted sets and streams.

use std::collections::BTreeSet;

use super::order::order_of;
use super::pack::{Item, Items, PART_BYTES_MAX, Pack, PackBuilder, Place};
use super::stream::Stream;

/// The collection types, numbered as in snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Hash = 1,
    Set = 2,
    List = 3,
    Sorted = 4,
    Stream = 5,
}

impl Kind {
    /// The kind with this number.
    pub(super) fn numbered(number: u32) -> Option<Kind> {
        let all = [Kind::Hash, Kind::Set, Kind::List, Kind::Sorted, Kind::Stream];
        all.into_iter().find(|kind| *kind as u32 == number)
    }

    /// The length of the prefix that every packed name has.
    pub(super) fn name_bytes_min(self) -> usize {
        match self {
            Kind::Hash | Kind::Set => ORDER_BYTES,
            Kind::List => 0,
            Kind::Sorted => SCORE_BYTES,
            Kind::Stream => 1,
        }
    }
}

/// Items with unique names, sorted by a hash of the name (its *order*) and then by the name. A scan resumes
/// from an order, so insertions and removals do not disturb it.
///
/// The pack stores the order as a prefix of the name.
#[derive(Clone, Debug, Default)]
pub(super) struct NamedItems(pub(super) Pack);

/// One lookup by position costs about as much as iterating over this many items.
const SPARSE: usize = 64;

/// The length of the order prefix.
pub(super) const ORDER_BYTES: usize = 4;

impl NamedItems {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    fn search(&self, name: &[u8]) -> ([u8; ORDER_BYTES], Place, bool) {
        let order = order_of(name);
        let (place, is_there) =
            self.0.search(|other| number_of(other).cmp(&order).then_with(|| other[ORDER_BYTES..].cmp(name)));
        (order.to_be_bytes(), place, is_there)
    }

    /// The value of a name that has its order as a prefix.
    pub(super) fn find(&self, packed: &[u8]) -> Option<&[u8]> {
        self.get(&packed[ORDER_BYTES..])
    }

    pub(super) fn get(&self, name: &[u8]) -> Option<&[u8]> {
        let (_, place, is_there) = self.search(name);
        self.0.item(place).filter(|_| is_there).map(|item| item.value)
    }

    pub(super) fn contains(&self, name: &[u8]) -> bool {
        self.search(name).2
    }

    /// Sets a name's value. Returns true if the name is new.
    pub(super) fn set(&mut self, name: &[u8], value: &[u8]) -> bool {
        let (order, place, is_there) = self.search(name);
        match is_there {
            true => self.0.replace(place, [&order, name], value),
            false => self.0.insert(place, [&order, name], value),
        }
        !is_there
    }

    /// Returns true if the name existed.
    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        let (_, place, is_there) = self.search(name);
        if is_there {
            self.0.remove(place);
        }
        is_there
    }

    /// The name and value at `position`.
    pub(super) fn at(&self, position: usize) -> Option<(&[u8], &[u8])> {
        self.0.get(position).map(bare)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.iter().map(bare)
    }

    /// The names at these positions, with their values.
    pub(super) fn pick(&self, positions: &BTreeSet<usize>) -> Vec<(&[u8], &[u8])> {
        if is_sparse(positions.len(), &self.0) {
            return positions.iter().filter_map(|position| self.at(*position)).collect();
        }
        let mut next = positions.iter().copied().peekable();
        let all = self.iter().enumerate();
        all.filter_map(|(position, item)| next.next_if_eq(&position).map(|_| item)).collect()
    }

    /// Removes the names at these positions.
    pub(super) fn remove_at(&mut self, positions: &BTreeSet<usize>) {
        if is_sparse(positions.len(), &self.0) {
            // Remove from the end, so that the remaining positions stay valid.
            positions.iter().rev().for_each(|position| self.0.remove(self.0.place(*position)));
            return;
        }
        let mut gone = positions.iter().copied().peekable();
        let mut rest = PackBuilder::default();
        for (position, item) in self.0.iter().enumerate() {
            if gone.next_if_eq(&position).is_none() {
                rest.push([item.name, &[]], item.value);
            }
        }
        self.0 = rest.finish();
    }

    /// The items from `order` onwards, each with its order.
    pub(super) fn iter_from(&self, order: u32) -> impl Iterator<Item = (u32, &[u8], &[u8])> {
        let (place, _) = self.0.search(|other| {
            if other[..ORDER_BYTES] < order.to_be_bytes()[..] {
                std::cmp::Ordering::Less
            } else {
                std::cmp::Ordering::Greater
            }
        });
        self.0.iter_at(place).map(|item| {
            let (name, value) = bare(item);
            (number_of(item.name), name, value)
        })
    }
}

/// Whether to look up `count` items one by one, because going through all would touch far more items or parts.
fn is_sparse(count: usize, pack: &Pack) -> bool {
    count < pack.len() / SPARSE || count < pack.bytes() / PART_BYTES_MAX
}

pub(super) fn number_of(packed: &[u8]) -> u32 {
    u32::from_be_bytes(*packed.first_chunk().expect("names begin with their number"))
}

/// An item without its order prefix.
fn bare(item: Item<'_>) -> (&[u8], &[u8]) {
    (&item.name[ORDER_BYTES..], item.value)
}

/// Members in the order of their scores, then of their names.
#[derive(Clone, Debug, Default)]
pub(super) struct Sorted {
    /// The members, each prefixed with its score in a form that sorts bytewise. Values are empty.
    scores: Pack,
    /// The same scores by member.
    members: NamedItems,
}

/// Bytes of a score.
pub(super) const SCORE_BYTES: usize = 8;

/// Encodes a score so that byte order matches numeric order.
pub(super) fn pack_score(score: f64) -> [u8; SCORE_BYTES] {
    // Normalise negative zero.
    let bits = (score + 0.0).to_bits();
    let flipped = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
    flipped.to_be_bytes()
}

pub(super) fn unpack_score(bytes: &[u8]) -> f64 {
    let flipped = u64::from_be_bytes(*bytes.first_chunk().expect("scores have eight bytes"));
    f64::from_bits(if flipped >> 63 == 1 { flipped & !(1 << 63) } else { !flipped })
}

impl Sorted {
    /// The set of `members`, with the [parts](super::pack) that adding them in this order gives. `order` may have repeats and others.
    pub(super) fn added_in_order<'a>(members: NamedItems, order: impl Iterator<Item = &'a [u8]>) -> Sorted {
        let mut sorted = Sorted { scores: Pack::default(), members };
        for member in order {
            if let Some(score) = sorted.score(member).map(pack_score)
                && let (place, false) = sorted.search(&score, member)
            {
                sorted.scores.insert(place, [&score, member], &[]);
            }
        }
        sorted
    }

    pub(super) fn len(&self) -> usize {
        self.scores.len()
    }

    /// The members by name, each with its packed score.
    pub(super) fn members(&self) -> &NamedItems {
        &self.members
    }

    /// The members at these positions in scan order.
    pub(super) fn pick(&self, positions: &BTreeSet<usize>) -> Vec<(&[u8], f64)> {
        let picked = self.members.pick(positions).into_iter();
        picked.map(|(member, score)| (member, unpack_score(score))).collect()
    }

    pub(super) fn score(&self, member: &[u8]) -> Option<f64> {
        self.members.get(member).map(unpack_score)
    }

    /// Sets a member's score and returns the old one.
    pub(super) fn set(&mut self, member: &[u8], score: f64) -> Option<f64> {
        let before = self.score(member);
        if before == Some(score) {
            return before;
        }
        if let Some(before) = before {
            self.remove_score(member, before);
        }
        let packed = pack_score(score);
        self.members.set(member, &packed);
        let (place, _) = self.search(&packed, member);
        self.scores.insert(place, [&packed, member], &[]);
        before
    }

    /// Removes a member and returns its score.
    pub(super) fn remove(&mut self, member: &[u8]) -> Option<f64> {
        let score = self.score(member)?;
        self.members.remove(member);
        self.remove_score(member, score);
        Some(score)
    }

    /// Removes the members at these positions.
    pub(super) fn remove_range(&mut self, positions: std::ops::Range<usize>) {
        let members = &mut self.members;
        let Some(last) = positions.end.checked_sub(1).filter(|_| !positions.is_empty()) else { return };
        let (Some(first), Some(last)) = (self.scores.get(positions.start), self.scores.get(last)) else {
            return;
        };
        if is_sparse(positions.len(), &self.scores) {
            self.scores.iter_from(positions.start).take(positions.len()).for_each(|item| {
                members.remove(&item.name[SCORE_BYTES..]);
            });
        } else {
            // With many removals, rebuilding in one pass is faster.
            let mut rest = PackBuilder::default();
            for item in members.0.iter() {
                let place = (item.value, &item.name[ORDER_BYTES..]);
                let is_gone =
                    place >= first.name.split_at(SCORE_BYTES) && place <= last.name.split_at(SCORE_BYTES);
                if !is_gone {
                    rest.push([item.name, &[]], item.value);
                }
            }
            members.0 = rest.finish();
        }
        self.scores.remove_range(positions);
    }

    fn remove_score(&mut self, member: &[u8], score: f64) {
        let (place, is_there) = self.search(&pack_score(score), member);
        assert!(is_there, "each member is in both orders");
        self.scores.remove(place);
    }

    fn search(&self, score: &[u8; SCORE_BYTES], member: &[u8]) -> (Place, bool) {
        self.scores.search(|other| {
            let (head, tail) = other.split_at(SCORE_BYTES);
            head.cmp(score).then_with(|| tail.cmp(member))
        })
    }

    /// A member's rank and score.
    pub(super) fn rank(&self, member: &[u8]) -> Option<(usize, f64)> {
        let score = self.score(member)?;
        let (place, _) = self.search(&pack_score(score), member);
        Some((self.scores.position(place), score))
    }

    /// Counts the leading members that satisfy `is_before`, which must hold for a prefix of the set only.
    pub(super) fn count_while(&self, is_before: impl Fn(f64, &[u8]) -> bool) -> usize {
        let (place, _) = self.scores.search(|other| {
            let (score, member) = other.split_at(SCORE_BYTES);
            match is_before(unpack_score(score), member) {
                true => std::cmp::Ordering::Less,
                false => std::cmp::Ordering::Greater,
            }
        });
        self.scores.position(place)
    }

    /// The members and scores from `position` onwards.
    pub(super) fn iter_from(&self, position: usize) -> impl Iterator<Item = (&[u8], f64)> {
        self.scores.iter_from(position).map(|item| {
            let (score, member) = item.name.split_at(SCORE_BYTES);
            (member, unpack_score(score))
        })
    }

    /// The members in stable scan order, each with its order and score.
    pub(super) fn scan_from(&self, order: u32) -> impl Iterator<Item = (u32, &[u8], f64)> {
        self.members.iter_from(order).map(|(order, member, score)| (order, member, unpack_score(score)))
    }
}

/// A collection value.
#[derive(Clone, Debug)]
pub(super) enum Value {
    Hash(NamedItems),
    /// Members are names without values.
    Set(NamedItems),
    /// Elements are values without names.
    List(Pack),
    Sorted(Box<Sorted>),
    Stream(Stream),
}

impl Value {
    pub(super) fn new(kind: Kind) -> Value {
        match kind {
            Kind::Hash => Value::Hash(NamedItems::default()),
            Kind::Set => Value::Set(NamedItems::default()),
            Kind::List => Value::List(Pack::default()),
            Kind::Sorted => Value::Sorted(Box::default()),
            Kind::Stream => Value::Stream(Stream::default()),
        }
    }

    /// The reverse of [`Value::pack`].
    pub(super) fn from_pack(kind: Kind, pack: Pack) -> Value {
        match kind {
            Kind::Hash => Value::Hash(NamedItems(pack)),
            Kind::Set => Value::Set(NamedItems(pack)),
            Kind::List => Value::List(pack),
            Kind::Stream => Value::Stream(Stream(pack)),
            Kind::Sorted => {
                let items = pack.iter().map(|item| item.name.split_at(SCORE_BYTES));
                let mut items: Vec<_> =
                    items.map(|(score, member)| (order_of(member), member, score)).collect();
                items.sort_unstable();
                let mut members = PackBuilder::default();
                for (order, member, score) in items {
                    members.push([&order.to_be_bytes(), member], score);
                }
                let members = NamedItems(members.finish());
                Value::Sorted(Box::new(Sorted { scores: pack, members }))
            }
        }
    }

    /// The reverse of [`Value::packs`].
    pub(super) fn from_packs(kind: Kind, pack: Pack, members: Option<Pack>) -> Value {
        match members {
            Some(members) => Value::Sorted(Box::new(Sorted { scores: pack, members: NamedItems(members) })),
            None => Value::from_pack(kind, pack),
        }
    }

    /// [`Value::pack`], and the members of a sorted set by name.
    pub(super) fn packs(&self) -> [Option<&Pack>; 2] {
        let members = if let Value::Sorted(sorted) = self { Some(&sorted.members.0) } else { None };
        [Some(self.pack()), members]
    }

    /// [`Value::packs`] for changes that leave their items as they are.
    pub(super) fn packs_mut(&mut self) -> impl Iterator<Item = &mut Pack> {
        let (first, second) = match self {
            Value::Hash(named) | Value::Set(named) => (&mut named.0, None),
            Value::List(pack) | Value::Stream(Stream(pack)) => (pack, None),
            Value::Sorted(sorted) => (&mut sorted.scores, Some(&mut sorted.members.0)),
        };
        std::iter::once(first).chain(second)
    }

    /// See [`Record::relocate`](super::record::Record::relocate).
    pub(super) fn relocate(&mut self, part: &mut usize, bytes_left: &mut usize) -> bool {
        let parts = self.packs_mut().map(|pack| pack.piece_count()).max().unwrap_or(0);
        while *part < parts && *bytes_left > 0 {
            *bytes_left = bytes_left.saturating_sub(self.packs_mut().map(|pack| pack.relocate(*part)).sum());
            *part += 1;
        }
        *part >= parts
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Value::Hash(_) => Kind::Hash,
            Value::Set(_) => Kind::Set,
            Value::List(_) => Kind::List,
            Value::Sorted(_) => Kind::Sorted,
            Value::Stream(_) => Kind::Stream,
        }
    }

    /// The data that snapshots and digests use. Everything else is derived from it.
    pub(super) fn pack(&self) -> &Pack {
        match self {
            Value::Hash(named) | Value::Set(named) => &named.0,
            Value::List(pack) | Value::Stream(Stream(pack)) => pack,
            Value::Sorted(sorted) => &sorted.scores,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pack().is_empty()
    }

    /// The approximate memory used.
    pub(super) fn footprint(&self) -> usize {
        self.packs().into_iter().flatten().map(Pack::footprint).sum()
    }

    /// Appends an item from a snapshot after the one named `last`. Returns false if it is invalid or out of
    /// order.
    #[must_use]
    pub(super) fn load(&mut self, item: Item<'_>, last: &[u8]) -> bool {
        let follows = |pack: &Pack| pack.is_empty() || last < item.name;
        let is_named = item.name.len() >= ORDER_BYTES;
        let is_good = match self {
            Value::Hash(NamedItems(pack)) | Value::Set(NamedItems(pack)) => {
                is_named && number_of(item.name) == order_of(&item.name[ORDER_BYTES..]) && follows(pack)
            }
            Value::List(_) => item.name.is_empty(),
            Value::Stream(Stream(pack)) => Stream::accepts(item, pack.is_empty()) && follows(pack),
            Value::Sorted(sorted) => {
                item.name.len() >= SCORE_BYTES
                    && pack_score(unpack_score(item.name)) == item.name[..SCORE_BYTES]
                    && !unpack_score(item.name).is_nan()
                    && follows(&sorted.scores)
            }
        };
        let has_value = matches!(self, Value::Hash(_) | Value::List(_) | Value::Stream(_));
        if !is_good || (!has_value && !item.value.is_empty()) {
            return false;
        }
        match self {
            Value::Hash(NamedItems(pack))
            | Value::Set(NamedItems(pack))
            | Value::List(pack)
            | Value::Stream(Stream(pack)) => {
                pack.insert_tightly(pack.end(), [item.name, &[]], item.value);
                true
            }
            Value::Sorted(sorted) => {
                sorted.scores.insert_tightly(sorted.scores.end(), [item.name, &[]], &[]);
                let (score, member) = item.name.split_at(SCORE_BYTES);
                let (order, place, is_there) = sorted.members.search(member);
                sorted.members.0.insert_tightly(place, [&order, member], score);
                !is_there
            }
        }
    }
}

/// A key with its collection.
#[derive(Clone)]
pub(super) struct Object {
    pub(super) key: Box<[u8]>,
    /// The expiry time, or [`NEVER`](super::expiry::NEVER).
    pub(super) end: u64,
    /// The entry that changed it last.
    pub(super) changed: u64,
    pub(super) value: Value,
}

/// A list's elements from `position` onwards.
pub(super) fn elements(list: &Pack, position: usize) -> std::iter::Map<Items<'_>, fn(Item<'_>) -> &[u8]> {
    list.iter_from(position).map(|item| item.value)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn score_encoding_preserves_order() {
        let scores = [f64::NEG_INFINITY, -1e300, -2.5, -1e-300, 0.0, 1e-300, 1.0, 2.5, 1e300, f64::INFINITY];
        let packed = scores.map(pack_score);
        assert!(packed.is_sorted());
        assert_eq!(packed.map(|bytes| unpack_score(&bytes)), scores);
        assert_eq!(pack_score(-0.0), pack_score(0.0));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(crate::sweep::sweep(256) as u32))]

        #[test]
        fn sorted_set_matches_model(steps in prop::collection::vec((0..40_u8, 0..12_i8, 0..4_u8), 1..300)) {
            let (mut sorted, mut model) = (Sorted::default(), BTreeMap::new());
            for (member, score, step) in steps {
                let (member, score) = (vec![b'm'; usize::from(member)], f64::from(score) / 2.0);
                if step == 0 {
                    prop_assert_eq!(sorted.remove(&member), model.remove(&member));
                } else {
                    prop_assert_eq!(sorted.set(&member, score), model.insert(member, score));
                }
                let mut expected: Vec<(f64, &Vec<u8>)> = model.iter().map(|(member, score)| (*score, member)).collect();
                expected.sort_by(|a, b| a.partial_cmp(b).unwrap());
                prop_assert!(sorted.iter_from(0).eq(expected.iter().map(|(score, member)| (&member[..], *score))));
                for (rank, (score, member)) in expected.iter().enumerate() {
                    prop_assert_eq!(sorted.rank(member), Some((rank, *score)));
                }
                prop_assert_eq!(sorted.count_while(|score, _| score < 3.0), expected.iter().filter(|(score, _)| *score < 3.0).count());
                prop_assert_eq!(sorted.scan_from(0).count(), model.len());
            }
        }
    }
}
