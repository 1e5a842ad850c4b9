//! A node's record of a log, and the loss of that log's files.
//!
//! Before each start, the log must pass the runtime's check. Then files are deleted from a copy, which must either be refused or have all
//! that was durable. The node starts from the original, as it would after the operator has put the files back.

use logdrive_shard::Random;
use logdrive_wal::{Extent, SimDevice};

use crate::check::{CheckResult, Violation};
use crate::clock::{Nanos, SECOND};
use crate::counts::{Counts, Tally};

/// The files that may be deleted are the last of the listing: the newest segments, those prepared after them, and the marks.
const NEWEST_FILES: usize = 6;

/// What the manifest says about one log. It lags as the real one does.
#[derive(Default)]
pub(crate) struct LogManifest {
    recorded: Extent,
    due: Nanos,
    durable_end: u64,
}

impl LogManifest {
    /// Follows a log that has opened or taken a turn.
    pub(crate) fn follow(&mut self, now: Nanos, extent: Extent) {
        self.durable_end = extent.end;
        if now >= self.due {
            (self.recorded, self.due) = (extent, now + SECOND);
        }
    }

    /// The log is about to open.
    pub(crate) fn reopen(&mut self) {
        (self.recorded, self.due) = (self.recorded.reopened(), 0);
    }

    /// Checks a stopped log on a disk that has never lied.
    pub(crate) fn check(&self, device: &SimDevice, seed: u64, reached: &mut Counts) -> CheckResult {
        let (copy, mut random) = (device.copy(seed), Random::new(seed));
        let check = || self.recorded.check(&mut copy.open()?);
        check()
            .map_err(|error| Violation::new("a whole log passes the check of a start", error.to_string()))?;
        let newest = copy.list().into_iter().rev().take(NEWEST_FILES).map(|(name, _)| name);
        let deleted: Vec<String> = newest.filter(|name| random.below(2) == 0 && copy.remove(name)).collect();
        // After an interrupted start, the seals prove nothing.
        let needed = if self.recorded.successor == 0 { self.recorded.end } else { self.durable_end };
        match check() {
            Ok(found) if found.end < needed => {
                let detail = format!(
                    "without {deleted:?} it passes and ends at {}, but {needed} was durable",
                    found.end
                );
                return Err(Violation::new("a log that has lost files is refused", detail));
            }
            Ok(_) => {}
            Err(_) => reached.tally("logs refused for deleted files"),
        }
        Ok(())
    }
}
