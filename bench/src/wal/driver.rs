//! Generates load for a log: single-entry appends to random streams, in a closed loop or at a fixed rate.

use std::collections::VecDeque;

use anyhow::{Context, Result, bail};
use logdrive_shard::Random;
use logdrive_wal::{
    AppendError, EntryHeader, Health, Recovery, RingDisk, Stats, StreamId, StreamSlot, Ticket, Wal,
};

use crate::format::{bytes, count};
use crate::latency::Latencies;
use crate::payload::Payloads;
use crate::usage::{CpuUse, Usage};
use crate::{clock, signals};

/// Compaction keeps the live entries below this fraction of the budget.
const KEPT_SHARE: f64 = 1.0 / 8.0;
/// A generous estimate of the overhead per record.
const RECORD_BYTES: f64 = 40.0;
/// Bounds on the number of compactions per append.
const COMPACTIONS_MAX: f64 = 4.0;
const COMPACTIONS_MIN: f64 = 1.0 / 64.0;
/// Bounds on the open loop's backlog, like those of a core. Further appends wait, and the wait counts as latency.
const OPEN_LOOP_IN_FLIGHT: u64 = 1 << 17;
const OPEN_LOOP_BACKLOG_BYTES: u64 = 4 << 20;
/// Appends submitted between polls of the disk, like one turn of a core.
const ROUND_APPENDS_MAX: usize = 256;
/// Streams are chosen and prefetched this many appends ahead, just as a core knows its next messages.
const AHEAD: usize = 8;
/// The number of compactions issued after a refused append, and the space that each needs.
const REFUSED_COMPACTIONS: u32 = 256;
const COMPACTION_BYTES: u64 = 64;
/// How long the log may refuse appends for lack of space before that is an error.
const REFUSED_NANOS_MAX: u64 = 10_000_000_000;

/// Discards everything that the log recovers.
pub(super) struct DiscardRecovered;

impl Recovery for DiscardRecovered {
    fn entry(&mut self, _: StreamId, _: EntryHeader, _: &[u8]) {}
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}

/// The shape of a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LoadShape {
    pub(super) streams: u64,
    pub(super) payload: u32,
    pub(super) in_flight: u32,
}

impl LoadShape {
    /// The compactions per append that keep the log within its budget, if each trims the next stream to its last entry.
    pub(super) fn compactions_per_append(&self, budget_bytes: u64) -> f64 {
        let sweep_bytes = self.streams as f64 * (f64::from(self.payload) + RECORD_BYTES);
        (sweep_bytes / (budget_bytes as f64 * KEPT_SHARE)).clamp(COMPACTIONS_MIN, COMPACTIONS_MAX)
    }
}

/// The result of a closed-loop measurement.
pub(super) struct ClosedLoopResult {
    pub(super) seconds: f64,
    pub(super) latencies: Latencies,
    pub(super) writes: Stats,
    /// The mean number of disk operations in flight: writes, plus an occasional rename.
    pub(super) mean_in_flight: f64,
    pub(super) cpu: CpuUse,
}

pub(super) struct DrivenStream {
    slot: StreamSlot,
    pub(super) last: u64,
}

/// Appends that share a ticket and a start time.
struct Outstanding {
    ticket: Ticket,
    at: u64,
    appends: u64,
}

/// A log under load.
pub(super) struct LogDriver {
    pub(super) wal: Wal<RingDisk>,
    pub(super) streams: Vec<DrivenStream>,
    load: LoadShape,
    random: Random,
    payloads: Payloads,
    /// The streams of the next appends.
    chosen: VecDeque<usize>,
    /// Appends that are not durable yet; tickets ascend.
    outstanding: VecDeque<Outstanding>,
    in_flight: u64,
    pub(super) acknowledged: u64,
    /// Appends that were refused for lack of space and retried.
    pub(super) refused: u64,
    refused_since: Option<u64>,
    /// The stream that is compacted next.
    compact_next: usize,
    compactions_per_append: f64,
    compactions_due: f64,
    /// The integral of operations in flight over time, up to the last sample.
    in_flight_nanos: u64,
    last_sample: (u64, u32),
}

