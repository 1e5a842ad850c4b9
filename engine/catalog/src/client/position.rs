//! What a client has written and seen, so that its reads never go back.
//!
//! A key's index only rises, through splits, merges and recoveries. So a position is an index for each span of keys, its *floor*, and
//! a replica may answer once it has applied that far. A floor that is too high costs only a read that the leader confirms, whose
//! index then replaces it. That lets a position stay small, and lets a write count for all keys that its range may have had.
//!
//! A recovery or a restore may lose what a floor stands for. It begins a new history, and the logs that it touches leap. So each floor
//! names its [`Source`], and outlives that history only if the same group still has about the same index, and no keys were emptied.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use logdrive_formats::api::Error;
use logdrive_formats::wire::may_have_emptied;
use logdrive_shard::LogIndex;
use serde::{Deserialize, Serialize};

use crate::keys::{Key, Keys};
use crate::{lock, to_json};

/// With more spans, neighbours share the higher floor.
const SPANS_MAX: usize = 1024;
/// A span with the longest key takes less than its share.
const TEXT_BYTES_MAX: usize = SPANS_MAX * (11 << 10);
/// A recovery or a restore leaps further than this, and no log does by its entries.
pub(super) const LEAP_MIN: u64 = 1 << 38;
/// Two recoveries from one log start at a random distance from each other, so a much smaller one counts if the history has changed.
const STEP_MAX: u64 = 1 << 30;
const PREFIX: &str = "p1.";

/// What a client has written and seen. Reads [at a position](crate::RangeClient::at) return nothing older, from whichever replica. After
/// a recovery or a restore that may have lost some of it, they fail once for each affected range, and then go on from what was kept.
///
/// Clones share it. Its text passes it to another process, and stays valid when ranges split, merge or move.
#[derive(Clone, Debug, Default)]
pub struct Position(Arc<Mutex<Floors>>);

/// The text is not that of a [`Position`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not the text of a position: it is damaged, or from a later version")]
#[non_exhaustive]
pub struct BadPosition;

#[derive(Debug, Default)]
struct Floors {
    /// Each holds up to the next.
    by_start: BTreeMap<Key, Floor>,
    /// The number of answers that were noted.
    answers: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Floor {
    index: u64,
    /// The latest answer that it covers.
    answer: u64,
    source: Source,
    /// It has been carried into another history, and no read has said so yet.
    has_leapt: bool,
}

/// The log that an index belongs to: the cluster and its history, and the group, which is 0 if there were several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Source(pub(super) (u64, u64), pub(super) u64);

impl Floor {
    /// Whether an answer shows that what this floor stands for may be lost.
    fn is_broken_by(&self, Source(history, group): Source, index: u64) -> bool {
        let Source(own_history, own_group) = self.source;
        // The group may have split keys off, and taken them back empty.
        let may_lack_keys = may_have_emptied(history.1) || may_have_emptied(own_history.1);
        let is_same_log = !may_lack_keys
            && (own_history.0, own_group) == (history.0, group)
            && index.abs_diff(self.index) < STEP_MAX;
        // The leap shows even if the client has yet to hear of the new history.
        self.index > 0
            && (index > self.index.saturating_add(LEAP_MIN) || (own_history != history && !is_same_log))
    }

    /// One floor for the keys of both.
    fn join(self, other: Floor) -> Floor {
        let (low, high) = if self.index <= other.index { (self, other) } else { (other, self) };
        let is_one_group = low.index == 0 || low.source.1 == high.source.1;
        Floor {
            index: high.index,
            answer: low.answer.max(high.answer),
            source: Source(high.source.0, if is_one_group { high.source.1 } else { 0 }),
            // The lower one may be from before a recovery, which the higher would hide.
            has_leapt: low.has_leapt || high.has_leapt || low.is_broken_by(high.source, high.index),
        }
    }
}

/// The moment at which a read began.
#[derive(Clone, Copy)]
pub(super) struct Began(u64);

impl Position {
    pub(super) fn begin(&self) -> Began {
        Began(lock(&self.0).answers)
    }

    pub(super) fn on_write(&self, keys: &Keys, source: Source, index: LogIndex) {
        lock(&self.0).note(keys, source, index.0, None);
    }

