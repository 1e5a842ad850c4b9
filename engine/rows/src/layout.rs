//! Which rows of a store belong to a range.
//!
//! A row is stored under a *space* and its own key, not under its range. A range owns *extents*: spans of keys, each in one space. So a
//! split or merge only hands extents over. Each snapshot is loaded into a new space, because an outdated parent on the same node may still
//! hold those keys. A deleted span gets a new space too, while its ids stay in the old one.
//!
//! Invariant: each stored row is in the extents of exactly one group. A span that was given up is never used again.

use std::ops::Range;

use logdrive_api::{DiskFault, DiskResult, KeyRange, RecordWrite};
use logdrive_shard::GroupId;
use logdrive_shard::bytes::Reader;

use crate::RequestId;
use crate::bounds::Bounds;
use crate::store::{Commit, RowIter, Store};
use crate::wire::put_row;

// The first byte of each kind of row.
pub const SUMMARIES: u8 = 1;
pub const EXTENTS: u8 = 2;
pub const SPACES: u8 = 5;
/// The tag, the space and the lane in front of a key.
pub(crate) const PREFIX_BYTES: usize = 10;
/// The most rows that one commit deletes in the background.
const DELETED_AT_ONCE: usize = 1024;
/// The same in bytes.
const DELETED_BYTES_MAX: usize = 1 << 20;

/// Some keys of the store.
pub type Span = Range<Vec<u8>>;

/// The two kinds of rows in a space. They are apart, so that a scan passes no ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Rows = 0,
    Ids = 1,
}

impl Lane {
    pub(crate) const ALL: [Lane; 2] = [Lane::Rows, Lane::Ids];

    /// The lowest key in this lane that belongs to `key` or a higher one.
    pub(crate) fn bound(self, key: &[u8]) -> Vec<u8> {
        if self == Lane::Rows {
            return key.to_vec();
        }
        let mut escaped = Vec::with_capacity(key.len() + 24);
        for &byte in key {
            escaped.push(byte);
            escaped.extend((byte == 0).then_some(u8::MAX));
        }
        escaped
    }

    pub(crate) fn stored_key(self, space: u64, key: &[u8]) -> Vec<u8> {
        [&[SPACES][..], &space.to_be_bytes(), &[self as u8], key].concat()
    }
}

/// An id's key in its lane. It sorts by `key` first.
pub(crate) fn id_key(key: &[u8], id: RequestId) -> Vec<u8> {
    let mut bytes = Lane::Ids.bound(key);
    bytes.extend_from_slice(&[0, 0]);
    bytes.extend_from_slice(&id.to_bytes());
    bytes
}

/// The time of the id at the end of a key.
pub(crate) fn id_time(key: &[u8]) -> u64 {
    key.last_chunk().map_or(0, |id| RequestId::from_bytes(*id).time_ms())
}

pub(crate) fn key_of(tag: u8, group: GroupId) -> Vec<u8> {
    [&[tag][..], &group.0.to_be_bytes()].concat()
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    space: u64,
    start: Vec<u8>,
    /// `None` for no end.
    end: Option<Vec<u8>>,
}

impl Extent {
    fn new(space: u64, bounds: Bounds<'_>) -> Extent {
        Extent { space, start: bounds.from.to_vec(), end: bounds.end.map(<[u8]>::to_vec) }
    }

    pub(crate) fn bounds(&self) -> Bounds<'_> {
        Bounds { from: &self.start, end: self.end.as_deref() }
    }

    fn within(&self, bounds: Bounds<'_>) -> Option<Extent> {
        Some(Extent::new(self.space, self.bounds().overlap(bounds)?))
    }

    pub(crate) fn span(&self, lane: Lane) -> Span {
        let key = |key: &[u8]| lane.stored_key(self.space, &lane.bound(key));
        let end_of_lane = || [&[SPACES][..], &self.space.to_be_bytes(), &[lane as u8 + 1]].concat();
        key(&self.start)..self.end.as_deref().map_or_else(end_of_lane, key)
    }

    /// The part of its span from a key of the lane up to another, unless that is empty.
    pub(crate) fn part(&self, lane: Lane, from: &[u8], end: Option<&[u8]>) -> Option<Span> {
        let (mut span, key) = (self.span(lane), |key| lane.stored_key(self.space, key));
        span.start = span.start.max(key(from));
        if let Some(end) = end {
            span.end = span.end.min(key(end));
        }
        (span.start < span.end).then_some(span)
    }
}

pub(crate) type Lanes = &'static [Lane];

/// The lanes that an extent may have, by their number in the store.
const LANES: [Lanes; 3] = [&Lane::ALL, &[Lane::Rows], &[Lane::Ids]];

/// The extents of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extents {
    /// Ascending. They cover the range's keys exactly.
    pub(crate) live: Vec<Extent>,
    /// The same for the ids. Empty while they share the extents of the rows, as they do below feature level 8.
    ids: Vec<Extent>,
    /// Those that await deletion.
    pub(crate) dead: Vec<(Lanes, Extent)>,
}

