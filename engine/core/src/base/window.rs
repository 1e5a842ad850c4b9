//! Maps a group's cached log indexes to references into the entry cache.

use std::collections::VecDeque;

/// "None" for positions in slabs.
pub(crate) const NIL: u32 = u32::MAX;
/// The number of references stored inline in a window.
const INLINE: usize = 4;

/// The cached entries of one group: `first .. first + count`. A few references are stored inline; more spill into a queue.
#[derive(Debug)]
pub(crate) struct CacheWindow {
    first: u64,
    count: u32,
    /// Which queue of [`Spills`] holds the references, or `NIL`: inline.
    spill: u32,
    inline: [u32; INLINE],
}

impl Default for CacheWindow {
    fn default() -> CacheWindow {
        CacheWindow { first: 0, count: 0, spill: NIL, inline: [NIL; INLINE] }
    }
}

/// Queues for the references of windows that have outgrown their inline array.
#[derive(Debug, Default)]
pub(crate) struct Spills {
    queues: Vec<VecDeque<u32>>,
    free: Vec<u32>,
}

impl CacheWindow {
    /// The first cached index; `None` if nothing is.
    pub(crate) fn first(&self) -> Option<u64> {
        (self.count > 0).then_some(self.first)
    }

    /// Whether the entry at `index` is cached.
    pub(crate) fn contains(&self, index: u64) -> bool {
        index.wrapping_sub(self.first) < u64::from(self.count)
    }

    fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    /// The reference for `index`, which must be in the window.
    #[inline(always)]
    pub(crate) fn reference(&self, spills: &Spills, index: u64) -> u32 {
        if self.spill == NIL {
            self.inline[index as usize % INLINE]
        } else {
            spills.queues[self.spill as usize][(index - self.first) as usize]
        }
    }

    /// Adds the reference for the next entry of the group in `slot`.
    #[inline(always)]
    pub(crate) fn push(&mut self, spills: &mut Spills, slot: u32, index: u64, reference: u32) {
        if self.count == 0 {
            self.first = index;
        }
        assert_eq!(index, self.end(), "slot {slot}: entries are cached in order");
        if self.spill == NIL && self.count as usize == INLINE {
            self.spill(spills);
        }
        if self.spill == NIL {
            self.inline[self.end() as usize % INLINE] = reference;
        } else {
            spills.queues[self.spill as usize].push_back(reference);
        }
        self.count += 1;
    }

    /// Removes the first entry if it is before `index`, and returns its reference.
    #[inline(always)]
    pub(crate) fn pop_before(&mut self, spills: &mut Spills, index: u64) -> Option<u32> {
        if self.count == 0 || self.first >= index {
            return None;
        }
        let reference = self.reference(spills, self.first);
        if self.spill != NIL {
            spills.queues[self.spill as usize].pop_front();
        }
        self.first += 1;
        self.count -= 1;
        self.maybe_unspill(spills);
        Some(reference)
    }

    /// Removes the last entry if it is at or after `index`, and returns its reference.
    #[inline(always)]
    pub(crate) fn pop_from(&mut self, spills: &mut Spills, index: u64) -> Option<u32> {
        if self.count == 0 || self.end() <= index {
            return None;
        }
        let reference = self.reference(spills, self.end() - 1);
        if self.spill != NIL {
            spills.queues[self.spill as usize].pop_back();
        }
        self.count -= 1;
        self.maybe_unspill(spills);
        Some(reference)
    }

    /// Moves the references from the full inline array into a queue.
    #[inline(never)]
    fn spill(&mut self, spills: &mut Spills) {
        let spill = spills.free.pop().unwrap_or_else(|| {
            spills.queues.push(VecDeque::new());
            (spills.queues.len() - 1) as u32
        });
        let queue = &mut spills.queues[spill as usize];
        queue.extend((self.first..self.end()).map(|index| self.inline[index as usize % INLINE]));
        self.spill = spill;
    }

    /// Returns the queue of an empty window to the pool.
    #[inline(always)]
    fn maybe_unspill(&mut self, spills: &mut Spills) {
        if self.count == 0 && self.spill != NIL {
            spills.free.push(self.spill);
            self.spill = NIL;
        }
    }
}