impl LogDriver {
    pub(super) fn new(wal: Wal<RingDisk>, seed: u64) -> LogDriver {
        let load = LoadShape { streams: 0, payload: 8, in_flight: 0 };
        LogDriver {
            wal,
            streams: Vec::new(),
            load,
            random: Random::new(seed),
            payloads: Payloads::new(seed, 0, 8),
            chosen: VecDeque::new(),
            outstanding: VecDeque::new(),
            in_flight: 0,
            acknowledged: 0,
            refused: 0,
            refused_since: None,
            compact_next: 0,
            compactions_per_append: 0.0,
            compactions_due: 0.0,
            in_flight_nanos: 0,
            last_sample: (0, 0),
        }
    }

    /// Switches to a new load, after compacting away all earlier entries.
    pub(super) fn set_load(&mut self, load: LoadShape, seed: u64) -> Result<()> {
        self.drain()?;
        for stream in 0..self.streams.len() {
            self.compact(stream, 0)?;
            if stream % 1024 == 1023 {
                self.drain()?;
            }
        }
        self.drain()?;
        for id in self.streams.len() as u64..load.streams {
            let slot = self.wal.stream(StreamId(id));
            self.streams.push(DrivenStream { slot, last: 0 });
        }
        if load.payload != self.load.payload {
            self.payloads = Payloads::new(seed, 0, load.payload as usize);
        }
        self.compactions_per_append = load.compactions_per_append(self.wal.space().budget_bytes);
        (self.load, self.compact_next, self.compactions_due) = (load, 0, 0.0);
        self.chosen.clear();
        Ok(())
    }

    /// Runs a closed loop for `warmup` seconds, then measures for `seconds` and at least one write. Periodically calls
    /// `on_progress` with the seconds and appends measured so far.
    pub(super) fn closed_loop(
        &mut self,
        warmup: f64,
        seconds: f64,
        on_progress: &mut dyn FnMut(f64, u64),
    ) -> Result<ClosedLoopResult> {
        let mut latencies = Latencies::default();
        let mut now = clock::now_nanos();
        let start = now + (warmup * 1e9) as u64;
        while now < start && !signals::interrupted() {
            now = self.round(now, &mut |_, _| ())?;
        }
        let (begin, stats, usage) = (now, self.wal.stats(), Usage::now());
        self.sample_depth(begin);
        self.in_flight_nanos = 0;
        let end = begin + (seconds * 1e9) as u64;
        let mut next_progress = begin;
        while now < end || latencies.count() == 0 || self.wal.stats().writes == stats.writes {
            now = self.round(now, &mut |nanos, appends| latencies.record_n(nanos, appends))?;
            if now >= next_progress {
                next_progress = now + 200_000_000;
                on_progress((now - begin) as f64 / 1e9, latencies.count());
                if signals::interrupted() {
                    break;
                }
            }
        }
        let seconds = (now - begin) as f64 / 1e9;
        let (cpu, writes) = (Usage::now().since(&usage), difference(&self.wal.stats(), &stats));
        let mean_in_flight = self.in_flight_nanos as f64 / 1e9 / seconds;
        self.drain()?;
        Ok(ClosedLoopResult { seconds, latencies, writes, mean_in_flight, cpu })
    }

    /// Appends at a fixed rate, regardless of the disk. Latency counts from when an append was due, so a stall affects every
    /// append that arrives during it. Like a busy core, the loop never sleeps. It runs until it has at least one sample.
    pub(super) fn open_loop(&mut self, rate: f64, warmup: f64, seconds: f64) -> Result<Latencies> {
        let mut latencies = Latencies::default();
        let begin = clock::now_nanos();
        let (measured, end) = (begin + (warmup * 1e9) as u64, begin + ((warmup + seconds) * 1e9) as u64);
        let due_at = |number: u64| begin + (number as f64 / rate * 1e9) as u64;
        let (mut number, mut now) = (0u64, begin);
        while (now < end || latencies.count() == 0) && !signals::interrupted() {
            for _ in 0..ROUND_APPENDS_MAX {
                let due = due_at(number);
                let full = self.in_flight >= OPEN_LOOP_IN_FLIGHT
                    || self.wal.backlog_bytes() >= OPEN_LOOP_BACKLOG_BYTES;
                if due > now || full || !self.append(now, due)? {
                    break;
                }
                number += 1;
                if self.wal.wants_submit() {
                    break;
                }
            }
            self.wal.submit(now);
            self.wal.poll(now);
            // The kernel completes writes on this CPU too, and would otherwise wait milliseconds for the time slice to end.
            std::thread::yield_now();
            now = clock::now_nanos();
            self.retire_durable(&mut |due, appends| {
                if due >= measured {
                    latencies.record_n(now - due, appends);
                }
            })?;
        }
        self.drain()?;
        Ok(latencies)
    }

