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
use logdrive_wal::{Disk, StreamId, Ticket, Wal};

use super::Log;
use crate::mutant;

/// Where it is kept.
const STREAM: StreamId = StreamId(1 << 32);
const VERSION: u8 = 1;
const BYTES: usize = 8;

/// What a log says of the promises of earlier lives.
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

    /// The newest state. False if this software does not understand it.
    pub(crate) fn read(&mut self, state: &[u8]) -> bool {
        let &[VERSION, _, _, _, a, b, c, d] = state else { return false };
        self.lasts = Some(Duration::from_millis(u32::from_le_bytes([a, b, c, d]).into()));
        true
    }

    /// The newest state may be lost.
    pub(crate) fn doubt(&mut self) {
        self.in_doubt = true;
    }
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Promises {
    /// How long they last by the settings; zero if none are made.
    wanted: Duration,
    /// Durable in the log: none that is told lasts longer.
    kept: Duration,
    /// What is being written, and the ticket that it is durable with.
    written: Option<(Duration, Ticket)>,
    /// Those of earlier lives are over then, if there were any.
    earlier_until: Moment,
    ran_before: bool,
    /// The log suspects the stream until it is written anew.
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

    /// How long after a start what was promised before it may last.
    pub(crate) fn of_earlier_runs(config: &Config, recorded: RecordedPromise) -> Duration {
        match recorded.lasts {
            Some(lasts) if !recorded.in_doubt && !mutant::PROMISE_BY_SETTINGS.on() => lasts,
            lasts => config
                .election_base
                .max(lasts.filter(|_| !mutant::PROMISE_BY_SETTINGS.on()).unwrap_or_default()),
        }
    }

    /// Whether this core may be bound by what it promised in an earlier life.
    pub(crate) fn may_be_bound(&self, now: Moment) -> bool {
        self.ran_before && now < self.earlier_until
    }

    /// What a pulse tells now.
    pub(crate) fn reported(&self) -> Duration {
        self.wanted.min(self.kept)
    }

    /// Sees to it that the log says how long promises last: no less than is told, and no more than it must.
    pub(crate) fn persist<D: Disk>(&mut self, log: &mut Log<D>, now: Moment) {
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
                // Tried again with the next pulses. Until then none is told that the log does not know.
                Err(error) => tracing::debug!(%error, "how long promises last is not written yet"),
            }
        }
    }
}

/// Whole milliseconds, as pulses tell them and the log keeps them.
fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

fn write<D: Disk>(wal: &mut Wal<D>, lasts: Duration) -> Result<Ticket, logdrive_wal::AppendError> {
    let mut state = [0; BYTES];
    state[0] = VERSION;
    state[4..].copy_from_slice(&millis(lasts).to_le_bytes());
    let stream = wal.stream(STREAM);
    wal.put_state(stream, &state)?;
    // A log that lost streams which it cannot name suspects this one, too.
    wal.heal(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes of version 1, so that they stay what they are.
    #[test]
    fn a_promise_of_version_1_is_these_bytes() {
        let mut recorded = RecordedPromise::default();
        assert!(recorded.read(&[1, 0, 0, 0, 0x88, 0x13, 0, 0]));
        assert_eq!(recorded.lasts, Some(Duration::from_secs(5)));
        for other in [&[2, 0, 0, 0, 1, 0, 0, 0][..], &[1, 0, 0, 0, 1, 0, 0], &[]] {
            assert!(!recorded.read(other));
        }
    }
}
