//! Dividing the work on snapshot files into slices.
//!
//! Writing a frozen state, or building one from a file, costs about as much per key as applying it did. So it is done in slices, each for one
//! file. A driver with a **stopwatch** runs slices between turns, after it has sent the turn's output. Such a slice ends when its time is up,
//! however fast the machine is. A [`Share`] decides when the next may start, depending on whether the core has other work. Without a stopwatch
//! (in a simulation) time stands still within a turn: there is one slice of `slice_bytes` per `slice_interval`.

use logdrive_shard::Moment;
use logdrive_wal::Disk;

use crate::api::StateMachine;
use crate::core::base::buggify::TINY_SLICE;
use crate::core::snapshots::Snapshots;
use crate::core::snapshots::jobs::{Install, SliceProgress, SliceTimer, Writing};
use crate::core::state::Core;
use crate::snapshot::Share;

/// Bytes between two readings of the stopwatch: a few microseconds of work.
const STEP_BYTES: u64 = 2 << 10;

impl<D: Disk, M: StateMachine> Core<D, M> {
    /// Takes snapshot slices out of the turn. The caller then runs them with [`Core::work_on_snapshots`], after it has delivered a
    /// turn's frames and answers. `stopwatch` must read the same clock that turns use.
    pub fn time_slices(&mut self, stopwatch: impl FnMut() -> Moment + 'static) {
        let settings = &self.parts.settings.snapshots;
        let share = Share::new(settings.slice_time, settings.slice_interval);
        self.snapshots.slices.timed = Some(SliceTimer { stopwatch: Box::new(stopwatch), share });
    }

    /// Whether [`Core::work_on_snapshots`] has a slice to run.
    pub fn wants_slice(&self, now: Moment) -> bool {
        self.snapshots.slices.timed.as_ref().is_some_and(|timed| {
            self.snapshots.slice_wanted_at() <= now
                && timed.share.clone().grant(now, self.foreground_at).is_some()
        })
    }

    /// Runs one slice of snapshot work, if one is due, until its time is up. The next turn sends the messages and writes that
    /// result.
    #[inline(never)]
    pub fn work_on_snapshots(&mut self, now: Moment) {
        self.advance_clock(now);
        let Some(mut timed) = self.snapshots.slices.timed.take() else { return };
        if self.snapshots.slice_wanted_at() <= self.parts.now
            && let Some(granted) = timed.share.grant(self.parts.now, self.foreground_at)
        {
            let began = (timed.stopwatch)();
            let step = self.slice(STEP_BYTES, || (timed.stopwatch)().since(began) >= granted);
            // Handing chunks to the disk is work as well.
            self.poll_store();
            // Finished work may have produced writes or messages, which need a turn.
            self.snapshots.more |= step == SliceProgress::Over;
            timed.share.spend((timed.stopwatch)().since(began));
        }
        self.snapshots.slices.timed = Some(timed);
    }

    /// Runs a slice within the turn, if there is no stopwatch.
    pub(super) fn slice_in_turn(&mut self) {
        let slices = &self.snapshots.slices;
        if slices.timed.is_none() && self.snapshots.slice_wanted_at().max(slices.next) <= self.parts.now {
            self.snapshots.slices.next = self.parts.now.after(self.parts.settings.snapshots.slice_interval);
            self.slice(u64::MAX, || false);
        }
    }

    /// Works on one file until nothing is left to do, `slice_bytes` are done, or the time is up.
    fn slice(&mut self, step_max: u64, mut is_up: impl FnMut() -> bool) -> SliceProgress {
        let snapshots = &self.snapshots;
        let (writings, all) = (snapshots.writings.len(), snapshots.writings.len() + snapshots.installs.len());
        let first = snapshots.slices.turn;
        let ready = (1..=all).map(|n| (first + n) % all).find(|&at| match at.checked_sub(writings) {
            None => snapshots.writings[at].wants_slice(),
            Some(at) => snapshots.installs[at].wants_slice(self.parts.now),
        });
        // The child of a split serves nothing until its seed is written.
        let seed =
            snapshots.writings.iter().position(|writing| writing.wants_slice() && self.is_seed(writing));
        let Some(at) = seed.or(ready) else { return SliceProgress::Over };
        self.snapshots.slices.turn = at;
        let mut left = u64::from(self.parts.settings.snapshots.slice_bytes.max(1));
        if self.parts.log.strikes(TINY_SLICE) {
            left = 1;
        }
        loop {
            let bytes_max = left.min(step_max) as usize;
            let step = match at.checked_sub(writings) {
                None => self.write_step(at, bytes_max),
                Some(at) => self.load_step(at, bytes_max),
            };
            let SliceProgress::Done(bytes) = step else { return step };
            left = left.saturating_sub(bytes.max(1));
            if is_up() || left == 0 || step_max == u64::MAX {
                return step;
            }
        }
    }
}

impl<D: Disk, M: StateMachine> Snapshots<D, M> {
    /// When a slice next has work. An installation waits while the log has no room for it.
    fn slice_wanted_at(&self) -> Moment {
        let writes = self.writings.iter().any(Writing::wants_slice).then_some(Moment(0));
        let installs = self.installs.iter().filter_map(Install::wants_slice_at);
        writes.into_iter().chain(installs).min().unwrap_or(Moment::NEVER)
    }

    /// When the next slice is due, if the core last had other work at `foreground_at` and gets no more.
    pub(super) fn next_slice(&self, foreground_at: Moment) -> Moment {
        let may = match &self.slices.timed {
            None => self.slices.next,
            Some(timed) => timed.share.due_at(foreground_at),
        };
        self.slice_wanted_at().max(may)
    }
}
