//! What a client has written and seen, so that its reads never go back.
//!
//! A key's index only rises, through splits, merges and recoveries. So a position is an index for each span of keys, its *floor*, and
//! a replica may answer once it has applied that far. A floor that is too high costs only a read that the leader confirms, whose
//! index then replaces it. That lets a position stay small, and lets a write count for all keys that its range may have had.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use logdrive::LogIndex;
use logdrive::api::Error;

use crate::keys::{Key, Keys};
use crate::{lock, to_json};

/// With more spans, neighbours share the higher floor.
const SPANS_MAX: usize = 1024;
/// A recovery or a restore leaps further than this, and no log does by its entries.
const LEAP_MIN: u64 = 1 << 38;
const PREFIX: &str = "p1.";

/// What a client has written and seen. Reads [at a position](crate::RangeClient::at) never return anything older, from whichever replica.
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
    /// It has been carried into another history, and no read has said so yet.
    has_leapt: bool,
}

/// The moment at which a read began.
#[derive(Clone, Copy)]
pub(super) struct Began(u64);

impl Position {
    pub(super) fn begin(&self) -> Began {
        Began(lock(&self.0).answers)
    }

    pub(super) fn on_write(&self, keys: &Keys, index: LogIndex) {
        lock(&self.0).note(keys, index.0, None);
    }

    /// Takes a read of the state of `keys` at `index`, and returns whether it is recent enough. One that its leader has `confirmed` is.
    pub(super) fn on_read(
        &self,
        keys: &Keys,
        index: LogIndex,
        confirmed: Option<Began>,
    ) -> Result<bool, Error> {
        let floors = &mut *lock(&self.0);
        if confirmed.is_none() && floors.within(keys).any(|floor| floor.index > index.0) {
            return Ok(false);
        }
        if floors.note(keys, index.0, confirmed) {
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
    fn note(&mut self, keys: &Keys, index: u64, confirmed: Option<Began>) -> bool {
        self.answers += 1;
        let (answer, mut any) = (self.answers, false);
        for floor in self.within(keys) {
            let has_leapt =
                floor.has_leapt || (floor.index > 0 && index > floor.index.saturating_add(LEAP_MIN));
            let is_covered = confirmed.is_some_and(|began| floor.answer <= began.0);
            let index = if is_covered { index } else { index.max(floor.index) };
            (*floor, any) = (Floor { index, answer, has_leapt }, any || has_leapt);
        }
        any
    }

    fn make_room(&mut self) {
        while self.by_start.len() > SPANS_MAX {
            let mut spans = std::mem::take(&mut self.by_start).into_iter();
            while let Some((start, own)) = spans.next() {
                let other = spans.next().map_or(own, |(_, other)| other);
                let (low, index) = (own.index.min(other.index), own.index.max(other.index));
                // The lower one may be from before a recovery, which the higher would hide.
                let has_leapt = own.has_leapt || other.has_leapt || (low > 0 && index - low > LEAP_MIN);
                self.by_start.insert(start, Floor { index, answer: own.answer.max(other.answer), has_leapt });
            }
        }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let floors = lock(&self.0);
        let mut spans =
            Vec::from_iter(floors.by_start.iter().map(|(start, it)| (start, it.index, it.has_leapt)));
        spans.dedup_by_key(|span| (span.1, span.2));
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
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok())
            .ok_or(BadPosition)?;
        let (_, json) = bytes
            .split_first_chunk()
            .filter(|(crc, json)| u32::from_le_bytes(**crc) == crc32c::crc32c(json))
            .ok_or(BadPosition)?;
        let spans: Vec<(Key, u64, bool)> = serde_json::from_slice(json).map_err(|_| BadPosition)?;
        let by_start =
            spans.into_iter().map(|(start, index, has_leapt)| (start, Floor { index, answer: 0, has_leapt }));
        Ok(Position(Arc::new(Mutex::new(Floors { by_start: by_start.collect(), answers: 0 }))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(start: &[u8], end: &[u8]) -> Keys {
        Keys { start: start.into(), end: Some(end.into()) }
    }

    #[test]
    fn parent_that_has_not_split_is_behind_its_child() {
        let position = Position::default();
        position.on_write(&keys(b"m", b"z"), LogIndex(12));
        let position: Position = position.to_string().parse().unwrap();
        assert_eq!(position.on_read(&keys(b"a", b"z"), LogIndex(9), None), Ok(false));
        assert_eq!(position.on_read(&keys(b"a", b"m"), LogIndex(10), None), Ok(true));
        assert_eq!(position.on_read(&keys(b"a", b"m"), LogIndex(9), None), Ok(false));
        assert_eq!(position.to_string().replace("p1.", "p1.A").parse::<Position>().err(), Some(BadPosition));
    }

    #[test]
    fn confirmed_read_lowers_only_floors_from_before_it() {
        let (position, range) = (Position::default(), keys(b"a", b"m"));
        position.on_write(&Keys::default(), LogIndex(900));
        let began = position.begin();
        assert_eq!(position.on_read(&range, LogIndex(5), Some(began)), Ok(true));
        assert_eq!(position.on_read(&range, LogIndex(5), None), Ok(true));
        let began = position.begin();
        position.on_write(&range, LogIndex(7));
        assert_eq!(position.on_read(&range, LogIndex(6), Some(began)), Ok(true));
        assert_eq!(position.on_read(&range, LogIndex(6), None), Ok(false));
    }

    #[test]
    fn recovery_is_reported_once_even_after_a_write() {
        let (position, range) = (Position::default(), keys(b"a", b"m"));
        position.on_write(&range, LogIndex(7));
        position.on_write(&range, LogIndex(1 << 40));
        assert_eq!(position.on_read(&range, LogIndex(1 << 40), None), Err(Error::PositionLost));
        assert_eq!(position.on_read(&range, LogIndex(1 << 40), None), Ok(true));
    }

    #[test]
    fn many_spans_stay_bounded_and_never_fall() {
        let (position, span) = (Position::default(), |n: u32| keys(&n.to_be_bytes(), &(n + 1).to_be_bytes()));
        (0..5_000).for_each(|n| position.on_write(&span(n), LogIndex(u64::from(n % 97) + 2)));
        assert!(lock(&position.0).by_start.len() <= SPANS_MAX + 2);
        assert!(
            (0..5_000)
                .all(|n| position.on_read(&span(n), LogIndex(u64::from(n % 97) + 1), None) == Ok(false))
        );
    }
}