impl Extents {
    /// One empty extent for all keys of a range.
    pub(crate) fn fresh(store: &dyn Store, keys: &KeyRange) -> DiskResult<Extents> {
        Ok(Extents { live: vec![Extent::new(store.new_space()?, Bounds::of(keys))], ..Extents::default() })
    }

    pub(crate) fn read(store: &dyn Store, group: GroupId) -> DiskResult<Option<Extents>> {
        store.get(&key_of(EXTENTS, group))?.map(|row| Extents::decode(&row)).transpose()
    }

    /// The live ones that have `key` or higher keys.
    pub(crate) fn starting_at(&self, key: &[u8]) -> &[Extent] {
        starting_at(&self.live, key)
    }

    /// The live ones of a lane.
    pub(crate) fn of(&self, lane: Lane) -> &[Extent] {
        if lane == Lane::Rows || self.ids.is_empty() { &self.live } else { &self.ids }
    }

    /// Whether any keys of `span` are in a live one.
    pub(crate) fn is_live(&self, lane: Lane, span: &Span) -> bool {
        self.of(lane).iter().map(|live| live.span(lane)).any(|it| it.start < span.end && span.start < it.end)
    }

    /// The space of a key of the range.
    pub(crate) fn space_of(&self, key: &[u8]) -> u64 {
        self.starting_at(key)[0].space
    }

    /// The space of its ids.
    pub(crate) fn id_space_of(&self, key: &[u8]) -> u64 {
        starting_at(self.of(Lane::Ids), key)[0].space
    }

    /// The live ones from `key` on.
    pub(crate) fn above(&self, key: &[u8]) -> Extents {
        let [live, ids] = [&self.live, &self.ids].map(|all| within(all, Bounds { from: key, end: None }));
        Extents { live, ids, dead: Vec::new() }
    }

    /// Gives up the keys from `key` on, which is inside the range. They await deletion unless a child has taken them.
    pub(crate) fn truncate(&mut self, key: &[u8], are_taken: bool) {
        if !are_taken {
            let upper = self.above(key);
            self.dead.extend(upper.with_lanes().map(|(lanes, extent)| (lanes, extent.clone())));
        }
        [self.live, self.ids] =
            [&self.live, &self.ids].map(|all| within(all, Bounds { from: &[], end: Some(key) }));
    }

    /// Gives some keys of the range an empty space. Returns the extents that have their rows, and now await deletion.
    pub(crate) fn vacate(&mut self, bounds: Bounds<'_>, space: u64) -> Vec<Extent> {
        if self.ids.is_empty() {
            self.ids = self.live.clone();
        }
        let first = self.live.len() - self.starting_at(bounds.from).len();
        let last = self.live.partition_point(|extent| bounds.end.is_none_or(|end| *extent.start < *end)) - 1;
        let lower = self.live[first].within(Bounds { from: &[], end: Some(bounds.from) });
        let upper = bounds.end.and_then(|from| self.live[last].within(Bounds { from, end: None }));
        let old = within(&self.live[first..=last], bounds);
        self.live
            .splice(first..=last, [lower, Some(Extent::new(space, bounds)), upper].into_iter().flatten());
        // The deletion of the last one may have begun.
        self.dead.splice(..0, old.iter().map(|extent| (&[Lane::Rows][..], extent.clone())));
        old
    }

    /// Takes over those of the upper neighbour.
    pub(crate) fn append(&mut self, upper: Extents) {
        let [live, ids] = Lane::ALL.map(|lane| {
            let mut all = self.of(lane).to_vec();
            for extent in upper.of(lane) {
                match all.last_mut() {
                    Some(last) if last.space == extent.space => last.end.clone_from(&extent.end),
                    _ => all.push(extent.clone()),
                }
            }
            all
        });
        (self.ids, self.live) = (if ids == live { Vec::new() } else { ids }, live);
        self.dead.extend(upper.dead);
    }

    pub(crate) fn row(&self, group: GroupId) -> RecordWrite {
        let mut out = Vec::new();
        for (at, (lanes, extent)) in self.with_lanes().enumerate() {
            let number = LANES.iter().take_while(|it| **it != lanes).count() as u8;
            out.push(2 * number + u8::from(at >= self.live.len() + self.ids.len()));
            out.extend_from_slice(&extent.space.to_le_bytes());
            put_row(&mut out, &extent.start, extent.end.as_deref().unwrap_or_default());
        }
        (key_of(EXTENTS, group), Some(out))
    }

    fn decode(row: &[u8]) -> DiskResult<Extents> {
        let (mut reader, mut extents) = (Reader::new(row), Extents::default());
        while let Some(kind) = reader.u8() {
            let mut fields = || {
                Some((
                    *LANES.get(usize::from(kind / 2))?,
                    reader.u64()?,
                    reader.prefixed()?,
                    reader.prefixed()?,
                ))
            };
            let (lanes, space, from, end) = fields().ok_or_else(|| damaged("extents"))?;
            let extent = Extent::new(space, Bounds { from, end: (!end.is_empty()).then_some(end) });
            match lanes {
                _ if kind % 2 == 1 => extents.dead.push((lanes, extent)),
                [Lane::Ids] => extents.ids.push(extent),
                _ => extents.live.push(extent),
            }
        }
        if extents.live.is_empty() { Err(damaged("extents")) } else { Ok(extents) }
    }

