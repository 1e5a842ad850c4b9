//! The parts of the log that cost CPU, one by one: `cargo bench -p logdrive-wal`.

#![allow(clippy::disallowed_methods, reason = "a benchmark reads the clock")]

use std::hint::black_box;
use std::time::{Duration, Instant};

use logdrive_random::Random;
use logdrive_wal::parts::{Batches, Positions};
use logdrive_wal::{EntryHeader, Options, Recovery, SimDevice, SimDisk, SimOptions, StreamId, Wal};

const STREAMS: u64 = 1024;

fn entry(index: u64) -> EntryHeader {
    EntryHeader { index, tag: 5, note: index * 2 }
}

fn main() {
    index();
    batch();
    checksums();
    recovery();
}

/// Rounds of a measurement. Their median is shown: other work on the machine only ever makes a round slower.
const ROUNDS: usize = 15;
const ROUND: Duration = Duration::from_millis(200);

/// Prints the time per call and the rate of `what`, given that each call handles `count`.
fn measure(name: &str, count: u64, what: &str, mut call: impl FnMut()) {
    let mut times: Vec<f64> = (0..ROUNDS)
        .map(|_| {
            let (start, mut calls) = (Instant::now(), 0);
            while start.elapsed() < ROUND {
                // Read the clock rarely, because some calls take only a few nanoseconds.
                (0..64).for_each(|_| call());
                calls += 64;
            }
            start.elapsed().as_secs_f64() / f64::from(calls)
        })
        .collect();
    show(name, count, what, &mut times);
}

fn show(name: &str, count: u64, what: &str, times: &mut [f64]) {
    times.sort_by(f64::total_cmp);
    let median = times[times.len() / 2];
    println!("{name:<36} {:>14.1} ns {:>12.1} million {what}/s", median * 1e9, count as f64 / median / 1e6);
}

/// One entry per stream and batch, and the streams' own ranges.
fn index() {
    for (name, uneven) in [("index: push, scattered", true), ("index: push, evenly spaced", false)] {
        let mut positions = Positions::new(STREAMS);
        let mut number = 0u64;
        measure(name, STREAMS, "entries", || {
            for stream in 0..STREAMS as usize {
                number += 1;
                let extra = if uneven { 8 * (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 60) } else { 0 };
                positions.push(stream, 152 + extra);
            }
            if number.is_multiple_of(STREAMS * 512) {
                (0..STREAMS as usize).for_each(|stream| positions.compact(stream, 256));
            }
        });
    }
    let mut positions = Positions::new(STREAMS);
    for number in 0..STREAMS * 4096 {
        positions.push((number % STREAMS) as usize, 152 + 8 * (number.wrapping_mul(31) % 13));
    }
    let mut random = Random::new(0);
    measure("index: find", 1, "entries", || {
        let number = random.next_u64();
        black_box(positions.find((number >> 40) as usize % STREAMS as usize, (number >> 50) % 4096 + 1));
    });
}

/// Copying records into a batch, checksums included.
fn batch() {
    for payload in [16usize, 128, 1024, 16384] {
        let bytes = vec![7u8; payload];
        let mut batches = Batches::new(256 << 10);
        let mut index = 0;
        measure(&format!("batch: put {payload} bytes"), payload as u64, "bytes", || {
            index += 1;
            black_box(batches.put(StreamId(index % STREAMS), entry(index), &bytes));
        });
    }
}

/// Checking a whole batch, as recovery does, and one record, as a read does.
fn checksums() {
    for payload in [16usize, 128, 1024, 16384] {
        let bytes = vec![7u8; payload];
        let mut batches = Batches::new(256 << 10);
        let mut index = 1;
        while batches.bytes() + (payload as u64) + 128 < 256 << 10 {
            batches.put(StreamId(index % STREAMS), entry(index), &bytes);
            index += 1;
        }
        let sealed = batches.seal();
        assert!(batches.check(&sealed) && batches.check_first());
        measure(&format!("crc: batch, records of {payload} bytes"), batches.bytes(), "bytes", || {
            black_box(batches.check(&sealed));
        });
        measure(&format!("crc: one record of {payload} bytes"), payload as u64, "bytes", || {
            black_box(batches.check_first());
        });
    }
}

struct Nothing;

impl Recovery for Nothing {
    fn entry(&mut self, _: StreamId, _: EntryHeader, payload: &[u8]) {
        black_box(payload);
    }
    fn state(&mut self, _: StreamId, _: &[u8]) {}
    fn compacted(&mut self, _: StreamId, _: u64) {}
}

fn options() -> Options {
    Options {
        segment_bytes: 4 << 20,
        budget_bytes: 128 << 20,
        payload_bytes_max: 64 << 10,
        ..Options::default()
    }
}

/// A log of about 32 MiB on a simulated disk.
fn written(payload: usize) -> (SimDevice, u64) {
    let disk = SimDisk::new(SimOptions::default());
    let device = disk.device();
    let mut wal = Wal::open(disk, options(), 0, &mut Nothing).expect("a new log opens");
    let slots: Vec<_> = (0..STREAMS).map(|id| wal.stream(StreamId(id))).collect();
    let (bytes, mut now) = (vec![7u8; payload], 0);
    let rounds = (32 << 20) / (STREAMS * (payload as u64 + 24));
    for index in 1..=rounds {
        for slot in &slots {
            wal.append(*slot, entry(index), &bytes).expect("there is room");
        }
        while wal.durable() < wal.last_ticket() {
            now += 1000;
            wal.submit(now);
            wal.poll(now);
        }
    }
    let end = wal.durable_end();
    wal.close(now).expect("the log closes");
    (device, end)
}

/// Opening a log: reading (from memory here), checking, indexing.
fn recovery() {
    for payload in [128usize, 4096] {
        let (device, bytes) = written(payload);
        let mut times: Vec<f64> = (0..ROUNDS)
            .map(|_| {
                let disk = device.copy(1).open().expect("a copy opens");
                let start = Instant::now();
                let wal = Wal::open(disk, options(), 1, &mut Nothing).expect("the log opens");
                let took = start.elapsed().as_secs_f64();
                drop(wal);
                took
            })
            .collect();
        show(&format!("recovery: records of {payload} bytes"), bytes, "bytes", &mut times);
    }
}
