//! The parts of a very large pack in memory. Cloning, changing and dropping it take time for each block, not for each part.

use std::cell::RefCell;
use std::marker::PhantomData;
use std::rc::Rc;
use std::sync::Arc;

use super::part::Part;

/// A block with more parts is split.
const BLOCK_PARTS_MAX: usize = 512;
/// Up to this many blocks are freed at once.
const FREED_BLOCKS_MAX: usize = 8;

#[derive(Clone, Debug)]
pub(super) struct Blocks {
    /// Copied on write. Invariant: none is empty.
    blocks: Vec<Arc<Vec<Part>>>,
    /// What comes before each block, and then the total.
    starts: Vec<Totals>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    parts: usize,
    items: usize,
    bytes: usize,
}

impl Totals {
    fn of(part: &Part) -> Totals {
        Totals { parts: 1, items: part.count as usize, bytes: part.items.len() }
    }

    fn changed(self, less: Totals, more: Totals) -> Totals {
        Totals {
            parts: self.parts + more.parts - less.parts,
            items: self.items + more.items - less.items,
            bytes: self.bytes + more.bytes - less.bytes,
        }
    }
}

impl Blocks {
    pub(super) fn new(parts: impl Iterator<Item = Part>) -> Blocks {
        let mut blocks = Blocks { blocks: Vec::new(), starts: vec![Totals::default()] };
        parts.for_each(|part| blocks.insert(blocks.len(), part));
        blocks
    }

    pub(super) fn len(&self) -> usize {
        self.starts[self.blocks.len()].parts
    }

    pub(super) fn get(&self, index: usize) -> Option<&Part> {
        let (block, at) = self.find(index);
        self.blocks.get(block)?.get(at)
    }

    pub(super) fn update<R>(&mut self, index: usize, change: impl FnOnce(&mut Part) -> R) -> R {
        let (block, at) = self.find(index);
        let part = &mut Arc::make_mut(&mut self.blocks[block])[at];
        let (before, result, after) = (Totals::of(part), change(part), Totals::of(part));
        if (before.items, before.bytes) != (after.items, after.bytes) {
            self.recount(block, before, after);
        }
        result
    }

    pub(super) fn insert(&mut self, index: usize, part: Part) {
        let (mut block, mut at) = self.find(index);
        if block == self.blocks.len() {
            match self.blocks.last().filter(|last| last.len() < BLOCK_PARTS_MAX) {
                Some(last) => (block, at) = (block - 1, last.len()),
                None => {
                    self.blocks.push(Arc::default());
                    self.starts.push(self.starts[block]);
                }
            }
        }
        self.recount(block, Totals::default(), Totals::of(&part));
        let parts = Arc::make_mut(&mut self.blocks[block]);
        parts.insert(at, part);
        if parts.len() > BLOCK_PARTS_MAX {
            let behind = parts.split_off(BLOCK_PARTS_MAX / 2);
            parts.shrink_to(BLOCK_PARTS_MAX);
            let start = parts
                .iter()
                .fold(self.starts[block], |sum, part| sum.changed(Totals::default(), Totals::of(part)));
            self.blocks.insert(block + 1, Arc::new(behind));
            self.starts.insert(block + 1, start);
        }
    }

    pub(super) fn remove(&mut self, index: usize) {
        let (block, at) = self.find(index);
        let part = Arc::make_mut(&mut self.blocks[block]).remove(at);
        self.recount(block, Totals::of(&part), Totals::default());
        let is_joined = |next: &Arc<Vec<Part>>| self.blocks[block].len() + next.len() <= BLOCK_PARTS_MAX / 2;
        if self.blocks[block].is_empty() {
            self.blocks.remove(block);
            self.starts.remove(block);
        } else if self.blocks.get(block + 1).is_some_and(is_joined) {
            let next = Arc::unwrap_or_clone(self.blocks.remove(block + 1));
            Arc::make_mut(&mut self.blocks[block]).extend(next);
            self.starts.remove(block + 1);
        }
    }

    /// Removes the whole blocks among `items_max` items from `index` onwards, if one begins there. Returns their items and bytes.
    pub(super) fn remove_run(&mut self, index: usize, items_max: usize) -> Option<(usize, usize)> {
        let (first, 0) = self.find(index) else { return None };
        let start = self.starts[first];
        let last = self.starts.partition_point(|end| end.items <= start.items + items_max) - 1;
        let end = (last > first).then(|| self.starts[last])?;
        free(self.blocks.drain(first..last));
        self.starts.drain(first + 1..=last);
        self.recount(first, end, start);
        Some((end.items - start.items, end.bytes - start.bytes))
    }

    pub(super) fn partition_point(&self, is_before: impl Fn(&Part) -> bool) -> usize {
        let block = self.blocks.partition_point(|block| is_before(&block[0])).checked_sub(1);
        block.map_or(0, |block| self.starts[block].parts + self.blocks[block].partition_point(is_before))
    }

    /// How many items come before a part.
    pub(super) fn items_before(&self, index: usize) -> usize {
        let (block, at) = self.find(index);
        let near = self.blocks.get(block).map_or(&[][..], |parts| &parts[..at]);
        self.starts[block].items + near.iter().map(|part| part.count as usize).sum::<usize>()
    }