    /// Tops up the appends in flight, submits them and waits for the disk. Calls `done` with the latency and count of those
    /// that became durable. Returns the time after the wait.
    fn round(&mut self, now: u64, done: &mut dyn FnMut(u64, u64)) -> Result<u64> {
        while self.in_flight < u64::from(self.load.in_flight) {
            if !self.append(now, now)? {
                break;
            }
            if self.wal.wants_submit() {
                self.submit(clock::now_nanos());
            }
        }
        self.turn(clock::now_nanos(), done)
    }

    fn submit(&mut self, now: u64) {
        self.sample_depth(now);
        self.wal.submit(now);
        self.last_sample.1 = self.wal.disk().in_flight();
    }

    /// Samples the queue depth. Operations count as in flight until their completion is observed.
    fn sample_depth(&mut self, now: u64) {
        let (since, in_flight) = self.last_sample;
        self.in_flight_nanos += (now - since) * u64::from(in_flight);
        self.last_sample = (now, self.wal.disk().in_flight());
    }

    fn turn(&mut self, now: u64, done: &mut dyn FnMut(u64, u64)) -> Result<u64> {
        self.submit(now);
        self.wal.wait(clock::now_nanos);
        let after = clock::now_nanos();
        self.sample_depth(after);
        self.retire_durable(&mut |at, appends| done(after - at, appends))?;
        Ok(after)
    }

    /// Retires durable appends, calling `done` with their start time and count.
    fn retire_durable(&mut self, done: &mut dyn FnMut(u64, u64)) -> Result<()> {
        let durable = self.durable()?;
        while let Some(run) = self.outstanding.pop_front_if(|run| run.ticket <= durable) {
            self.acknowledged += run.appends;
            self.in_flight -= run.appends;
            done(run.at, run.appends);
        }
        Ok(())
    }

    fn durable(&self) -> Result<Ticket> {
        if *self.wal.health() != Health::Running {
            bail!("the log stopped: {:?}", self.wal.health());
        }
        Ok(self.wal.durable())
    }

    /// Continues the first `streams` streams where an earlier driver left off.
    pub(super) fn skip_recovered(&mut self, streams: u64) -> Result<()> {
        for id in 0..streams {
            let slot = self.wal.stream(StreamId(id));
            let last = self.wal.entries(slot).map_or(0, |(_, last)| last);
            self.streams.push(DrivenStream { slot, last: last.max(self.wal.compacted(slot)) });
        }
        Ok(())
    }

    /// Appends without compacting until the log has grown by `bytes`, or until Ctrl-C. Returns the actual growth.
    pub(super) fn fill(&mut self, bytes: u64, on_progress: &mut dyn FnMut(u64)) -> Result<u64> {
        self.compactions_per_append = 0.0;
        let before = self.wal.stats().write_bytes;
        let mut now = clock::now_nanos();
        let mut next_progress = now;
        let mut done = 0;
        while done < bytes {
            now = self.round(now, &mut |_, _| ())?;
            done = self.wal.stats().write_bytes - before;
            if now >= next_progress {
                next_progress = now + 200_000_000;
                on_progress(done);
            }
            if signals::interrupted() {
                break;
            }
        }
        self.drain()?;
        Ok(self.wal.stats().write_bytes - before)
    }

    /// Drains and closes the log.
    pub(super) fn close(mut self) -> Result<()> {
        self.drain()?;
        self.wal.close(clock::now_nanos()).context("cannot close the log")
    }

    /// Waits until everything is durable.
    pub(super) fn drain(&mut self) -> Result<()> {
        while self.wal.durable() < self.wal.last_ticket() {
            self.turn(clock::now_nanos(), &mut |_, _| ())?;
        }
        Ok(())
    }

