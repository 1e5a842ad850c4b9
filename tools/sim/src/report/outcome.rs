//! The results of runs.

use crate::check::Violation;
use crate::clock::Nanos;
use crate::counts::Counts;
use crate::plan::fault::Fault;
use crate::plan::inputs::Plan;
use crate::trace::TraceLine;

/// The result of minimisation.
#[derive(Clone, Debug)]
pub struct Minimised {
    /// The smallest run with the same failure.
    pub outcome: Outcome,
    /// Number of faults in the original run.
    pub faults_before: usize,
    /// Number of runs tried.
    pub runs: u32,
    /// Whether the search finished within its limit on runs.
    pub is_complete: bool,
}

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The plan.
    pub plan: Plan,
    /// The first violation, if any.
    pub broken: Option<Box<Violation>>,
    /// The trace hash, which is equal for equal plans.
    pub hash: u64,
    /// Time simulated.
    pub simulated: Nanos,
    /// Turns of all cores.
    pub turns: u64,
    /// Faults that took effect, by name.
    pub injected: Counts,
    /// Coverage counts, by path name.
    pub reached: Counts,
    /// The list of faults.
    pub faults: Vec<Fault>,
    /// On failure, the group's last events.
    pub story: Vec<TraceLine>,
    /// On failure, the group's state on each node.
    pub states: Vec<String>,
}
