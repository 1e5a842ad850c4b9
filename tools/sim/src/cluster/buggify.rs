//! A seeded [`logdrive_wal::Buggify`]: makes production code do less at a time, or act sooner, than usual.
//!
//! Each run draws which points fire and how often. Each boot of each core has its own random stream.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use logdrive_shard::Random;
use logdrive_wal::Point;

use crate::counts::{Counts, Marks, Tally};
use crate::machine::journal::lock;
use crate::plan::inputs::Plan;
use crate::random::{RandomPurpose, chance, stream};

/// The point that traps force to fire.
const CACHE_EMPTIED: &str = "cached entries given up";

/// Each point's name in production code, its name in the summary, and its usual odds (one in N).
pub const PLACES: [(&str, &str, u64); 8] = [
    ("log batches cut short", "buggify: log batches cut short", 3),
    ("replication windows of one", "buggify: replication windows of one", 2),
    ("appends of one entry", "buggify: appends of one entry", 2),
    ("early election timeouts", "buggify: early election timeouts", 4),
    ("slices of snapshots of one byte", "buggify: slices of snapshots of one byte", 4),
    (CACHE_EMPTIED, "buggify: cached entries given up", 6),
    ("one entry applied in a turn", "buggify: one entry applied in a turn", 2),
    ("one part of a snapshot in a turn", "buggify: one part of a snapshot in a turn", 2),
];

/// All points. The length of [`PLACES`] is part of its type, so that array never grows.
const POINTS: [(&str, &str, u64); 11] = {
    let [a, b, c, d, e, f, g, h] = PLACES;
    let bundles = ("snapshots in bundles", "buggify: snapshots in bundles", 2);
    [
        a,
        b,
        c,
        d,
        e,
        f,
        g,
        h,
        bundles,
        ("jumps over short distances", "buggify: jumps over short distances", 1),
        ("snapshots in place of fetched entries", "buggify: snapshots in place of fetched entries", 1),
    ]
};

/// Buggify state shared by all cores of a run.
#[derive(Debug)]
pub struct RunBuggify {
    seed: u64,
    /// The odds of each point (one in N); 0 disables it.
    one_in: [u64; POINTS.len()],
    is_on: Cell<bool>,
    /// Bit set of cores whose caches are emptied in every turn.
    cacheless_cores: Cell<u128>,
    struck: RefCell<[u64; POINTS.len()]>,
    pub(crate) marks: Marks,
}

impl RunBuggify {
    /// Draws a run's points. One run in three has none; the others enable about half.
    pub fn of(plan: &Plan, are_wanted: bool) -> Rc<RunBuggify> {
        let mut random = stream(plan.seed, RandomPurpose::Buggify, 0);
        let quiet = chance(&mut random, 3) || !are_wanted;
        let one_in = POINTS.map(|(.., mostly)| match random.below(6) {
            _ if quiet => 0,
            0 | 1 => mostly,
            2 => 10 * mostly,
            _ => 0,
        });
        let struck = RefCell::new([0; POINTS.len()]);
        Rc::new(RunBuggify {
            seed: plan.seed,
            one_in,
            is_on: Cell::new(true),
            cacheless_cores: Cell::new(0),
            struck,
            marks: Marks::default(),
        })
    }

    /// The state for one boot of a core.
    pub(crate) fn of_core(buggify: &Rc<RunBuggify>, core: usize, boot: u64) -> CoreBuggify {
        let random = stream(buggify.seed, RandomPurpose::Buggify, 1 + ((core as u64) << 32 | boot));
        CoreBuggify { buggify: Rc::clone(buggify), core, random }
    }

    /// Disables all points.
    pub(crate) fn end(&self) {
        self.is_on.set(false);
        self.cacheless_cores.set(0);
    }

    /// Keeps the caches of exactly these cores empty from now on.
    pub(crate) fn empty_caches(&self, cores: impl Iterator<Item = usize>) {
        self.cacheless_cores.set(cores.fold(0, |bits, core| bits | 1 << core));
    }

    /// Adds the points that fired, and the marks, to the coverage counts.
    pub(crate) fn count(&self, reached: &mut Counts) {
        for ((_, name, _), &count) in POINTS.iter().zip(self.struck.borrow().iter()) {
            reached.tally_by(name, count);
        }
        lock(&self.marks).iter().for_each(|(name, count)| reached.tally_by(name, *count));
    }
}

/// Buggify state of one core.
#[derive(Debug)]
pub struct CoreBuggify {
    buggify: Rc<RunBuggify>,
    core: usize,
    random: Random,
}

impl CoreBuggify {
    pub(crate) fn strikes(&mut self, point: Point) -> bool {
        let Some(place) = POINTS.iter().position(|(name, ..)| *name == point.0) else { return false };
        let one_in = self.buggify.one_in[place];
        if POINTS[place].0 == CACHE_EMPTIED && self.buggify.cacheless_cores.get() >> self.core & 1 == 1 {
            // Draw no random number, so that the other points are unaffected.
            self.buggify.struck.borrow_mut()[place] += 1;
            return true;
        }
        if one_in == 0 || !self.buggify.is_on.get() || !chance(&mut self.random, one_in) {
            return false;
        }
        self.buggify.struck.borrow_mut()[place] += 1;
        true
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `RunBuggify`")]
pub type Whims = RunBuggify;

#[doc(hidden)]
#[deprecated(note = "renamed to `CoreBuggify`")]
pub type CoreWhims = CoreBuggify;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::inputs::Profile;

    #[test]
    fn forced_fault_point_always_fires_on_selected_cores() {
        let buggify = RunBuggify::of(&Plan::new(Profile::Swarm, 1), false);
        let mut cores = [3, 4].map(|core| RunBuggify::of_core(&buggify, core, 1));
        let mut strikes = || cores.each_mut().map(|core| core.strikes(Point(CACHE_EMPTIED)));
        assert_eq!(strikes(), [false, false]);
        buggify.empty_caches(4..6);
        assert_eq!(strikes(), [false, true]);
        buggify.empty_caches(0..0);
        assert_eq!(strikes(), [false, false]);
    }

    #[test]
    fn fault_points_fire_by_seed_and_stop_after_fault_phase() {
        let strikes = |seed: u64| {
            let buggify = RunBuggify::of(&Plan::new(Profile::Swarm, seed), true);
            let mut core = RunBuggify::of_core(&buggify, 1, 1);
            let mut drawn: Vec<bool> = Vec::new();
            for (name, ..) in POINTS {
                drawn.extend((0..100).map(|_| core.strikes(Point(name))));
            }
            buggify.end();
            assert!(!POINTS.iter().any(|(name, ..)| (0..100).any(|_| core.strikes(Point(name)))));
            let mut counts = Counts::new();
            buggify.count(&mut counts);
            let struck = drawn.iter().filter(|struck| **struck).count() as u64;
            assert_eq!(counts.values().sum::<u64>(), struck);
            (drawn, counts)
        };
        let mut met = Counts::new();
        let mut quiet = 0;
        for seed in 0..40 {
            assert_eq!(strikes(seed), strikes(seed));
            let counts = strikes(seed).1;
            quiet += u32::from(counts.is_empty());
            met.extend(counts);
        }
        assert_eq!(met.len(), POINTS.len(), "{met:?}");
        assert!((4..30).contains(&quiet), "{quiet} of 40 without");
    }
}
