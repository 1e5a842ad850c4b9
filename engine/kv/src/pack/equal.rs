//! Finding and removing the items that have a given value, from either end. Parts beyond the last hit are not read.

use std::sync::Arc;

use super::part::Part;
use super::{Item, PART_BYTES_MAX, Pack, read};

impl Pack {
    /// All items, the last one first.
    pub(crate) fn iter_from_end(&self) -> impl Iterator<Item = Item<'_>> {
        let parts = (0..self.parts.len()).rev().map(|index| Vec::from_iter(items(&self.parts[index])));
        parts.flat_map(|items| items.into_iter().rev().map(|(item, _)| item))
    }

    /// The positions of the items with this value among the last `looks`, from the end.
    pub(crate) fn positions_from_end(&self, value: &[u8], looks: usize) -> impl Iterator<Item = usize> {
        let (first, mut end) = (self.len.saturating_sub(looks), self.len);
        let parts = (0..self.parts.len()).rev().map_while(move |index| {
            let part = (end > first).then(|| &self.parts[index])?;
            end -= part.count as usize;
            let equal = items(part).zip(end..).filter(|((item, _), at)| *at >= first && item.value == value);
            Some(equal.map(|(_, position)| position).collect::<Vec<_>>())
        });
        parts.flat_map(|positions| positions.into_iter().rev())
    }

    /// Removes the first or the last `count_max` items with this value, and returns their number.
    pub(crate) fn remove_equal(&mut self, value: &[u8], count_max: usize, from_end: bool) -> usize {
        let mut removed = 0;
        for unvisited in (0..self.parts.len()).rev() {
            if removed == count_max {
                break;
            }
            let index = if from_end { unvisited } else { self.parts.len() - 1 - unvisited };
            let part = &self.parts[index];
            let found = items(part).filter(|(item, _)| item.value == value).count();
            let count = found.min(count_max - removed);
            if count == 0 {
                continue;
            }
            removed += count;
            let (first, mut kept) = (if from_end { found - count } else { 0 }, Vec::new());
            if count == part.count as usize {
                self.cut(index, 0..part.items.len(), count);
                continue;
            }
            kept.reserve_exact(part.items.len().min(PART_BYTES_MAX));
            let mut seen = 0;
            for (item, packed) in items(part) {
                let is_equal = item.value == value;
                if !(is_equal && (first..first + count).contains(&seen)) {
                    kept.extend_from_slice(packed);
                }
                seen += usize::from(is_equal);
            }
            if kept.len() < kept.capacity() / 2 {
                kept.shrink_to_fit();
            }
            self.len -= count;
            self.bytes -= part.items.len() - kept.len();
            let rest = Part { items: Arc::new(kept), count: part.count - count as u32 };
            self.parts.update(index, |part| *part = rest);
            // Only a part that was visited may be merged.
            if let Some(first) = if from_end { Some(index) } else { index.checked_sub(1) }
                && let Some(second) = self.parts.get(first + 1)
                && self.parts[first].items.len() + second.items.len() <= PART_BYTES_MAX / 2
            {
                self.merge_with_next(first);
            }
        }
        removed
    }
}

/// A part's items, each with its packed form.
fn items(part: &Part) -> impl Iterator<Item = (Item<'_>, &[u8])> {
    let mut rest = &part.items[..];
    std::iter::from_fn(move || {
        let (item, len) = (!rest.is_empty()).then(|| read(rest))?;
        Some((item, rest.split_off(..len)?))
    })
}