    /// Takes a read of the state of `keys` at `index`, and returns whether it is recent enough. One that its leader has `confirmed` is.
    pub(super) fn on_read(
        &self,
        keys: &Keys,
        source: Source,
        index: LogIndex,
        confirmed: Option<Began>,
    ) -> Result<bool, Error> {
        let floors = &mut *lock(&self.0);
        if confirmed.is_none() && floors.within(keys).any(|floor| floor.index > index.0) {
            return Ok(false);
        }
        if floors.note(keys, source, index.0, confirmed) {
            floors.within(keys).for_each(|floor| floor.has_leapt = false);
            return Err(Error::PositionLost);
        }
        Ok(true)
    }
}

impl Floors {
    /// The floors of exactly these keys.
    fn within(&mut self, keys: &Keys) -> impl Iterator<Item = &mut Floor> {
        self.make_room();
        for bound in std::iter::once(&keys.start).chain(&keys.end) {
            let below = self.by_start.range::<Key, _>(..=bound).next_back();
            if below.is_none_or(|(start, _)| start != bound) {
                let floor = below.map(|(_, floor)| *floor).unwrap_or_default();
                self.by_start.insert(bound.clone(), floor);
            }
        }
        self.by_start.range_mut::<[u8], _>(keys.bounds()).map(|(_, floor)| floor)
    }

    /// Returns whether any of the floors has leapt.
    fn note(&mut self, keys: &Keys, source: Source, index: u64, confirmed: Option<Began>) -> bool {
        self.answers += 1;
        let (answer, mut any) = (self.answers, false);
        for floor in self.within(keys) {
            let has_leapt = floor.has_leapt || floor.is_broken_by(source, index);
            let is_covered = confirmed.is_some_and(|began| floor.answer <= began.0);
            let index = if is_covered { index } else { index.max(floor.index) };
            (*floor, any) = (Floor { index, answer, source, has_leapt }, any || has_leapt);
        }
        any
    }

    fn make_room(&mut self) {
        while self.by_start.len() > SPANS_MAX {
            let mut spans = std::mem::take(&mut self.by_start).into_iter();
            while let Some((start, own)) = spans.next() {
                self.by_start.insert(start, spans.next().map_or(own, |(_, other)| own.join(other)));
            }
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let floors = lock(&self.0);
        let mut spans = Vec::from_iter(
            floors.by_start.iter().map(|(start, it)| (start, it.index, it.source, it.has_leapt)),
        );
        spans.dedup_by_key(|span| (span.1, span.2, span.3));
        let json = to_json(&spans);
        write!(
            f,
            "{PREFIX}{}",
            URL_SAFE_NO_PAD.encode([&crc32c::crc32c(&json).to_le_bytes()[..], &json].concat())
        )
    }
}

impl FromStr for Position {
    type Err = BadPosition;

