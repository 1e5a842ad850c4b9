//! Counts of faults that struck and of paths that were reached.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// Counts of what happened, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// The cases that were reached inside a core or a check, which cannot change the world.
pub(crate) type Marks = Arc<Mutex<Counts>>;

/// Adds to [`Counts`].
pub(crate) trait Tally {
    /// Adds `times` to a count. Zero creates no entry.
    fn tally_by(&mut self, what: &'static str, times: u64);

    fn tally(&mut self, what: &'static str) {
        self.tally_by(what, 1);
    }
}

impl Tally for Counts {
    fn tally_by(&mut self, what: &'static str, times: u64) {
        if times > 0 {
            *self.entry(what).or_default() += times;
        }
    }
}
