//! Where rows are. In this crate, a *key* is the user's, and a *row* is the key under which something is stored.

use super::codec::{Codec, encoded};
use super::id::TransactionId;

pub(crate) const DOMAINS: u8 = 16;
/// Clients append their outcomes at this many places, so that several ranges can share the work.
const OUTCOME_SHARDS: u64 = 8;
const KEY_END: [u8; 2] = [0, 1];
const PREFIX_BYTES: usize = 3;
/// Few ranges begin at a longer row.
const BOUND_BYTES_MAX: usize = 240;
/// No range begins at a longer row, and every stored row is shorter.
const LONG_BOUND_BYTES_MAX: usize = 4 << 10;

/// Invariant: below [`DOMAINS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Domain(pub(crate) u8);

encoded! {
    /// The rows from `from` up to but not including `end`.
    #[derive(PartialOrd, Ord)]
    pub(crate) struct Span {
        from: Vec<u8>,
        end: Vec<u8>,
    }
}

impl Domain {
    fn prefix(self, kind: u8) -> [u8; PREFIX_BYTES] {
        [b"0123456789abcdef"[usize::from(self.0)], b'/', kind]
    }

    pub(crate) fn counter(self) -> Vec<u8> {
        self.prefix(b'c').into()
    }

    /// Heads sort as their keys do, and none is a prefix of another.
    pub(crate) fn head(self, key: &[u8]) -> Vec<u8> {
        let mut row = Vec::with_capacity(PREFIX_BYTES + 2 * key.len() + KEY_END.len());
        self.put_head(key, &mut row);
        row
    }

    pub(crate) fn put_counter(self, out: &mut Vec<u8>) {
        out.extend(self.prefix(b'c'));
    }

    pub(crate) fn put_head(self, key: &[u8], out: &mut Vec<u8>) {
        out.extend(self.prefix(b'k'));
        for part in key.split_inclusive(|byte| *byte == 0) {
            out.extend_from_slice(part);
            out.extend(part.ends_with(&[0]).then_some(0xff));
        }
        out.extend(KEY_END);
    }

    pub(crate) fn put_outcome(self, id: TransactionId, out: &mut Vec<u8>) {
        out.extend(self.outcome_bound(id.client % OUTCOME_SHARDS, id.start));
        (id.client, id.sequence).put(out);
    }

    fn outcome_bound(self, shard: u64, start: u64) -> impl Iterator<Item = u8> {
        self.prefix(b'o').into_iter().chain([b'0' + shard as u8]).chain(start.to_be_bytes())
    }

    pub(crate) fn outcomes_below(self, floor: u64) -> impl Iterator<Item = Span> {
        (0..OUTCOME_SHARDS).map(move |shard| Span {
            from: self.outcome_bound(shard, 0).collect(),
            end: self.outcome_bound(shard, floor).collect(),
        })
    }

    pub(crate) fn keys(self, from: &[u8], end: Option<&[u8]>) -> Span {
        Span { from: self.head(from), end: end.map_or(self.prefix(b'l').into(), |end| self.head(end)) }
    }

    pub(crate) fn outcomes(self) -> Span {
        Span { from: self.prefix(b'o').into(), end: self.prefix(b'p').into() }
    }

    pub(crate) fn all(self) -> Span {
        Span { from: self.counter(), ..self.outcomes() }
    }

    /// Of a range's rising numbers, the one below which it refuses starts. The domain's doubt has the same slot.
    pub(crate) fn floor_slot(self) -> usize {
        self.0.into()
    }

    /// A sweep up to this number leaves nothing to sweep in the range.
    pub(crate) fn written_slot(self) -> usize {
        (DOMAINS + self.0).into()
    }
}

impl Codec for Domain {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }

    fn take(input: &mut &[u8]) -> Option<Domain> {
        input.split_off_first().copied().filter(|it| *it < DOMAINS).map(Domain)
    }
}

impl Span {
    /// It reaches every range that can have rows.
    pub(crate) fn everything() -> Span {
        Span { from: Vec::new(), end: vec![0xff; BOUND_BYTES_MAX + 1] }
    }

    pub(crate) fn non_empty(self) -> Option<Span> {
        (self.from < self.end).then_some(self)
    }

    pub(crate) fn within(&self, (from, end): (&[u8], Option<&[u8]>)) -> Option<Span> {
        Span { from: from.max(&self.from).into(), end: end.unwrap_or(&self.end).min(&self.end).into() }
            .non_empty()
    }

    /// A row in the last range that the span reaches. A short end gives a short row, which may miss: see [`Span::redirected`].
    pub(crate) fn last_row(&self) -> Vec<u8> {
        self.last_row_of(if self.end.len() <= BOUND_BYTES_MAX {
            BOUND_BYTES_MAX
        } else {
            LONG_BOUND_BYTES_MAX
        })
    }

    /// The same stored rows with a long end, if the last row has led to a range that ends too early, at a long bound.
    pub(crate) fn redirected(&self, range_end: Option<&[u8]>) -> Option<Span> {
        let has_missed = range_end.is_some_and(|end| end.len() > BOUND_BYTES_MAX && *end < *self.end);
        (has_missed && self.end.len() <= BOUND_BYTES_MAX)
            .then(|| Span { from: self.from.clone(), end: self.last_row_of(LONG_BOUND_BYTES_MAX) })
    }

    fn last_row_of(&self, bound_bytes: usize) -> Vec<u8> {
        let mut row = self.end.clone();
        if row.len() <= bound_bytes
            && let Some(last @ 1..) = row.pop()
        {
            row.push(last - 1);
            row.resize(bound_bytes, 0xff);
        }
        row
    }
}

/// The head that `row` is, or belongs to.
pub(crate) fn head_of(row: &[u8]) -> Option<&[u8]> {
    let [_, b'/', b'k', rest @ ..] = row else { return None };
    rest.windows(2).position(|pair| pair == KEY_END).map(|at| &row[..PREFIX_BYTES + at + KEY_END.len()])
}

pub(crate) fn key_of(head: &[u8]) -> Vec<u8> {
    head[PREFIX_BYTES - 1..head.len() - KEY_END.len()]
        .windows(2)
        .filter(|pair| pair[0] != 0)
        .map(|pair| pair[1])
        .collect()
}

/// The row of the old versions whose last was replaced at `until`.
pub(crate) fn old_version(head: &[u8], until: u64) -> Vec<u8> {
    [head, &until.to_be_bytes()].concat()
}

/// The first row after a head and its old versions.
pub(crate) fn after(head: &[u8]) -> Vec<u8> {
    [&head[..head.len() - 1], &[KEY_END[1] + 1]].concat()
}
