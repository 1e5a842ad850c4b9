//! Dividing the work on snapshot files into slices.
//!
//! Writing a frozen state, or building one from a file, costs about as much per key as applying it did. So it is done in slices, each for one
//! file. A driver with a **stopwatch** runs slices between turns, after it has sent the turn's output. Such a slice ends when its time is up,
//! however fast the machine is. A [`Share`] decides when the next may start, depending on whether the core has other work. Without a stopwatch
//! (in a simulation) time stands still within a turn: there is one slice of `slice_bytes` per `slice_interval`.

use logdrive_shard::Moment;

use super::load_room::load_step;
use super::queries::is_seed;
use super::writing::write_step;
use crate::base::buggify::TINY_SLICE;
use crate::host::Host;
use crate::owners::snapshots::Snapshots;
use crate::owners::snapshots::jobs::{Install, SliceProgress, SliceTimer, Writing};
use crate::parts::Parts;
use crate::snapshot::Share;
use crate::states::States;

impl Snapshots {
    /// When a slice next has work. An installation waits while the log has no room for it.
    pub(super) fn slice_wanted_at(&self) -> Moment {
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

/// Takes snapshot slices out of the turn.
pub(crate) fn time_slices(
    parts: &Parts,
    snapshots: &mut Snapshots,
    stopwatch: impl FnMut() -> Moment + 'static,
) {
    let settings = &parts.settings.snapshots;
    let share = Share::new(settings.slice_time, settings.slice_interval);
    snapshots.slices.timed = Some(SliceTimer { stopwatch: Box::new(stopwatch), share });
}

/// Whether a timed slice is due.
pub(crate) fn wants_slice(snapshots: &Snapshots, foreground_at: Moment, now: Moment) -> bool {
    snapshots.slices.timed.as_ref().is_some_and(|timed| {
        snapshots.slice_wanted_at() <= now && timed.share.clone().grant(now, foreground_at).is_some()
    })
}

/// Runs a slice within the turn, if there is no stopwatch.
pub(super) fn slice_in_turn(host: &mut Host, states: &mut States) {
    let slices = &states.snapshots.slices;
    if slices.timed.is_none() && states.snapshots.slice_wanted_at().max(slices.next) <= host.parts.now {
        states.snapshots.slices.next = host.parts.now.after(host.parts.settings.snapshots.slice_interval);
        run_slice(host, states, u64::MAX, || false);
    }
}

/// Works on one file until nothing is left to do, `slice_bytes` are done, or the time is up.
pub(super) fn run_slice(
    host: &mut Host,
    states: &mut States,
    step_max: u64,
    mut is_up: impl FnMut() -> bool,
) -> SliceProgress {
    let snapshots = &states.snapshots;
    let (writings, all) = (snapshots.writings.len(), snapshots.writings.len() + snapshots.installs.len());
    let first = snapshots.slices.turn;
    let ready = (1..=all).map(|n| (first + n) % all).find(|&at| match at.checked_sub(writings) {
        None => snapshots.writings[at].wants_slice(),
        Some(at) => snapshots.installs[at].wants_slice(host.parts.now),
    });
    // The child of a split serves nothing until its seed is written.
    let seed =
        snapshots.writings.iter().position(|writing| writing.wants_slice() && is_seed(&host.rafts, writing));
    let Some(at) = seed.or(ready) else { return SliceProgress::Over };
    states.snapshots.slices.turn = at;
    let mut left = u64::from(host.parts.settings.snapshots.slice_bytes.max(1));
    if host.parts.log.strikes(TINY_SLICE) {
        left = 1;
    }
    loop {
        let bytes_max = left.min(step_max) as usize;
        let step = match at.checked_sub(writings) {
            None => write_step(
                &mut host.parts,
                &host.rafts,
                &mut states.machine,
                &states.guard,
                &mut states.snapshots,
                at,
                bytes_max,
            ),
            Some(at) => load_step(host, states, at, bytes_max),
        };
        let SliceProgress::Done(bytes) = step else { return step };
        left = left.saturating_sub(bytes.max(1));
        if is_up() || left == 0 || step_max == u64::MAX {
            return step;
        }
    }
}