    pub(crate) fn spans(&self) -> impl Iterator<Item = Span> {
        self.with_lanes().flat_map(|(lanes, extent)| lanes.iter().map(move |lane| extent.span(*lane)))
    }

    /// The dead ones come last.
    fn with_lanes(&self) -> impl Iterator<Item = (Lanes, &Extent)> {
        let [both, rows, ids] = LANES;
        let live =
            self.live.iter().map(move |extent| (if self.ids.is_empty() { both } else { rows }, extent));
        live.chain(self.ids.iter().map(move |extent| (ids, extent)))
            .chain(self.dead.iter().map(|(lanes, extent)| (*lanes, extent)))
    }
}

fn starting_at<'a>(extents: &'a [Extent], key: &[u8]) -> &'a [Extent] {
    &extents[extents.partition_point(|extent| *extent.start <= *key).saturating_sub(1)..]
}

fn within(extents: &[Extent], bounds: Bounds<'_>) -> Vec<Extent> {
    extents.iter().filter_map(|extent| extent.within(bounds)).collect()
}

pub(crate) fn damaged(what: &str) -> Box<dyn std::error::Error + Send + Sync> {
    DiskFault::Damaged.because(format_args!("cannot read a range's {what} in the store"))
}

/// The keys that a row of extents claims.
pub fn claimed_by(row: &[u8]) -> DiskResult<Vec<Span>> {
    Ok(Extents::decode(row)?.spans().collect())
}

/// The parts of `span` that no group other than `group` claims in these rows of extents.
pub fn unclaimed(span: &Span, group: GroupId, extents: &[(Vec<u8>, Vec<u8>)]) -> DiskResult<Vec<Span>> {
    let (mut claims, own) = (Vec::new(), key_of(EXTENTS, group));
    for (_, row) in extents.iter().filter(|(key, _)| *key != own) {
        claims.extend(claimed_by(row)?.into_iter().filter(|it| it.start < span.end && span.start < it.end));
    }
    claims.sort_unstable_by(|a, b| a.start.cmp(&b.start));
    let (mut gaps, mut from) = (Vec::new(), span.start.clone());
    for claim in claims {
        gaps.push(from.clone()..claim.start);
        from = from.max(claim.end);
    }
    gaps.push(from..span.end.clone());
    gaps.retain(|gap| gap.start < gap.end);
    Ok(gaps)
}

/// The writes that delete the next few rows. There are none at the end.
pub fn next_deletions(rows: &mut RowIter) -> DiskResult<Vec<RecordWrite>> {
    rows.take(DELETED_AT_ONCE).map(|row| Ok((row?.0, None))).collect()
}

/// Appends writes that free a span that nothing uses again, or its start. Returns the key to go on from.
///
/// A drop costs the store a flush, so a few rows are deleted one by one.
pub(crate) fn discard(
    store: &dyn Store,
    span: Span,
    out: &mut Vec<RecordWrite>,
) -> DiskResult<Option<Vec<u8>>> {
    let (before, mut bytes) = (out.len(), 0);
    for row in store.range(span.clone())? {
        let (key, value) = row?;
        if out.len() - before >= DELETED_AT_ONCE || bytes >= DELETED_BYTES_MAX {
            let Some(drop) = store.drop_row(&span) else { return Ok(Some(key)) };
            out.splice(before.., [drop]);
            break;
        }
        bytes += key.len() + value.len();
        out.push((key, None));
    }
    Ok(None)
}

/// Deletes a group's rows, and then its extents.
pub(crate) fn free(store: &dyn Store, group: GroupId) -> DiskResult<()> {
    let Some(extents) = Extents::read(store, group)? else { return Ok(()) };
    let has_summary = matches!(store.get(&key_of(SUMMARIES, group)), Ok(Some(row)) if !row.is_empty());
    assert!(!has_summary, "range {group}: its rows go only once no merge can take them");
    // Dropping a damaged block can bring back outdated extents. The rows of other groups must survive those.
    let all: Vec<_> = store.range(vec![EXTENTS]..vec![EXTENTS + 1])?.map_while(Result::ok).collect();
    let mut rows = Vec::new();
    for span in extents.spans() {
        for mut gap in unclaimed(&span, group, &all)? {
            while let Some(next) = discard(store, gap.clone(), &mut rows)? {
                store.write(Commit { rows: &std::mem::take(&mut rows), ..Commit::default() })?;
                gap.start = next;
            }
        }
    }
    // No extent outlives the drop of its rows.
    rows.push((key_of(EXTENTS, group), None));
    store.write(Commit { rows: &rows, ..Commit::default() })
}
