//! A log workload with a crash at every operation of the disk, by kill and by power loss: afterwards everything that was
//! acknowledged is there, in order, and nothing was invented.

use crate::common::crashes::{End, Life, check, live_until};
use crate::common::logs::{new_device, recover};
use crate::common::ordered::same;
use crate::common::{Op, Random, Streams, header, payload, smaller_segments};
use logdrive_testkit_base::sweep::sweep;
use logdrive_wal::{Health, Options, SimDisk, StreamId, Wal};

const STREAMS: u64 = 5;
const TURNS: u64 = 60;

fn options() -> Options {
    Options { budget_bytes: 2 << 20, ..smaller_segments() }
}

/// Appends, overwrites, states and compactions, until all turns are over or the disk halts. Completions come in random order.
fn live(wal: &mut Wal<SimDisk>, base: &Streams, seed: u64) -> Life {
    let mut life = Life::new(base);
    let mut model = base.clone();
    let mut random = Random(seed);
    wal.disk().hold();
    for turn in 1..=TURNS {
        let now = turn * 20_000_000;
        for _ in 0..random.below(6) {
            let stream = random.below(STREAMS) + 1;
            let slot = wal.stream(StreamId(stream));
            let entries = wal.entries(slot);
            let compacted = model.compacted.get(&stream).copied().unwrap_or(0);
            let op = match (random.below(12), entries) {
                (0, _) => Op::State(stream, payload(stream, turn, random.below(60) as usize)),
                (1, Some((first, last))) => Op::Compact(stream, first + random.below(last - first + 1)),
                (2, Some((first, last))) => {
                    let index = first + random.below(last - first + 1);
                    Op::Append(stream, header(index), payload(stream, turn, 700))
                }
                (_, entries) => {
                    let index = entries.map_or(compacted, |(_, last)| last) + 1;
                    let len = random.below(2000) as usize * (1 + random.below(3) as usize);
                    Op::Append(stream, header(index), payload(stream, turn + index, len))
                }
            };
            let Ok(ticket) = op.write(wal) else { return life };
            op.apply(&mut model);
            life.journal.push((ticket, op));
        }
        wal.submit(now);
        let count = random.below(5) as usize;
        wal.disk().run_some(count);
        wal.poll(now);
        life.observe(wal);
        if *wal.health() != Health::Running {
            return life;
        }
    }
    life
}

fn crash_everywhere(how: End, seeds: std::ops::Range<u64>) {
    let mut crashes = 0;
    for seed in seeds {
        for at in 0.. {
            let device = new_device(seed * 1000 + at);
            let what = format!("{how:?}, seed {seed}, operation {at}");
            let (life, halted) =
                live_until::<Streams>(&device, &options(), &Streams::default(), seed, at, how, live);
            if !halted {
                let Life { zeroed, allocated, .. } = life;
                assert!(zeroed >= 2 && allocated >= 2, "{what}: {zeroed} zeroed, {allocated} allocated");
                break;
            }
            crashes += 1;
            // Reopen, run again and crash the other way.
            let (wal, found) = recover::<Streams>(&device, options(), &what);
            check(&life, &found, &what);
            drop(wal);
            let other = if how == End::Kill { End::Power } else { End::Kill };
            let (second, _) =
                live_until::<Streams>(&device, &options(), &found, seed + 77, at * 7 % 120, other, live);
            let (mut wal, third) = recover::<Streams>(&device, options(), &what);
            check(&second, &third, &format!("{what}, second life"));
            // And what was recovered is durable: it survives a power loss right away.
            wal.disk().hold();
            device.halt_after(0);
            drop(wal.into_disk().power_loss());
            device.revive();
            let (_, fourth) = recover::<Streams>(&device, options(), &what);
            assert!(same(&third, &fourth), "{what}: what was recovered was not durable");
        }
    }
    assert!(crashes > 100, "only {crashes} crashes");
}

#[test]
fn a_kill_at_every_operation_loses_nothing_acknowledged() {
    crash_everywhere(End::Kill, 1..1 + sweep(6));
}

#[test]
fn a_power_loss_at_every_operation_loses_nothing_acknowledged() {
    crash_everywhere(End::Power, 1..1 + sweep(6));
}
