//! The parts of a large pack in memory, with totals that make finding a position quick.

use std::collections::VecDeque;

use super::part::Part;

/// The parts per total. The largest pack then has a few hundred totals.
pub(super) const BLOCK_PARTS: usize = 128;

#[derive(Clone, Debug, Default)]
pub(super) struct Counted {
    parts: VecDeque<Part>,
    /// The items in each block of [`BLOCK_PARTS`] parts.
    totals: VecDeque<u32>,
    /// How many parts the first block lacks, so that a change at the front moves no other.
    offset: usize,
}

impl Counted {
    pub(super) fn new(parts: VecDeque<Part>) -> Counted {
        let mut totals = VecDeque::from(vec![0; parts.len().div_ceil(BLOCK_PARTS)]);
        parts.iter().enumerate().for_each(|(index, part)| totals[index / BLOCK_PARTS] += part.count);
        Counted { parts, totals, offset: 0 }
    }

    pub(super) fn parts(&self) -> &VecDeque<Part> {
        &self.parts
    }

    pub(super) fn update<R>(&mut self, index: usize, change: impl FnOnce(&mut Part) -> R) -> R {
        let (block, part) = (self.block_of(index), &mut self.parts[index]);
        self.totals[block] -= part.count;
        let result = change(part);
        self.totals[block] += part.count;
        result
    }

    pub(super) fn insert(&mut self, index: usize, part: Part) {
        if index == 0 {
            if self.offset == 0 {
                self.totals.push_front(0);
                self.offset = BLOCK_PARTS;
            }
            self.offset -= 1;
        }
        let (block, count) = (self.block_of(index), part.count);
        self.parts.insert(index, part);
        self.fit_totals();
        self.totals[block] += count;
        for later in if index == 0 { 0..0 } else { block + 1..self.totals.len() } {
            let moved = self.parts[self.start_of(later)].count;
            self.totals[later - 1] -= moved;
            self.totals[later] += moved;
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        let block = self.block_of(index);
        self.totals[block] -= self.parts[index].count;
        for later in if index == 0 { 0..0 } else { block + 1..self.totals.len() } {
            let moved = self.parts[self.start_of(later)].count;
            self.totals[later - 1] += moved;
            self.totals[later] -= moved;
        }
        self.parts.remove(index);
        self.offset += usize::from(index == 0);
        if self.offset == BLOCK_PARTS {
            self.totals.pop_front();
            self.offset = 0;
        }
        self.fit_totals();
    }

    /// Removes the whole parts among `items_max` items from `index` onwards, and returns their items and bytes. Does nothing if they
    /// are few. Removing many from the middle one by one would move all later parts each time.
    pub(super) fn remove_run(&mut self, index: usize, items_max: usize) -> Option<(usize, usize)> {
        let (mut end, mut items) = (index, 0);
        while let Some(part) = self.parts.get(end).filter(|part| items + part.count as usize <= items_max) {
            (end, items) = (end + 1, items + part.count as usize);
        }
        if end - index < BLOCK_PARTS {
            return None;
        }
        let bytes = self.parts.range(index..end).map(|part| part.items.len()).sum();
        // The rest ends up where single removals would leave it, each of which moves the shorter side.
        let len = self.parts.len();
        let front = len.saturating_sub(2 * index).min(end - index);
        let back = end - index - front;
        (0..index).rev().for_each(|at| self.parts.swap(at, at + front));
        (end..len).for_each(|at| self.parts.swap(at, at - back));
        self.parts.truncate(len - back);
        (0..front).for_each(|_| drop(self.parts.pop_front()));
        *self = Counted::new(std::mem::take(&mut self.parts));
        Some((items, bytes))
    }

    /// How many items come before a part.
    pub(super) fn items_before(&self, index: usize) -> usize {
        let block = self.block_of(index);
        let near: u32 = self.parts.range(self.start_of(block)..index).map(|part| part.count).sum();
        (self.totals.range(..block).sum::<u32>() + near) as usize
    }

    /// The part that holds the item at `position`, which is below `len`, and the number of items before it there.
    pub(super) fn locate(&self, position: usize, len: usize) -> (usize, usize) {
        let last = self.parts.len() - 1;
        if let Some(nth) = position.checked_sub(len - self.parts[last].count as usize) {
            return (last, nth);
        }
        let mut left = position as u32;
        let mut skip = |count: u32| left.checked_sub(count).inspect(|rest| left = *rest).is_some();
        let start = self.start_of(self.totals.iter().take_while(|total| skip(**total)).count());
        let index = start + self.parts.range(start..).take_while(|part| skip(part.count)).count();
        (index, left as usize)
    }

    fn block_of(&self, index: usize) -> usize {
        (index + self.offset) / BLOCK_PARTS
    }

    fn start_of(&self, block: usize) -> usize {
        (block * BLOCK_PARTS).saturating_sub(self.offset)
    }

    fn fit_totals(&mut self) {
        self.totals.resize((self.offset + self.parts.len()).div_ceil(BLOCK_PARTS), 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::mix;

    #[test]
    fn totals_follow_changes_anywhere() {
        let mut counted = Counted::default();
        for step in 0..6_000_u64 {
            let (random, parts) = (mix(step) as usize, counted.parts.len());
            let count = 1 + (random >> 8) as u32 % 5;
            let among = |len: usize| [0, len - 1, (random >> 16) % len][(random >> 4) % 3];
            // It grows for the first half, and then shrinks to nothing.
            match random % 8 {
                0 if parts > 0 => counted.update(among(parts), |part| part.count = count),
                kind if parts > 0 && kind < if step < 3_000 { 3 } else { 7 } => counted.remove(among(parts)),
                _ => counted.insert(among(parts + 1), Part { count, ..Part::default() }),
            }
            let before = |index| counted.parts.range(..index).map(|part| part.count as usize).sum::<usize>();
            let Some(index) = (random >> 32).checked_rem(counted.parts.len()) else { continue };
            let nth = step as usize % counted.parts[index].count as usize;
            assert_eq!(counted.items_before(index), before(index));
            assert_eq!(counted.locate(before(index) + nth, before(counted.parts.len())), (index, nth));
        }
    }
}
