//! How fast a group applies. An appended entry cannot be withdrawn, so its wait must be foreseen.

use std::time::Duration;

/// The time of an entry in the latest job.
#[derive(Clone, Copy, Default)]
pub(crate) struct Pace {
    micros: u32,
}

impl Pace {
    /// It rises in steps, so that one stall of the store refuses nothing.
    pub(crate) fn note(&mut self, took: Duration, entries: usize) {
        let micros = u32::try_from(took.as_micros() as u64 / entries.max(1) as u64).unwrap_or(u32::MAX);
        self.micros = micros.min(self.micros.max(50).saturating_mul(8));
    }

    #[inline]
    pub(crate) fn time_for(self, entries: u64) -> Duration {
        Duration::from_micros(entries.saturating_mul(self.micros.into()))
    }
}
