//! A script's CPU time limit.

use std::cell::Cell;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

/// The CPU time that a script may use. It blocks its core meanwhile.
///
/// A debug build gets more, because Lua and its bindings are compiled without optimisation.
pub(super) const SCRIPT_TIME: Duration = Duration::from_millis(if cfg!(debug_assertions) { 100 } else { 5 });

/// The number of search steps between clock checks.
const STEPS: u32 = 4_096;

/// Tracks the remaining CPU time. Time during which the thread is descheduled does not count.
#[derive(Debug, Default)]
pub(super) struct Clock {
    end: Cell<Duration>,
    steps: Cell<u32>,
}

impl Clock {
    pub(super) fn start(&self) {
        self.end.set(now() + SCRIPT_TIME);
        self.steps.set(0);
    }

    pub(super) fn is_over(&self) -> bool {
        now() > self.end.get()
    }

    /// Like [`Clock::step`], with an error if there is no time left.
    pub(super) fn check_step(&self) -> mlua::Result<()> {
        if self.step() { Ok(()) } else { Err(time_is_over()) }
    }

    /// Counts one step of a long operation. Returns whether there is time left.
    pub(super) fn step(&self) -> bool {
        let steps = self.steps.get() + 1;
        self.steps.set(steps % STEPS);
        steps < STEPS || !self.is_over()
    }
}

pub(super) fn time_is_over() -> mlua::Error {
    mlua::Error::runtime(format!("the script took more than {} ms", SCRIPT_TIME.as_millis()))
}

fn now() -> Duration {
    let now = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(now.tv_sec as u64, now.tv_nsec as u32)
}
