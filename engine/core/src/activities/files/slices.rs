//! Dividing the work on snapshot files into slices.
//!
//! Writing a frozen state, or building one from a file, costs about as much per key as applying it did. So it is done in slices, each for one
//! file or digest. A driver with a **stopwatch** runs slices between turns, after it has sent the turn's output. Such a slice ends when its time is up,
//! however fast the machine is. A [`Share`] decides when the next may start, depending on whether the core has other work. Without a stopwatch
//! (in a simulation) time stands still within a turn: there is one slice of `slice_bytes` per `slice_interval`.

use logdrive_shard::Moment;

use super::handler::FileHandler;
use crate::activities::snapshots::queries::is_seed;
use crate::base::buggify::TINY_SLICE;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::digests::OwedDigest;
use crate::owners::snapshots::jobs::{Install, SliceProgress, SliceTimer, Writing};
use crate::snapshot::Share;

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

    /// Runs a slice within the turn, if there is no stopwatch.
    pub(super) fn slice_in_turn(&mut self) {
        let slices = &self.snapshots.slices;
        if slices.timed.is_none() && self.snapshots.slice_wanted_at().max(slices.next) <= self.parts.now {
            self.snapshots.slices.next = self.parts.now.after(self.parts.settings.snapshots.slice_interval);
            self.run_slice(u64::MAX, || false);
        }
    }

    /// Works on one file or digest until nothing is left to do, `slice_bytes` are done, or the time is up.
    pub(super) fn run_slice(&mut self, step_max: u64, mut is_up: impl FnMut() -> bool) -> SliceProgress {
        let snapshots = &*self.snapshots;
        let (writings, files) =
            (snapshots.writings.len(), snapshots.writings.len() + snapshots.installs.len());
        let (first, all) = (snapshots.slices.turn, files + snapshots.digests.owed.len());
        let ready = (1..=all).map(|n| (first + n) % all).find(|&at| match at {
            _ if at < writings => snapshots.writings[at].wants_slice(),
            _ if at < files => snapshots.installs[at - writings].wants_slice(self.parts.now),
            _ => snapshots.digests.owed[at - files].wants_slice(),
        });
        // The child of a split serves nothing until its seed is written.
        let seed = snapshots
            .writings
            .iter()
            .position(|writing| writing.wants_slice() && is_seed(self.rafts, writing));
        let Some(at) = seed.or(ready) else { return SliceProgress::Over };
        self.snapshots.slices.turn = at;
        let mut left = u64::from(self.parts.settings.snapshots.slice_bytes.max(1));
        if self.parts.log.strikes(TINY_SLICE) {
            left = 1;
        }
        loop {
            let bytes_max = left.min(step_max) as usize;
            let step = match at {
                _ if at < writings => self.snapshot_handler().write_step(at, bytes_max),
                _ if at < files => self.install_handler().load_step(at - writings, bytes_max),
                _ => self.compare_handler().digest_step(at - files, bytes_max),
            };
            let SliceProgress::Done(bytes) = step else { return step };
            left = left.saturating_sub(bytes.max(1));
            if is_up() || left == 0 || step_max == u64::MAX {
                return step;
            }
        }
    }
}

/// Whether a timed slice is due.
pub(crate) fn wants_slice(snapshots: &Snapshots, foreground_at: Moment, now: Moment) -> bool {
    snapshots.slices.timed.as_ref().is_some_and(|timed| {
        snapshots.slice_wanted_at() <= now && timed.share.clone().grant(now, foreground_at).is_some()
    })
}
