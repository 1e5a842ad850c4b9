//! Dividing the work on snapshot files into slices.
//!
//! Writing a frozen state, or building one from a file, costs about as much per key as applying it did. So it is done in slices, each for one
//! file or digest. A driver with a **stopwatch** runs slices between turns, after it has sent the turn's output. Such a slice ends when its time is up,
//! however fast the machine is. A [`Share`] decides when the next may start, depending on whether the core has other work. Without a stopwatch
//! (in a simulation) time stands still within a turn: there is one slice of `slice_bytes` per `slice_interval`.
//!
//! One slice per turn would starve snapshots on a core whose turns are long. So after such a turn, slices follow each other until they
//! have had their share of its time. That share grows as the log fills.

use std::time::Duration;

use logdrive_shard::Moment;

use super::handler::FileHandler;
use crate::activities::snapshots::queries::is_seed;
use crate::base::buggify::TINY_SLICE;
use crate::mutant;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::OwedDigest;
use crate::owners::snapshots::jobs::{Install, SliceProgress, SliceTimer, Writing};
use crate::owners::snapshots::schedule::time_after;
use crate::snapshot::Share;

/// Bytes between two readings of the stopwatch: a few microseconds of work.
const STEP_BYTES: u64 = 2 << 10;
/// The longest run of slices, unless a third of the heartbeat interval is shorter.
const RUN_MAX: Duration = Duration::from_millis(10);

impl Snapshots {
    /// When a slice next has work. An installation waits while the log has no room for it.
    pub(crate) fn slice_wanted_at(&self) -> Moment {
        let has_views = self.writings.iter().any(Writing::wants_slice)
            || self.digests.owed.iter().any(OwedDigest::wants_slice);
        let writes = has_views.then_some(Moment(0));
        let installs = self.installs.iter().filter_map(Install::wants_slice_at);
        writes.into_iter().chain(installs).min().unwrap_or(Moment::NEVER)
    }

    /// When the next slice is due, if the core last had other work at `foreground_at` and gets no more.
    pub(crate) fn next_slice(&self, foreground_at: Moment) -> Moment {
        let may = match &self.slices.timed {
            None => self.slices.next,
            Some(timed) => timed.share.due_at(foreground_at),
        };
        self.slice_wanted_at().max(may)
    }
}

