//! Which writes the rows of a copy already show.

use std::fmt;

use logdrive_rows::wire::spans::{Bounds, Part};

/// The index of keys that have yet to be read.
const UNREAD: u64 = u64::MAX;
/// Ends its text, which comes before the token of the lower level.
pub(crate) const SEPARATOR: char = '~';

/// The first key of each part, ascending, and the index at which it was read. That is 0 once the feed has passed it, and before the first part.
#[derive(Clone, Debug, Default)]
pub(crate) struct Copied(Vec<(Vec<u8>, u64)>);

impl Copied {
    pub(crate) fn begin(from: &[u8]) -> Copied {
        Copied(vec![(from.to_vec(), UNREAD)])
    }

    /// Where the next part begins.
    pub(crate) fn unread(&self) -> Option<&[u8]> {
        self.0.last().filter(|(_, index)| *index == UNREAD).map(|(from, _)| &from[..])
    }

    /// Records the next part of a span that has this end.
    pub(crate) fn add(&mut self, part: &Part, end: Option<&[u8]>) {
        self.0.pop();
        self.0.push((part.from.clone(), part.index));
        self.0.extend(part.next(end).map(|from| (from, UNREAD)));
    }

    /// Whether the rows lack the write to `key` at `index`.
    pub(crate) fn lacks(&self, key: &[u8], index: u64) -> bool {
        self.0[..self.0.partition_point(|(from, _)| **from <= *key)].last().is_none_or(|it| it.1 < index)
    }

    /// The stretches of `bounds` that lack the write at `index`.
    pub(crate) fn lacking<'a>(&'a self, bounds: Bounds<'a>, index: u64) -> Vec<Bounds<'a>> {
        let mut stretches: Vec<Bounds<'a>> = Vec::new();
        let parts = self.parts().filter(|(_, read_at)| *read_at < index);
        for part in parts.filter_map(|(part, _)| part.overlap(bounds)) {
            match stretches.last_mut() {
                Some(last) if last.end == Some(part.from) => last.end = part.end,
                _ => stretches.push(part),
            }
        }
        stretches
    }

    /// Without the indexes that no longer matter.
    pub(crate) fn pruned(&self, has_passed: impl Fn(Bounds<'_>, u64) -> bool) -> Copied {
        let parts = self
            .parts()
            .map(|(part, index)| (part.from.to_vec(), if has_passed(part, index) { 0 } else { index }));
        let mut last = 0;
        Copied(parts.filter(|(_, index)| std::mem::replace(&mut last, *index) != *index).collect())
    }

    fn parts(&self) -> impl Iterator<Item = (Bounds<'_>, u64)> {
        let starts = self.0.iter().map(|(from, index)| (&from[..], *index));
        let ends = starts.clone().map(|(end, _)| Some(end)).chain([None]);
        [(&[][..], 0)]
            .into_iter()
            .chain(starts)
            .zip(ends)
            .map(|((from, index), end)| (Bounds { from, end }, index))
    }

    pub(crate) fn parse(text: &str) -> Option<Copied> {
        let part = |text: &str| {
            let (hex, index) = text.split_once('.')?;
            let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(hex.get(at..at + 2)?, 16).ok());
            Some((bytes.collect::<Option<Vec<u8>>>()?, index.parse().ok()?))
        };
        let parts: Vec<_> = text.split_terminator(SEPARATOR).map(part).collect::<Option<_>>()?;
        parts.is_sorted_by(|a, b| a.0 < b.0 && a.1 != UNREAD).then_some(Copied(parts))
    }
}

impl fmt::Display for Copied {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(from, index)| {
            from.iter().try_for_each(|byte| write!(f, "{byte:02x}"))?;
            write!(f, ".{index}{SEPARATOR}")
        })
    }
}
