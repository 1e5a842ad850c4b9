//! While streams are rewritten the process is killed, or power is lost, at every operation of the disk.
//!
//! Unless the sweep is full, tests of "every" operation try one in seven.

use crate::common::crashes::{End, Life, check, live_until};
use crate::common::logs::{Log, new_device, recover};
use crate::common::ordered::{HOT, Ordered};
use crate::common::{Op, Random, Streams, header, payload};
use logdrive_testkit_base::sweep::stride;
use logdrive_wal::{Health, Options, SimDevice, StreamId};

const TURNS: u64 = 400;

fn crash_options() -> Options {
    Options {
        segment_bytes: 32 << 10,
        batch_bytes_max: 4 << 10,
        payload_bytes_max: 3 << 10,
        budget_bytes: 14 * (32 << 10),
        writes_in_flight: 3,
        reclaim_patience_ms: 0,
        ..Options::default()
    }
}

/// The next thing that a random owner does: cold streams 1 to 4 are never compacted and seldom written, hot ones often.
fn next_op(wal: &mut Log, model: &Streams, random: &mut Random, turn: u64) -> Op {
    let cold = random.below(8) == 0;
    let stream = if cold { 1 + random.below(4) } else { HOT + random.below(3) };
    let slot = wal.stream(StreamId(stream));
    let compacted = model.compacted.get(&stream).copied().unwrap_or(0);
    match (random.below(10), wal.entries(slot)) {
        (0, _) => Op::State(stream, payload(stream, turn, random.below(60) as usize)),
        (1..=4, Some((first, last))) if !cold && last > first + 2 => {
            Op::Compact(stream, last - random.below(2))
        }
        (5, Some((first, last))) => {
            // Seldom the whole stream.
            let first = if random.below(4) == 0 { first } else { last.saturating_sub(2).max(first) };
            let index = first + random.below(last - first + 1);
            Op::Append(stream, header(index), payload(stream, turn, 200))
        }
        (_, entries) => {
            let index = entries.map_or(compacted, |(_, last)| last) + 1;
            let len = if cold { 200 } else { 500 + random.below(2000) as usize };
            Op::Append(stream, header(index), payload(stream, turn + index, len))
        }
    }
}

fn live(wal: &mut Log, base: &Streams, seed: u64) -> Life {
    let mut model = base.clone();
    let mut life = Life::new(base);
    let mut random = Random(seed);
    wal.disk().hold();
    for turn in 1..=TURNS {
        let now = turn * 20_000_000;
        for _ in 0..random.below(4) {
            let op = next_op(wal, &model, &mut random, turn);
            // A full log refuses the write but keeps running.
            let Ok(ticket) = op.write(wal) else { continue };
            op.apply(&mut model);
            life.journal.push((ticket, op));
        }
        wal.submit(now);
        let count = 2 + random.below(6) as usize;
        wal.disk().run_some(count);
        wal.poll(now);
        life.observe(wal);
        if *wal.health() != Health::Running {
            return life;
        }
    }
    life
}

fn reopen(device: &SimDevice, options: &Options, what: &str) -> (Log, Streams) {
    let (wal, Ordered(found)) = recover(device, options.clone(), what);
    (wal, found)
}

/// How many seeds: more with `LOGDRIVE_SEEDS`.
fn seeds() -> u64 {
    std::env::var("LOGDRIVE_SEEDS").ok().and_then(|seeds| seeds.parse().ok()).unwrap_or(1)
}

fn sweep(how: End, options: &Options) {
    for seed in 1..=seeds() {
        // A full run first, to count its operations and confirm that it rewrites.
        let device = new_device(seed * 1000);
        let (whole, _) =
            live_until::<Ordered>(&device, options, &Streams::default(), seed, u64::MAX / 2, how, live);
        assert!(whole.rewrites > 5 && whole.recycled > 5, "seed {seed}: {} rewrites", whole.rewrites);
        let mut crashes = 0;
        // Crash at every operation once the log is recycling segments. Another test covers the start.
        for at in (100..).step_by(stride()) {
            let device = new_device(seed * 1000 + at);
            let what = format!("{how:?}, seed {seed}, operation {at}");
            let (life, halted) =
                live_until::<Ordered>(&device, options, &Streams::default(), seed, at, how, live);
            if !halted {
                break;
            }
            crashes += 1;
            let (wal, found) = reopen(&device, options, &what);
            check(&life, &found, &what);
            drop(wal);
            // Run again, crash the other way and reopen.
            let other = if how == End::Kill { End::Power } else { End::Kill };
            let (second, _) =
                live_until::<Ordered>(&device, options, &found, seed + 77, at * 7 % 300, other, live);
            let (wal, found) = reopen(&device, options, &format!("{what}, second life"));
            check(&second, &found, &format!("{what}, second life"));
            drop(wal);
        }
        assert!(crashes > 300 / stride(), "only {crashes} crashes");
    }
}

#[test]
fn kill_at_any_operation_during_rewrite_loses_nothing() {
    sweep(End::Kill, &crash_options());
}

#[test]
fn power_loss_at_any_operation_during_rewrite_loses_nothing() {
    sweep(End::Power, &crash_options());
}

/// No stream is small enough to be rewritten as a whole: all are moved in parts.
fn in_parts() -> Options {
    Options { rewrite_bytes_max: 0, ..crash_options() }
}

#[test]
fn kill_at_any_operation_during_partial_move_loses_nothing() {
    sweep(End::Kill, &in_parts());
}

#[test]
fn power_loss_at_any_operation_during_partial_move_loses_nothing() {
    sweep(End::Power, &in_parts());
}
