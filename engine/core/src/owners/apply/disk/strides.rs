//! Followers on a busy core apply in larger steps.
//!
//! A job costs several times as much as an entry, and with many groups it has only one. So once the followers of a core make many jobs,
//! each of them *rests* before its next one, unless something waits for it.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::Moment;

/// How long a follower rests.
const REST: Duration = Duration::from_millis(100);
/// Rests end together at this interval, so that their jobs share a commit.
const TICK: Duration = Duration::from_millis(2);
/// A core is busy while its followers get this many small steps in the time of a rest.
const BUSY_STEPS: u32 = 256;
/// A step of this size is worth its job.
pub(crate) const STEP_ENTRIES: u64 = 32;
pub(crate) const STEP_BYTES: u64 = 64 << 10;

/// A group's part.
#[derive(Default)]
pub(crate) struct Stride {
    /// It is in the queue.
    pub(crate) is_resting: bool,
    /// This many of its next small steps do not wait.
    prompt_steps: u8,
}

impl Stride {
    /// Returns whether the group may have put off entries.
    #[inline]
    pub(crate) fn on_read(&mut self) -> bool {
        self.prompt_steps = u8::MAX;
        self.is_resting
    }

    pub(crate) fn end_rest(&mut self) {
        (self.is_resting, self.prompt_steps) = (false, self.prompt_steps.max(1));
    }
}

/// A core's part.
#[derive(Default)]
pub(crate) struct Strides {
    /// Slots, each after the end of its rest.
    resting: VecDeque<(Moment, u32)>,
    counted_until: Moment,
    steps: u32,
    busy_until: Moment,
}

impl Strides {
    /// Whether a follower's small step has to wait.
    pub(crate) fn puts_off(&mut self, now: Moment, slot: u32, stride: &mut Stride) -> bool {
        if now >= self.counted_until {
            (self.counted_until, self.steps) = (now.after(REST), 0);
        }
        self.steps = self.steps.saturating_add(1);
        if self.steps == BUSY_STEPS {
            self.busy_until = self.counted_until.after(REST);
        }
        if stride.prompt_steps > 0 || now >= self.busy_until {
            stride.prompt_steps = stride.prompt_steps.saturating_sub(1);
            return false;
        }
        if !std::mem::replace(&mut stride.is_resting, true) {
            let shared =
                self.resting.back().map(|(end, _)| *end).filter(|end| end.after(TICK) > now.after(REST));
            self.resting.push_back((shared.unwrap_or(now.after(REST)), slot));
        }
        true
    }

    pub(crate) fn pop_rested(&mut self, now: Moment) -> Option<u32> {
        self.resting.pop_front_if(|(end, _)| *end <= now).map(|(_, slot)| slot)
    }

    #[inline]
    pub(crate) fn next_end(&self) -> Moment {
        self.resting.front().map_or(Moment::NEVER, |(end, _)| *end)
    }
}
