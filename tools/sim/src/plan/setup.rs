//! What stays fixed during a run.

use logdrive::api::CoreSettings;

use super::inputs::Plan;
use super::shape::Shape;
use crate::clock::{MILLISECOND, Nanos, SECOND};

/// The plan of a run, and the parameters drawn from its seed.
pub(crate) struct Setup {
    pub(crate) plan: Plan,
    pub(crate) shape: Shape,
    pub(crate) settings: CoreSettings,
}

impl Setup {
    /// The time allowed for convergence after faults end.
    pub(crate) fn longest_heal(&self) -> Nanos {
        20 * self.election_max() + 10 * SECOND
    }

    /// The longest election timeout.
    pub(crate) fn election_max(&self) -> Nanos {
        (self.settings.shard.election_base + self.settings.shard.election_spread).as_nanos() as Nanos
    }

    /// The base election timeout.
    pub(crate) fn election_base(&self) -> Nanos {
        (self.settings.shard.election_base.as_nanos() as Nanos).max(MILLISECOND)
    }
}
