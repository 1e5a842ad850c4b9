//! The nodes' system clocks.

use super::state::Cluster;
use crate::clock::{MILLISECOND, Nanos};
use crate::counts::{Counts, Tally};

/// Initial wall-clock time, in Unix milliseconds.
const BEGINNING_MS: u64 = 1_767_225_600_000;

const HOUR_MS: u64 = 3_600_000;

/// No clock is further ahead than this, except by a step of a day.
pub(crate) const USUAL_ERROR_MS: u64 = 3 * HOUR_MS;

/// What the world knows about the system clocks.
#[derive(Default)]
pub(crate) struct WallClocks {
    /// All clocks show the true time from here on.
    are_right: bool,
    may_be_wrong: bool,
    wrong_starts: u32,
    corrections: u32,
}

impl WallClocks {
    /// Makes all clocks show the true time from here on.
    pub(crate) fn set_right(&mut self) {
        self.are_right = true;
    }

    pub(crate) fn note_correction(&mut self) {
        self.may_be_wrong = false;
        self.corrections += 1;
    }

    /// Whether nodes that have started with a stepped clock may still keep its time.
    pub(crate) fn may_be_wrong(&self) -> bool {
        self.may_be_wrong
    }

    /// How often a node has started with a stepped clock.
    pub(crate) fn wrong_starts(&self) -> u32 {
        self.wrong_starts
    }

    /// How often the operator has asked for a correction.
    pub(crate) fn corrections(&self) -> u32 {
        self.corrections
    }

    /// A node's system clock. Of every three nodes, one is an hour ahead and one stands still between jumps every four seconds.
    pub(crate) fn system_time(&self, now: Nanos, cluster: &Cluster, node: usize) -> u64 {
        let time = match cluster.nodes[node].id.0 % 3 {
            _ if self.are_right => true_time(now),
            0 => true_time(now) + HOUR_MS,
            1 => true_time(now) - now / MILLISECOND % 4_000,
            _ => true_time(now),
        };
        time.saturating_add_signed(cluster.nodes[node].wall_step_ms)
    }

    /// The reading from which a starting core takes its time.
    pub(crate) fn starting_time(
        &mut self,
        now: Nanos,
        cluster: &Cluster,
        reached: &mut Counts,
        node: usize,
    ) -> u64 {
        if cluster.nodes[node].wall_step_ms != 0 {
            reached.tally("starts with a stepped clock");
            self.may_be_wrong = true;
            self.wrong_starts += 1;
        }
        self.system_time(now, cluster, node)
    }
}

/// The true time of day in Unix milliseconds.
pub(crate) fn true_time(now: Nanos) -> u64 {
    BEGINNING_MS + now / MILLISECOND
}
