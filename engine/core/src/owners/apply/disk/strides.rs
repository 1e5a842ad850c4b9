//! Followers on a busy core apply in larger steps.
//!
//! A job costs several times as much as an entry, and with many groups it has only one. So once the followers of a core make many jobs,
//! each of them *rests* before its next one, unless something waits for it.

use std::collections::VecDeque;
use std::time::Duration;

use logdrive_shard::Moment;

/// How long a follower rests, if its core stays busy.
const REST: Duration = Duration::from_millis(400);
/// The period in which steps are counted. It is also the length of a rest while entries may leave the cache.
const PERIOD: Duration = Duration::from_millis(100);
/// Rests end together at this interval, so that their jobs share a commit.
const TICK: Duration = Duration::from_millis(2);
/// A core is busy while its followers get this many small steps in a period.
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
    /// Slots, each after the start of its rest.
    resting: VecDeque<(Moment, u32)>,
    counted_until: Moment,
    steps: u32,
    busy_until: Moment,
    /// The cache of entries is more than half full.
    pub(crate) is_cache_short: bool,
}

impl Strides {
    /// Whether a follower's small step has to wait.
    pub(crate) fn puts_off(&mut self, now: Moment, slot: u32, stride: &mut Stride) -> bool {
        if now >= self.counted_until {
            (self.counted_until, self.steps) = (now.after(PERIOD), 0);
        }
        self.steps = self.steps.saturating_add(1);
        if self.steps == BUSY_STEPS {
            self.busy_until = self.counted_until.after(PERIOD);
        }
        if stride.prompt_steps > 0 || now >= self.busy_until {
            stride.prompt_steps = stride.prompt_steps.saturating_sub(1);
            return false;
        }
        if !std::mem::replace(&mut stride.is_resting, true) {
            let shared = self.resting.back().map(|(start, _)| *start).filter(|start| start.after(TICK) > now);
            self.resting.push_back((shared.unwrap_or(now), slot));
        }
        true
    }

    pub(crate) fn pop_rested(&mut self, now: Moment) -> Option<u32> {
        let is_over = self.next_end() <= now;
        self.resting.pop_front_if(|_| is_over).map(|(_, slot)| slot)
    }

    #[inline]
    pub(crate) fn next_end(&self) -> Moment {
        let rest = if self.is_cache_short { PERIOD } else { REST };
        let end = |start: Moment| self.busy_until.clamp(start.after(PERIOD), start.after(rest));
        self.resting.front().map_or(Moment::NEVER, |(start, _)| end(*start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rests_are_long_only_while_the_core_is_busy_and_has_room() {
        for (is_cache_short, expected) in [(false, 1_000..1_100), (true, 3_000..3_600)] {
            let mut strides = Strides { is_cache_short, ..Strides::default() };
            let (mut groups, mut jobs) = (Vec::from_iter((0..160).map(|_| Stride::default())), 0);
            // 20,000 entries in two seconds, and then 200 ms without any.
            for step in 0..22_001_u32 {
                let now = Moment(u64::from(step) * 100_000);
                let rested = Vec::from_iter(std::iter::from_fn(|| strides.pop_rested(now)));
                rested.iter().for_each(|slot| groups[*slot as usize].end_rest());
                for slot in rested.into_iter().chain((step < 20_000).then_some(step % 160)) {
                    jobs += u32::from(!strides.puts_off(now, slot, &mut groups[slot as usize]));
                }
            }
            assert!(expected.contains(&jobs), "{jobs}");
            assert_eq!(strides.next_end(), Moment::NEVER);
        }
    }
}
