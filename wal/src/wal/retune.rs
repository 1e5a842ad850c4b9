//! Changing options while the log is open.

use super::{Options, Wal};
use crate::disk::Disk;
use crate::format::BLOCK;

impl<D: Disk> Wal<D> {
    /// Takes the options for batches, reclaim and the scrub from `new`, and returns all that are now in force. Batches that exist keep
    /// their size. [`Wal::submit`] must follow.
    #[doc(hidden)]
    pub fn retune(&mut self, new: &Options, now_nanos: u64) -> &Options {
        let options = &mut self.options;
        options.writes_in_flight = new.writes_in_flight.max(1);
        options.batch_bytes_max = new.batch_bytes_max.max(BLOCK as u32);
        options.batch_bytes_min = new.batch_bytes_min;
        options.reclaim_bytes_per_s = new.reclaim_bytes_per_s;
        options.scrub_bytes_per_s = new.scrub_bytes_per_s;
        options.scrub_interval_s = new.scrub_interval_s;
        self.batch_bytes_peak = self.batch_bytes_peak.max(options.batch_bytes_max);
        self.scrub.set_pace(new.scrub_bytes_per_s, new.scrub_interval_s, now_nanos);
        &self.options
    }
}
