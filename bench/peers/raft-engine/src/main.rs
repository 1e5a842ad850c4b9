//! Runs `raft-engine`, TiKV's log, under the load of `logdrive-bench wal`: durable single-entry appends to random streams.
//!
//! The arguments are a directory and the log's size in bytes. The program prints `ready`, then answers each input line
//! (`threads in_flight payload streams compactions_per_append warmup_seconds seconds`) with `appends_per_second p50_us p99_us`.

use std::error::Error;
use std::io::{BufRead, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use raft_engine::{Command, Config, Engine, LogBatch, MessageExt, ReadableSize};
use raft_proto::eraftpb::Entry;

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Clone)]
struct Raft;

impl MessageExt for Raft {
    type Entry = Entry;
    fn index(entry: &Entry) -> u64 {
        entry.index
    }
}

struct Load {
    threads: u64,
    in_flight: u64,
    payload: usize,
    streams: u64,
    compactions_per_append: f64,
    warmup: f64,
    seconds: f64,
}

fn parse(line: &str) -> Result<Load, Failure> {
    let mut words = line.split_whitespace();
    let mut next = || words.next().ok_or("expected seven numbers");
    Ok(Load {
        threads: next()?.parse()?,
        in_flight: next()?.parse()?,
        payload: next()?.parse()?,
        streams: next()?.parse()?,
        compactions_per_append: next()?.parse()?,
        warmup: next()?.parse()?,
        seconds: next()?.parse()?,
    })
}

fn main() -> Result<(), Failure> {
    let mut arguments = std::env::args().skip(1);
    let (Some(directory), Some(bytes)) = (arguments.next(), arguments.next()) else {
        return Err("usage: DIRECTORY BYTES".into());
    };
    let bytes = ReadableSize(bytes.parse()?);
    // Configured for speed: no compression (the payloads are incompressible), and preallocated, recycled files.
    let config = Config {
        dir: directory,
        batch_compression_threshold: ReadableSize(0),
        target_file_size: ReadableSize::mb(64),
        purge_threshold: bytes,
        enable_log_recycle: true,
        prefill_for_recycle: true,
        prefill_limit: Some(bytes),
        ..Config::default()
    };
    let engine = Arc::new(Engine::open(config)?);
    let lasts: Arc<Mutex<Vec<u64>>> = Arc::default();
    let mut out = std::io::stdout().lock();
    writeln!(out, "ready")?;
    out.flush()?;
    for line in std::io::stdin().lock().lines() {
        let load = parse(&line?)?;
        let (rate, latencies) = run(&engine, &lasts, &load)?;
        let at = |quantile: f64| {
            let place = (latencies.len() as f64 * quantile) as usize;
            latencies.get(place.min(latencies.len().saturating_sub(1))).map_or(0.0, |l| l.as_secs_f64() * 1e6)
        };
        writeln!(out, "{rate} {} {}", at(0.5), at(0.99))?;
        out.flush()?;
    }
    Ok(())
}

/// Returns appends per second and the sorted batch latencies.
fn run(
    engine: &Arc<Engine>,
    lasts: &Arc<Mutex<Vec<u64>>>,
    load: &Load,
) -> Result<(f64, Vec<Duration>), Failure> {
    let mut all = lasts.lock().map_err(|_| "a thread panicked")?;
    let streams = load.streams as usize;
    // Compact earlier entries away, so that every load starts with an empty log.
    let mut batch = LogBatch::default();
    for (id, last) in all.iter().enumerate().filter(|(_, last)| **last > 0) {
        batch.add_command(id as u64 + 1, Command::Compact { index: last + 1 });
    }
    engine.write(&mut batch, true)?;
    engine.purge_expired_files()?;
    let threads = load.threads.min(load.in_flight).max(1);
    let stop = AtomicBool::new(false);
    let begin = Instant::now() + Duration::from_secs_f64(load.warmup);
    let end = begin + Duration::from_secs_f64(load.seconds);
    // Each stream has one writer, because its entries must arrive in order. If there are more writers than streams, add streams
    // until each has one.
    let streams = streams.max(threads as usize);
    let reach = all.len().max(streams);
    all.resize(reach, 0);
    let mut parts: Vec<Vec<(u64, u64)>> = vec![Vec::new(); threads as usize];
    for (id, last) in all.iter().enumerate().take(streams) {
        parts[id % threads as usize].push((id as u64 + 1, *last));
    }
    let (mut done, mut latencies) = (0, Vec::new());
    std::thread::scope(|scope| -> Result<(), Failure> {
        let purge = scope.spawn(|| -> Result<(), Failure> {
            while !stop.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(100));
                engine.purge_expired_files()?;
            }
            Ok(())
        });
        let writers: Vec<_> = parts
            .iter_mut()
            .enumerate()
            .map(|(number, part)| {
                scope.spawn(move || write(engine, part, load, threads, number as u64, begin, end))
            })
            .collect();
        let mut failed = None;
        for writer in writers {
            match writer.join().map_err(|_| "a writer panicked")? {
                Ok((count, mut times)) => {
                    done += count;
                    latencies.append(&mut times);
                }
                Err(error) => failed = Some(error),
            }
        }
        stop.store(true, Ordering::Relaxed);
        purge.join().map_err(|_| "the purge panicked")??;
        failed.map_or(Ok(()), Err)
    })?;
    for (id, last) in parts.into_iter().flatten() {
        all[id as usize - 1] = last;
    }
    latencies.sort();
    Ok((done as f64 / load.seconds, latencies))
}

/// One writer thread: writes its share of the appends as one durable batch at a time. Returns the measured append count and
/// batch latencies.
fn write(
    engine: &Engine,
    streams: &mut [(u64, u64)],
    load: &Load,
    threads: u64,
    number: u64,
    begin: Instant,
    end: Instant,
) -> Result<(u64, Vec<Duration>), Failure> {
    let share = load.in_flight / threads + u64::from(number < load.in_flight % threads);
    let mut random = logdrive_random::Random::new(number);
    let data: Vec<u8> = (0..load.payload).map(|_| random.next_u64() as u8).collect();
    let mut entry = Entry { term: 1, data: data.into(), ..Entry::default() };
    let mut batch = LogBatch::with_capacity(share as usize);
    let (mut done, mut latencies) = (0, Vec::with_capacity(1 << 16));
    let (mut compactions_due, mut compact_next) = (0.0, 0);
    let mut now = Instant::now();
    while now < end {
        let started = now;
        for _ in 0..share {
            let chosen = (random.next_u64() % streams.len() as u64) as usize;
            let (id, last) = &mut streams[chosen];
            *last += 1;
            entry.index = *last;
            batch.add_entries::<Raft>(*id, std::slice::from_ref(&entry))?;
        }
        engine.write(&mut batch, true)?;
        now = Instant::now();
        if started >= begin && now < end {
            done += share;
            latencies.push(now - started);
        }
        compactions_due += load.compactions_per_append * share as f64;
        while compactions_due >= 1.0 {
            compactions_due -= 1.0;
            let (id, last) = streams[compact_next % streams.len()];
            compact_next += 1;
            if last > 1 {
                batch.add_command(id, Command::Compact { index: last });
            }
        }
    }
    Ok((done, latencies))
}