impl FileHandler<'_> {
    /// Takes snapshot slices out of the turn.
    pub(crate) fn time_slices(&mut self, stopwatch: impl FnMut() -> Moment + 'static) {
        let settings = &self.parts.settings.snapshots;
        let share = Share::new(settings.slice_time, settings.slice_interval);
        self.snapshots.slices.timed = Some(SliceTimer { stopwatch: Box::new(stopwatch), share });
    }

    /// Runs the slices that are due between two turns.
    pub(crate) fn work_on_snapshots(&mut self, now: Moment) {
        self.parts.advance_clock(now);
        let Some(mut timed) = self.snapshots.slices.timed.take() else { return };
        if self.snapshots.slice_wanted_at() <= self.parts.now
            && let Some(granted) = timed.share.grant(self.parts.now, self.parts.foreground_at)
        {
            let (busy, urgency) =
                (self.parts.now.since(self.snapshots.slices.busy_since), self.urgency_permille());
            let run = time_after(busy, urgency, &self.parts.settings.snapshots);
            let run = run.min(RUN_MAX).min(self.parts.config.heartbeat_interval / 3);
            let is_run = run > granted && !mutant::ONE_SLICE_PER_TURN.on();
            let (began, allowed) = ((timed.stopwatch)(), if is_run { run } else { granted });
            let took = loop {
                let step = self.run_slice(STEP_BYTES, || (timed.stopwatch)().since(began) >= allowed);
                // Handing chunks to the disk is work as well.
                self.poll_store();
                // Finished work may have produced writes or messages, which need a turn.
                self.snapshots.more |= step == SliceProgress::Over || is_run;
                let took = (timed.stopwatch)().since(began);
                if !is_run || took >= allowed {
                    break took;
                }
                self.snapshot_handler().begin_due_snapshots();
                if self.snapshots.slice_wanted_at() > self.parts.now {
                    break took;
                }
            };
            // The turn has paid for a run. A pause repays an overrun, unless the log cannot wait.
            let (owed, ended) = (took.saturating_sub(allowed - granted), self.parts.now.after(took));
            timed.share.spend(if urgency > 0 { owed.min(granted) } else { owed });
            (self.snapshots.slices.busy_since, self.snapshots.slices.last_work) = (ended, ended);
        }
        self.snapshots.slices.timed = Some(timed);
    }

    /// How close the core's log, or that of a group which is being written, is to refusing writes.
    fn urgency_permille(&self) -> u64 {
        let snapshots = &*self.snapshots;
        let states = snapshots.writings.iter().map(|writing| &snapshots.groups[writing.slot as usize]);
        let groups =
            states.map(|state| snapshots.triggers.urgency_permille(state.log_bytes, state.file_bytes));
        let log = if self.parts.log.is_throttled() { 1000 } else { snapshots.reclaim.urgency_permille };
        groups.fold(log, u64::max)
    }

    /// Runs a slice within the turn, if there is no stopwatch.
    pub(super) fn slice_in_turn(&mut self) {
        let slices = &self.snapshots.slices;
        if slices.timed.is_none() && self.snapshots.slice_wanted_at().max(slices.next) <= self.parts.now {
            self.snapshots.slices.next = self.parts.now.after(self.parts.settings.snapshots.slice_interval);
            self.run_slice(u64::MAX, || false);
        }
    }

    /// Works on one file or digest until nothing is left to do, `slice_bytes` are done, or the time is up.
    fn run_slice(&mut self, step_max: u64, mut is_up: impl FnMut() -> bool) -> SliceProgress {
        let snapshots = &*self.snapshots;
        let (writings, files) =
            (snapshots.writings.len(), snapshots.writings.len() + snapshots.installs.len());
        let owed = &snapshots.digests.owed;
        let digest = rotation(snapshots.slices.digest_turn, owed.len()).find(|&at| owed[at].wants_slice());
        // All digests together count as one file, because writes may be waiting for a snapshot.
        let ready = rotation(snapshots.slices.turn, files + 1).find(|&at| match at {
            _ if at < writings => snapshots.writings[at].wants_slice(),
            _ if at < files => snapshots.installs[at - writings].wants_slice(self.parts.now),
            _ => digest.is_some(),
        });
        // The child of a split serves nothing until its seed is written.
        let seed = snapshots
            .writings
            .iter()
            .position(|writing| writing.wants_slice() && is_seed(self.rafts, writing));
        let Some(at) = seed.or(ready) else { return SliceProgress::Over };
        let digest = digest.filter(|_| at == files).unwrap_or(snapshots.slices.digest_turn);
        (self.snapshots.slices.turn, self.snapshots.slices.digest_turn) = (at, digest);
        let mut left = u64::from(self.parts.settings.snapshots.slice_bytes.max(1));
        if self.parts.log.strikes(TINY_SLICE) {
            left = 1;
        }
        loop {
            let bytes_max = left.min(step_max) as usize;
            let step = match at {
                _ if at < writings => self.snapshot_handler().write_step(at, bytes_max),
                _ if at < files => self.install_handler().load_step(at - writings, bytes_max),
                _ => self.compare_handler().digest_step(digest, bytes_max),
            };
            let SliceProgress::Done(bytes) = step else { return step };
            left = left.saturating_sub(bytes.max(1));
            if is_up() || left == 0 || step_max == u64::MAX {
                return step;
            }
        }
    }
}

/// The positions below `count`, beginning after `last`.
fn rotation(last: usize, count: usize) -> impl Iterator<Item = usize> {
    (1..=count).map(move |n| (last + n) % count)
}

/// Whether a timed slice is due.
pub(crate) fn wants_slice(snapshots: &Snapshots, foreground_at: Moment, now: Moment) -> bool {
    snapshots.slices.timed.as_ref().is_some_and(|timed| {
        snapshots.slice_wanted_at() <= now && timed.share.clone().grant(now, foreground_at).is_some()
    })
}
