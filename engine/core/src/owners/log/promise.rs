//! How long this core's lease promises last, recorded in its log.
//!
//! A leader serves reads under a lease while its followers have promised to elect nobody else (`shard/src/lease.rs`). A promise outlives the
//! process that made it, and its settings: a node that promised five seconds and restarts with an election timeout of half a second must
//! still wait five. So the log records the duration:
//!
//! - a longer duration is durable before any pulse announces it;
//! - after a start, no group votes or campaigns for the recorded duration;
//! - after that, all promises of earlier runs have expired, and a shorter duration may be recorded.
//!
//! The record is the state of a stream of group 0, which no core hosts. It has 8 bytes, little-endian: version (1 byte, 1), 3 zero bytes,
//! milliseconds (4). If a log has no such record, the current election timeout is assumed.

use std::time::Duration;

use logdrive_shard::{Config, Moment};
use logdrive_wal::{ErasedDisk, StreamId, Ticket, Wal};

use super::Log;
use crate::mutant;

/// The stream that holds the record.
pub(crate) const STREAM: StreamId = StreamId(1 << 32);
const VERSION: u8 = 1;
const BYTES: usize = 8;

/// The promise duration that earlier runs recorded in the log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecordedPromise {
    lasts: Option<Duration>,
    in_doubt: bool,
}

impl RecordedPromise {
    /// Whether a stream is the one that keeps promises, and not a group's.
    pub(crate) fn is_in(stream: StreamId) -> bool {
        stream == STREAM
    }

    /// Decodes the newest record. Returns false if its format is unknown.
    pub(crate) fn read(&mut self, state: &[u8]) -> bool {
        let &[VERSION, _, _, _, a, b, c, d] = state else { return false };
        self.lasts = Some(Duration::from_millis(u32::from_le_bytes([a, b, c, d]).into()));
        true
    }

    /// The duration in a record. One of unknown format counts as the longest, so that it is not dropped.
    pub(super) fn duration_in(state: &[u8]) -> Duration {
        let mut recorded = RecordedPromise::default();
        recorded.read(state);
        recorded.lasts.unwrap_or(Duration::MAX)
    }

    /// The newest state may be lost.
    pub(crate) fn doubt(&mut self) {
        self.in_doubt = true;
    }
}

/// The duration of this core's promises: configured, recorded, and being written.
#[derive(Debug)]
pub(crate) struct Promises {
    /// The configured duration; zero if no promises are made.
    wanted: Duration,
    /// The duration that is durable in the log. Pulses never announce a longer one.
    kept: Duration,
    /// The duration being written, and its ticket.
    written: Option<(Duration, Ticket)>,
    /// When the promises of earlier runs expire, if there were any.
    earlier_until: Moment,
    ran_before: bool,
    /// The log marks the stream as damaged until it is rewritten.
    in_doubt: bool,
}

impl Promises {
    pub(crate) fn new(now: Moment, config: &Config, recorded: RecordedPromise) -> Promises {
        let wanted = if config.clock_drift_permille < 1_000 { config.election_base } else { Duration::ZERO };
        let earlier = Promises::of_earlier_runs(config, recorded);
        Promises {
            wanted: Duration::from_millis(millis(wanted).into()),
            kept: recorded.lasts.unwrap_or_default(),
            written: None,
            earlier_until: now.after(earlier),
            ran_before: recorded.lasts.is_some(),
            in_doubt: recorded.in_doubt,
        }
    }

    /// How long after a start the promises of earlier runs may last.
    pub(crate) fn of_earlier_runs(config: &Config, recorded: RecordedPromise) -> Duration {
        match recorded.lasts {
            Some(lasts) if !recorded.in_doubt && !mutant::PROMISE_BY_SETTINGS.on() => lasts,
            lasts => config
                .election_base
                .max(lasts.filter(|_| !mutant::PROMISE_BY_SETTINGS.on()).unwrap_or_default()),
        }
    }

    /// Whether a promise from an earlier run may still bind this core.
    pub(crate) fn may_be_bound(&self, now: Moment) -> bool {
        self.ran_before && now < self.earlier_until
    }

    /// The duration that pulses announce now.
    pub(crate) fn reported(&self) -> Duration {
        self.wanted.min(self.kept)
    }

    /// Keeps the recorded duration up to date: at least what is announced, and no longer than necessary.
    pub(crate) fn persist(&mut self, log: &mut Log, now: Moment) {
        let wal = &mut log.wal;
        if let Some((lasts, ticket)) = self.written {
            if wal.durable() < ticket {
                return;
            }
            (self.kept, self.written) = (lasts, None);
        }
        let is_over = now >= self.earlier_until;
        if self.in_doubt || self.wanted > self.kept || (is_over && self.wanted < self.kept) {
            let lasts = if is_over { self.wanted } else { self.wanted.max(self.kept) };
            match write(wal, lasts) {
                Ok(ticket) => (self.written, self.in_doubt) = (Some((lasts, ticket)), false),
                // Retried with the next pulses. Until then they announce no more than the recorded duration.
                Err(error) => {
                    tracing::debug!(%error, "could not record the duration of lease promises; will retry")
                }
            }
        }
    }
}

/// Whole milliseconds, the unit of pulses and of the record.
fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn write(wal: &mut Wal<ErasedDisk>, lasts: Duration) -> Result<Ticket, logdrive_wal::AppendError> {
    let mut state = [0; BYTES];
    state[0] = VERSION;
    state[4..].copy_from_slice(&millis(lasts).to_le_bytes());
    let stream = wal.stream(STREAM);
    wal.put_state(stream, &state)?;
    // A log that lost unidentified streams marks this one as damaged too.
    wal.heal(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pins the encoding of version 1.
    #[test]
    fn promise_v1_encoding_is_stable() {
        let mut recorded = RecordedPromise::default();
        assert!(recorded.read(&[1, 0, 0, 0, 0x88, 0x13, 0, 0]));
        assert_eq!(recorded.lasts, Some(Duration::from_secs(5)));
        for other in [&[2, 0, 0, 0, 1, 0, 0, 0][..], &[1, 0, 0, 0, 1, 0, 0], &[]] {
            assert!(!recorded.read(other));
        }
    }
}