    fn from_str(text: &str) -> Result<Position, BadPosition> {
        let bytes = text
            .strip_prefix(PREFIX)
            .filter(|text| text.len() <= TEXT_BYTES_MAX)
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok())
            .ok_or(BadPosition)?;
        let (_, json) = bytes
            .split_first_chunk()
            .filter(|(crc, json)| u32::from_le_bytes(**crc) == crc32c::crc32c(json))
            .ok_or(BadPosition)?;
        let spans: Vec<(Key, u64, Source, bool)> = serde_json::from_slice(json).map_err(|_| BadPosition)?;
        let by_start = spans
            .into_iter()
            .map(|(start, index, source, has_leapt)| (start, Floor { index, answer: 0, source, has_leapt }));
        Ok(Position(Arc::new(Mutex::new(Floors { by_start: by_start.collect(), answers: 0 }))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Source = Source((1, 0), 10);

    fn keys(start: &[u8], end: &[u8]) -> Keys {
        Keys { start: start.into(), end: Some(end.into()) }
    }

    #[test]
    fn parent_that_has_not_split_is_behind_its_child() {
        let position = Position::default();
        position.on_write(&keys(b"m", b"z"), FIRST, LogIndex(12));
        let position: Position = position.to_string().parse().unwrap();
        assert_eq!(position.on_read(&keys(b"a", b"z"), FIRST, LogIndex(9), None), Ok(false));
        assert_eq!(position.on_read(&keys(b"a", b"m"), FIRST, LogIndex(10), None), Ok(true));
        assert_eq!(position.on_read(&keys(b"a", b"m"), FIRST, LogIndex(9), None), Ok(false));
        assert_eq!(position.to_string().replace("p1.", "p1.A").parse::<Position>().err(), Some(BadPosition));
    }

    #[test]
    #[ignore = "long"]
    fn text_longer_than_that_of_any_position_is_refused() {
        for (spans, is_valid) in [(SPANS_MAX + 2, true), (SPANS_MAX + 64, false)] {
            let position = Position::default();
            for n in 0..spans as u64 {
                let source = Source((u64::MAX, u64::MAX), u64::MAX);
                let floor = Floor { index: u64::MAX - n, source, ..Floor::default() };
                lock(&position.0).by_start.insert(format!("{n:04096}").as_bytes().into(), floor);
            }
            assert_eq!(position.to_string().parse::<Position>().is_ok(), is_valid);
        }
    }

    #[test]
    fn confirmed_read_lowers_only_floors_from_before_it() {
        let (position, range) = (Position::default(), keys(b"a", b"m"));
        position.on_write(&Keys::default(), FIRST, LogIndex(900));
        let began = position.begin();
        assert_eq!(position.on_read(&range, FIRST, LogIndex(5), Some(began)), Ok(true));
        assert_eq!(position.on_read(&range, FIRST, LogIndex(5), None), Ok(true));
        let began = position.begin();
        position.on_write(&range, FIRST, LogIndex(7));
        assert_eq!(position.on_read(&range, FIRST, LogIndex(6), Some(began)), Ok(true));
        assert_eq!(position.on_read(&range, FIRST, LogIndex(6), None), Ok(false));
    }

    #[test]
    fn recovery_is_reported_once_even_after_a_write() {
        let (position, range) = (Position::default(), keys(b"a", b"m"));
        position.on_write(&range, FIRST, LogIndex(7));
        position.on_write(&range, FIRST, LogIndex(1 << 40));
        assert_eq!(position.on_read(&range, FIRST, LogIndex(1 << 40), None), Err(Error::PositionLost));
        assert_eq!(position.on_read(&range, FIRST, LogIndex(1 << 40), None), Ok(true));
    }

    #[test]
    fn other_history_keeps_only_floors_of_an_untouched_group() {
        let read_after = |source, index| {
            let position = Position::default();
            position.on_write(&Keys::default(), FIRST, LogIndex(1 << 41));
            let position: Position = position.to_string().parse().unwrap();
            let read = || position.on_read(&Keys::default(), source, LogIndex(index), Some(position.begin()));
            let first = read();
            assert_eq!(read(), Ok(true));
            first
        };
        assert_eq!(read_after(Source((1, 5), 10), (1 << 41) + 900), Ok(true));
        assert_eq!(read_after(Source((1, 0), 11), (1 << 41) + 900), Ok(true));
        let merged_back = Source((1, 6), 10);
        assert_eq!(read_after(merged_back, (1 << 41) + 900), Err(Error::PositionLost));
        let (emptied, recovered, restored) = (Source((1, 5), 11), Source((1, 5), 10), Source((2, 0), 10));
        for (source, index) in [(emptied, 4), (emptied, 1 << 41), (recovered, 1 << 40), (restored, 1 << 41)] {
            assert_eq!(read_after(source, index), Err(Error::PositionLost), "{source:?} at {index}");
        }
    }

    #[test]
    fn many_spans_stay_bounded_and_never_fall() {
        let (position, span) = (Position::default(), |n: u32| keys(&n.to_be_bytes(), &(n + 1).to_be_bytes()));
        (0..5_000).for_each(|n| position.on_write(&span(n), FIRST, LogIndex(u64::from(n % 97) + 2)));
        assert!(lock(&position.0).by_start.len() <= SPANS_MAX + 2);
        assert!(
            (0..5_000).all(
                |n| position.on_read(&span(n), FIRST, LogIndex(u64::from(n % 97) + 1), None) == Ok(false)
            )
        );
    }
}
