//! Splits for load: those that spread it, those that would not, and those that cannot happen.

use super::*;
use crate::account::{Hold, Lack};

impl World {
    /// Runs with the bytes and the load that `of` gives each cell at each step of ten ticks. Returns the number of splits.
    fn splits_under(&mut self, steps: usize, of: impl Fn(usize, usize) -> (u64, u64)) -> usize {
        self.halves_bytes = true;
        for step in 1..=steps {
            for cell in 0..CELLS {
                let (bytes, load) = of(step, cell);
                (self.bytes[cell + 1], self.load[cell + 1]) =
                    (self.bytes[cell] + bytes, self.load[cell] + load);
            }
            self.run(10);
        }
        self.done.iter().filter(|operation| operation.is_split()).count()
    }

    fn waits(&self) -> Vec<(Lack, Hold)> {
        self.schedule.waits.iter().flatten().map(|wait| (wait.lack, wait.hold)).collect()
    }
}

#[test]
fn appended_keys_split_only_for_their_size() {
    // Ascending, descending, and a queue that keeps only its latest keys.
    for (is_reversed, kept, splits) in [(false, CELLS, 2), (true, CELLS, 2), (false, 300, 1)] {
        let mut world = World::new(3, 0, 1);
        let written = |step: usize, cell: usize| {
            let age = (100 * step).checked_sub(if is_reversed { CELLS - cell } else { cell + 1 });
            age.filter(|age| *age < kept).map_or((0, 0), |age| (20_000, if age < 10 { 500 } else { 0 }))
        };
        assert_eq!(world.splits_under(45, written), splits);
        assert_eq!(world.waits(), [(Lack::Load, Hold::OneEnd)]);
    }
}

#[test]
fn keys_inserted_all_over_split_for_their_load() {
    let mut world = World::new(3, 0, 1);
    assert!(world.splits_under(9, |step, _| (200 * step as u64, 1)) >= 7);
}

#[test]
fn range_without_a_middle_is_named_until_it_shrinks() {
    let mut world = World::new(3, 0, 1);
    world.bytes[3_001..].fill(100 * MIB);
    world.run(1_000);
    assert_eq!(world.waits(), [(Lack::Split, Hold::NoKey)]);
    world.set_data(0);
    world.run(1_000);
    assert_eq!(world.waits(), []);
}