    /// The part that holds the item at `position`, which exists, and the number of items before it there.
    pub(super) fn locate(&self, position: usize) -> (usize, usize) {
        let block = self.starts.partition_point(|start| start.items <= position) - 1;
        let mut left = position - self.starts[block].items;
        let skips =
            |part: &&Part| left.checked_sub(part.count as usize).inspect(|rest| left = *rest).is_some();
        (self.starts[block].parts + self.blocks[block].iter().take_while(skips).count(), left)
    }

    /// The block of a part, and its place there. Behind the last part, the block does not exist.
    fn find(&self, index: usize) -> (usize, usize) {
        let block = self.starts.partition_point(|start| start.parts <= index) - 1;
        (block, index - self.starts[block].parts)
    }

    /// Call this when a block has changed.
    fn recount(&mut self, block: usize, less: Totals, more: Totals) {
        self.starts[block + 1..].iter_mut().for_each(|start| *start = start.changed(less, more));
    }
}

impl Drop for Blocks {
    fn drop(&mut self) {
        free(self.blocks.drain(..));
    }
}

thread_local! {
    /// The number of [`Sweeper`]s on this thread, and the blocks that are left to them.
    static DEFERRED: RefCell<(usize, Vec<Vec<Part>>)> = const { RefCell::new((0, Vec::new())) };
}

fn free(blocks: impl Iterator<Item = Arc<Vec<Part>>>) {
    let mut unshared: Vec<_> = blocks.filter_map(Arc::into_inner).collect();
    if unshared.len() > FREED_BLOCKS_MAX {
        with_deferred(|sweepers, deferred| {
            if *sweepers > 0 {
                deferred.append(&mut unshared);
            }
        });
    }
}

/// Does nothing on a thread that is ending.
fn with_deferred<R: Default>(call: impl FnOnce(&mut usize, &mut Vec<Vec<Part>>) -> R) -> R {
    let result = DEFERRED.try_with(|state| {
        let (sweepers, deferred) = &mut *state.borrow_mut();
        call(sweepers, deferred)
    });
    result.unwrap_or_default()
}

/// While one exists, its thread leaves the freeing of many blocks to it. A command, a view, a load or a draft may be the last to hold a
/// pack, and none of them may stall a core with a million parts.
pub(crate) struct Sweeper(PhantomData<Rc<()>>);

impl Sweeper {
    pub(crate) fn is_idle(&self) -> bool {
        with_deferred(|_, deferred| deferred.len()) == 0
    }

    /// Frees a block. Returns false if there was none.
    pub(crate) fn sweep(&mut self) -> bool {
        with_deferred(|_, deferred| deferred.pop()).is_some()
    }
}

impl Default for Sweeper {
    fn default() -> Sweeper {
        with_deferred(|sweepers, _| *sweepers += 1);
        Sweeper(PhantomData)
    }
}

impl Drop for Sweeper {
    fn drop(&mut self) {
        with_deferred(|sweepers, deferred| {
            *sweepers -= 1;
            if *sweepers == 0 {
                *deferred = Vec::new();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest::mix;

    #[test]
    fn blocks_match_a_list_and_clones_are_independent() {
        let part = |id: usize| Part { items: Arc::new(vec![0; id % 7]), count: 1 + id as u32 % 5 };
        let shape = |part: &Part| (part.count as usize, part.items.len());
        let all = |blocks: &Blocks| Vec::from_iter((0..).map_while(|index| blocks.get(index)).map(shape));
        let mut blocks = Blocks::new((0..2_000).map(part));
        let mut model = all(&blocks);
        let (clone, original) = (blocks.clone(), model.clone());
        for step in 0..40_000 {
            let (random, len) = (mix(step) as usize, model.len());
            let among = |len: usize| [0, len - 1, (random >> 16) % len][(random >> 4) % 3];
            // It grows for the first half, and then shrinks to nothing.
            match random % 8 {
                0 if len > 0 => {
                    blocks.update(among(len), |old| *old = part(random));
                    model[among(len)] = shape(&part(random));
                }
                1 if step % 1_000 < 4 => {
                    let index = blocks.starts[among(blocks.starts.len())].parts;
                    let removed = blocks.remove_run(index, 2_000).unwrap_or_default();
                    let parts = model.drain(index..index + len - blocks.len());
                    assert_eq!(parts.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1)), removed);
                    assert!(removed.0 <= 2_000);
                }
                kind if len > 0 && kind < if step < 20_000 { 3 } else { 7 } => {
                    blocks.remove(among(len));
                    model.remove(among(len));
                }
                _ => {
                    blocks.insert(among(len + 1), part(random));
                    model.insert(among(len + 1), shape(&part(random)));
                }
            }
            let Some(index) = (random >> 32).checked_rem(model.len()) else { continue };
            let (before, nth) = (model[..index].iter().map(|part| part.0).sum(), random % model[index].0);
            assert_eq!((blocks.items_before(index), blocks.locate(before + nth)), (before, (index, nth)));
            assert!(step % 500 > 0 || all(&blocks) == model);
        }
        assert_eq!(all(&clone), original);
    }
}