    /// Appends one entry, whose latency counts from `at`. Returns false if the log is out of space for now.
    fn append(&mut self, now: u64, at: u64) -> Result<bool> {
        let chosen = self.choose();
        let stream = &mut self.streams[chosen];
        let header = EntryHeader { index: stream.last + 1, tag: 1, note: 0 };
        let ticket = match self.wal.append(stream.slot, header, self.payloads.next()) {
            Ok(ticket) => ticket,
            Err(AppendError::OutOfSpace { .. })
                if self.compactions_per_append > 0.0
                    && now - *self.refused_since.get_or_insert(now) < REFUSED_NANOS_MAX =>
            {
                // Compact more, as long as there is room for the compaction records. The caller retries.
                self.refused += 1;
                for _ in 0..REFUSED_COMPACTIONS {
                    if !self.wal.has_reserve_room(COMPACTION_BYTES) {
                        break;
                    }
                    self.compact_one()?;
                }
                return Ok(false);
            }
            Err(error) => {
                return Err(error).context(
                    "the log refuses appends (try more --segments: compacting many groups takes a while)",
                );
            }
        };
        stream.last += 1;
        self.refused_since = None;
        self.in_flight += 1;
        match self.outstanding.back_mut() {
            Some(run) if (run.ticket, run.at) == (ticket, at) => run.appends += 1,
            _ => self.outstanding.push_back(Outstanding { ticket, at, appends: 1 }),
        }
        self.compactions_due += self.compactions_per_append;
        while self.compactions_due >= 1.0 {
            self.compactions_due -= 1.0;
            self.compact_one()?;
        }
        Ok(true)
    }

    /// A warning about refused appends, if there were any.
    pub(super) fn refusals(&mut self) -> Option<String> {
        let space = self.wal.space();
        (self.refused > 0).then(|| {
            format!(
                "{} appends were refused and retried because the log's budget of {} was full: compaction \
                 did not keep up",
                count(self.refused as f64),
                bytes(space.budget_bytes as f64)
            )
        })
    }

    /// The stream of the next append.
    fn choose(&mut self) -> usize {
        while self.chosen.len() <= AHEAD {
            let stream = self.random.below(self.load.streams) as usize;
            self.wal.prefetch(self.streams[stream].slot);
            self.chosen.push_back(stream);
        }
        self.wal.prefetch_end(self.streams[self.chosen[AHEAD / 2]].slot);
        self.chosen.pop_front().unwrap_or(0)
    }

    /// Compacts the next stream in turn down to its last entry.
    fn compact_one(&mut self) -> Result<()> {
        let next = self.compact_next;
        self.compact_next = (next + 1) % self.load.streams as usize;
        self.compact(next, 1)
    }

    /// Compacts a stream down to its last `kept` entries.
    fn compact(&mut self, stream: usize, kept: u64) -> Result<()> {
        let stream = &self.streams[stream];
        if stream.last > kept {
            self.wal.compact(stream.slot, stream.last - kept).context("cannot compact a stream")?;
        }
        Ok(())
    }
}

fn difference(after: &Stats, before: &Stats) -> Stats {
    Stats {
        writes: after.writes - before.writes,
        write_bytes: after.write_bytes - before.write_bytes,
        records: after.records - before.records,
        segments_created: after.segments_created - before.segments_created,
        segments_recycled: after.segments_recycled - before.segments_recycled,
        ..*after
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_fails_fill_but_is_retried_under_load() {
        let directory = tempfile::tempdir().unwrap();
        let options = logdrive_wal::Options {
            segment_bytes: 4 << 20,
            budget_bytes: 32 << 20,
            segments_ahead: 8,
            ..logdrive_wal::Options::default()
        };
        let wal = crate::wal::setup::open(directory.path(), &options, &mut DiscardRecovered).unwrap();
        let mut driver = LogDriver::new(wal, 1);
        driver.set_load(LoadShape { streams: 2000, payload: 4096, in_flight: 64 }, 1).unwrap();
        let error = driver.fill(1 << 30, &mut |_| ()).unwrap_err();
        assert!(format!("{error:#}").contains("out of space"), "{error:#}");
        assert_eq!(driver.refused, 0);
        // Now allow compaction.
        driver.compactions_per_append = 1.0;
        let before = driver.acknowledged;
        while driver.acknowledged < before + 10_000 {
            driver.closed_loop(0.0, 0.05, &mut |_, _| ()).unwrap();
        }
        assert!(driver.refused > 0 && driver.refusals().is_some());
    }

    #[test]
    fn compaction_rate_follows_budget() {
        let load = |streams, payload| LoadShape { streams, payload, in_flight: 1 };
        let small = load(1, 16).compactions_per_append(1 << 30);
        assert_eq!(small, COMPACTIONS_MIN);
        // 10,000 entries of 16 KiB are more than an eighth of a GiB: more than one compaction per append.
        let large = load(10_000, 16 << 10).compactions_per_append(1 << 30);
        assert!(large > 1.0 && large < COMPACTIONS_MAX, "{large}");
    }
}
