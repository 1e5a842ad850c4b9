//! Shrinks a failing run: less time, fewer faults, a smaller cluster.
//!
//! Any subset of the numbered faults is a valid run. Removing one shifts later events, so two failures count
//! as the same if they violate the same assertion, or panic at the same source location.

use crate::check::Violation;
use crate::clock::MILLISECOND;
use crate::plan::fault::{Fault, FaultId};
use crate::plan::fault_set::FaultSet;
use crate::plan::inputs::{Plan, START, Size};
use crate::report::outcome::{Minimised, Outcome};

/// Maximum number of runs.
pub const RUNS_MAX: u32 = 600;

/// Identifies a failure across runs.
pub fn signature(broken: &Violation) -> String {
    match broken.what.rsplit_once("(at ") {
        Some((_, place)) => format!("{} ({place}", broken.assertion),
        None => broken.assertion.to_owned(),
    }
}

struct Minimiser<'a> {
    run: &'a mut dyn FnMut(&Plan) -> Outcome,
    on_progress: &'a mut dyn FnMut(&Outcome, u32),
    wanted: String,
    best: Outcome,
    runs: u32,
}

/// Shrinks a failed run. `run` executes a plan; `on_progress` receives each smaller failing run and the
/// number of runs so far. Returns `None` if the given run passed.
pub fn minimise(
    broken: &Outcome,
    run: &mut dyn FnMut(&Plan) -> Outcome,
    on_progress: &mut dyn FnMut(&Outcome, u32),
) -> Option<Minimised> {
    let wanted = signature(broken.broken.as_ref()?);
    let mut search = Minimiser { run, on_progress, wanted, best: broken.clone(), runs: 0 };
    search.cut_time();
    search.leave_out_faults();
    if search.shrink() {
        search.leave_out_faults();
    }
    search.cut_time();
    let (runs, outcome) = (search.runs, search.best);
    Some(Minimised { outcome, faults_before: broken.faults.len(), runs, is_complete: runs < RUNS_MAX })
}

impl Minimiser<'_> {
    /// Runs a plan, and keeps it as the best so far if it fails in the same way.
    fn breaks(&mut self, plan: &Plan) -> bool {
        if self.runs >= RUNS_MAX {
            return false;
        }
        self.runs += 1;
        let outcome = (self.run)(plan);
        let same = outcome.broken.as_ref().is_some_and(|broken| signature(broken) == self.wanted);
        if same {
            (self.on_progress)(&outcome, self.runs);
            self.best = outcome;
        }
        same
    }

    /// Ends the fault phase at the time of the failure.
    fn cut_time(&mut self) {
        let Some(broken) = &self.best.broken else { return };
        let ticks = broken.at.saturating_sub(START).div_ceil(MILLISECOND).max(1);
        if ticks < self.best.plan.ticks {
            let plan = Plan { ticks, ..self.best.plan.clone() };
            self.breaks(&plan);
        }
    }

    /// Applies delta debugging to the fault list, after dropping all faults later than the failure.
    fn leave_out_faults(&mut self) {
        let end = self.best.broken.as_ref().map_or(u64::MAX, |broken| broken.at);
        let ids = |faults: &[Fault]| faults.iter().map(|fault| fault.id).collect::<Vec<FaultId>>();
        let early: Vec<Fault> = self.best.faults.iter().filter(|fault| fault.at <= end).cloned().collect();
        if early.len() < self.best.faults.len() {
            self.breaks_with(&ids(&early));
        }
        if self.best.faults.is_empty() || self.breaks_with(&[]) {
            return;
        }
        let all = ids(&self.best.faults);
        let mut is_first = true;
        logdrive_wal::minimise(&all, |ids| {
            // The full list is already known to fail.
            std::mem::replace(&mut is_first, false) || self.breaks_with(ids)
        });
    }

    fn breaks_with(&mut self, ids: &[FaultId]) -> bool {
        let only = Some(FaultSet(ids.iter().copied().collect()));
        let plan = Plan { only, ..self.best.plan.clone() };
        self.breaks(&plan)
    }

    /// Finds the fewest nodes, cores, groups and clients that still fail. Returns true if any number shrank.
    fn shrink(&mut self) -> bool {
        let mut any = false;
        for size in Size::ALL {
            let now = self.best.plan.size(size);
            // Try small values one by one, then double.
            let mut value = size.least();
            while value < now {
                let mut plan = self.best.plan.clone();
                plan.override_size(size, value);
                if self.breaks(&plan) {
                    any = true;
                    break;
                }
                value = (value + 1).max(if value >= 8 { value * 2 } else { 0 });
            }
        }
        any
    }
}
