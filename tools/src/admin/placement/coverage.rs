//! Whether the catalog lists all the data, whichever way that is divided.

use std::fmt;

use logdrive::kv::slots::SLOTS;
use logdrive_catalog::{Catalog, GroupRecord};
use logdrive_server::base::output::count;
use logdrive_server::base::product::Keyspace;
use serde::Serialize;

/// What belongs to groups that have never reported to a catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Unindexed {
    #[serde(rename = "unindexed_slots")]
    Slots(usize),
    /// Spans of keys, each of one or more ranges.
    #[serde(rename = "unindexed_spans")]
    Spans(usize),
    /// Configured groups.
    #[serde(rename = "unindexed_groups")]
    Groups(usize),
}

impl Unindexed {
    pub(super) fn of(catalog: &Catalog, keyspace: Keyspace, configured: u64) -> Unindexed {
        let records = catalog.data_groups().map(|(_, record)| record);
        match keyspace {
            Keyspace::Slots => {
                Unindexed::Slots(usize::from(SLOTS).saturating_sub(records.map(|it| it.slots.len()).sum()))
            }
            Keyspace::Ranges => Unindexed::Spans(gaps(records.filter_map(bounds).collect())),
            Keyspace::Plain => Unindexed::Groups(
                (1..=configured).filter(|group| !catalog.groups.contains_key(group)).count(),
            ),
        }
    }

    pub(super) fn is_none(self) -> bool {
        matches!(self, Unindexed::Slots(0) | Unindexed::Spans(0) | Unindexed::Groups(0))
    }
}

impl fmt::Display for Unindexed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Unindexed::Slots(slots) => write!(f, "{slots} hash slots"),
            Unindexed::Spans(spans) => write!(f, "{} of keys", count(spans as u64, "span")),
            Unindexed::Groups(groups) => write!(f, "{}", count(groups as u64, "configured id")),
        }
    }
}

/// A first key, and the first key above unless there is none.
pub(super) type Bounds = (Vec<u8>, Option<Vec<u8>>);

/// A group's keys, or its hash slots as keys.
pub(super) fn bounds(record: &GroupRecord) -> Option<Bounds> {
    match (&record.keys, &record.slots) {
        (Some(keys), _) => Some((keys.start.to_vec(), keys.end.as_deref().map(<[u8]>::to_vec))),
        (None, slots) if slots.is_empty() => None,
        (None, slots) => Some((slots.start.to_be_bytes().into(), Some(slots.end.to_be_bytes().into()))),
    }
}

fn gaps(mut ranges: Vec<Bounds>) -> usize {
    ranges.sort_unstable();
    let (mut gaps, mut covered) = (0, Vec::new());
    for (start, end) in ranges {
        gaps += usize::from(start > covered);
        let Some(end) = end else { return gaps };
        covered = covered.max(end);
    }
    gaps + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_are_found_before_between_and_after_ranges() {
        let gaps = |ranges: &[(&str, Option<&str>)]| {
            gaps(ranges.iter().map(|&(start, end)| (start.into(), end.map(Into::into))).collect())
        };
        assert_eq!(gaps(&[("m", None), ("", Some("m"))]), 0);
        assert_eq!(gaps(&[]), 1);
        assert_eq!(gaps(&[("a", Some("c")), ("d", Some("f"))]), 3);
    }
}
