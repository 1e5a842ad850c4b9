//! Derives a run's fault list from its plan, before the run starts.

use logdrive_shard::Random;
use logdrive_wal::OpKind;

use super::disk_fault::{Rot, draw_fault, draw_rot};
use super::fault::{
    BugKind, CutDirection, Fault, FaultId, FaultKind, FaultTarget, LinkTrouble, Stop, TurnPoint,
};
use super::fault_classes::{CLASSES, FaultClass, weights};
use super::fault_file::FAULTS_MAX;
use super::inputs::{Plan, START};
use super::shape::Shape;
use super::trap::Trap;
use crate::clock::{MICROSECOND, MILLISECOND, Nanos, SECOND};
use crate::random::{RandomPurpose, chance, stream, within};

/// The faults of a plan.
pub fn faults(plan: &Plan, shape: &Shape) -> Vec<Fault> {
    let mut faults = match &plan.list {
        Some(list) => list.faults.to_vec(),
        None => draw(plan, shape),
    };
    if let Some(only) = &plan.only {
        faults.retain(|fault| only.0.contains(&fault.id));
    }
    faults
}

/// Draws the faults from the seed.
fn draw(plan: &Plan, shape: &Shape) -> Vec<Fault> {
    let weights = weights(plan);
    let total: u64 = weights.iter().sum();
    let mut times = stream(plan.seed, RandomPurpose::Faults, 0);
    let mut faults = Vec::new();
    // Most runs elect leaders before the first fault.
    let mut at = START + if chance(&mut times, 4) { 0 } else { 2 * shape.election_base() };
    while total > 0 && faults.len() < FAULTS_MAX {
        at += times.below(2 * shape.calm).max(MICROSECOND);
        if at >= plan.faults_end() {
            break;
        }
        let id = FaultId(faults.len() as u32);
        let mut random = stream(plan.seed, RandomPurpose::Faults, 2 + u64::from(id.0));
        let mut draw = random.below(total);
        let class = CLASSES.iter().zip(weights).find(|(_, weight)| match draw.checked_sub(*weight) {
            Some(left) => {
                draw = left;
                false
            }
            None => true,
        });
        let Some((class, _)) = class else { break };
        let (span, what) = make(*class, shape, &mut random);
        faults.push(Fault { id, at, span, what });
    }
    if let Some(step) = draw_step(plan, FaultId(faults.len() as u32)) {
        faults.insert(faults.partition_point(|fault| fault.at <= step.at), step);
    }
    faults
}

/// One fault of a class, with its span.
fn make(class: FaultClass, shape: &Shape, random: &mut Random) -> (Nanos, FaultKind) {
    let election_base = shape.election_base();
    let down = 20 * MILLISECOND + random.below(5 * election_base);
    let span = within(random, election_base / 5..8 * election_base);
    let node = random.below(840) as u32;
    let other = random.below(840) as u32;
    let group = random.below(1_000_000) as u32;
    let core = random.below(12) as u32;
    match class {
        FaultClass::Crash => (down, FaultKind::Crash { whom: whom(random), how: how(random) }),
        FaultClass::CrashInTurn => {
            let point = match random.below(8) {
                0 => TurnPoint::BeforeTurn,
                1 => TurnPoint::AfterTurn,
                2 => TurnPoint::AfterFrames(random.below(4) as u8),
                3 => TurnPoint::BeforeAnswers,
                4 | 5 => TurnPoint::InSnapshotDisk(random.below(24) as u16),
                _ => TurnPoint::InDisk(random.below(40) as u16),
            };
            let how = if chance(random, 2) { Stop::Kill } else { Stop::PowerLoss };
            (down, FaultKind::CrashInTurn { whom: whom(random), point, how })
        }
        FaultClass::CrashSlowLeader => {
            let slow = MILLISECOND + random.below(election_base / 4);
            let how = if chance(random, 4) { Stop::Kill } else { Stop::PowerLoss };
            let companion = chance(random, 2).then_some(node);
            (down, FaultKind::CrashSlowLeader { group, slow, how, companion })
        }
        FaultClass::Blackout => (down, FaultKind::Blackout),
        FaultClass::Pause => (random.below(4 * election_base), FaultKind::Pause { whom: whom(random) }),
        FaultClass::SlowCore => {
            let turn = [100 * MICROSECOND, MILLISECOND, 20 * MILLISECOND][random.below(3) as usize];
            (span, FaultKind::SlowCore { node, core, turn })
        }
        FaultClass::DataLoss if chance(random, 2) => (span, FaultKind::Restore { node }),
        FaultClass::DataLoss => (0, FaultKind::Wipe { node }),
        FaultClass::Partition => {
            let ways = [CutDirection::Both, CutDirection::Both, CutDirection::Inward, CutDirection::Outward]
                [random.below(4) as usize];
            let breaks = chance(random, 2);
            (span, FaultKind::Partition { inside: random.next_u64() as u16, ways, breaks })
        }
        FaultClass::Bridge => (span, FaultKind::Bridge { node, inside: random.next_u64() as u16 }),
        FaultClass::Apart => {
            // Two nodes may be apart for as long as it takes an operator to find the cable.
            let long = chance(random, 2);
            let span = if long { within(random, 8 * election_base..40 * election_base) } else { span };
            (span, FaultKind::Apart { one: node, other, breaks: chance(random, 2) })
        }
        FaultClass::Aside => {
            let after_turn = chance(random, 2);
            (random.below(4 * election_base), FaultKind::Aside { whom: whom(random), core, after_turn })
        }
        FaultClass::Straggle => {
            let slow = within(random, 5 * MILLISECOND..100 * MILLISECOND);
            (
                within(random, 4 * election_base..24 * election_base),
                FaultKind::Straggle { whom: whom(random), slow },
            )
        }
        FaultClass::Cut => (span, FaultKind::Cut { from: node, to: other }),
        FaultClass::Link => {
            (span, FaultKind::Link { from: node, to: other, trouble: link_trouble(random, election_base) })
        }
        FaultClass::Clog => (span, FaultKind::Clog { from: node, to: other }),
        FaultClass::Reset => (0, FaultKind::Reset { connection: random.next_u64() as u32 }),
        FaultClass::ClockStep => (0, FaultKind::ClockStep { node, ahead: random.below(10 * SECOND) }),
        FaultClass::ClockDrift => {
            // Two clocks differ by at most the sum of their drifts, which is within the lease margin (5 %).
            (span, FaultKind::ClockDrift { node, ppm: random.below(40_000) as i32 - 20_000 })
        }
        FaultClass::Transfer => (0, FaultKind::Transfer { group, to: node }),
        FaultClass::Change => (0, FaultKind::Change { group, choice: random.next_u64() as u32 }),
        FaultClass::DiskSlow => {
            let up_to = match random.below(8) {
                0 => within(random, SECOND..30 * SECOND),
                1..4 => within(random, 50 * MILLISECOND..SECOND),
                _ => within(random, MILLISECOND..50 * MILLISECOND),
            };
            (span, FaultKind::DiskSlow { node, up_to })
        }
        FaultClass::DiskFull if chance(random, 3) => {
            (within(random, 8 * election_base..40 * election_base), FaultKind::DiskFull { node, left: 0 })
        }
        FaultClass::DiskFull => (span, FaultKind::DiskFull { node, left: random.below(64) as u32 * 4096 }),
        FaultClass::Disk => (0, FaultKind::Disk { node, core, fault: draw_fault(random) }),
        FaultClass::DiskGone => (0, FaultKind::DiskGone { node }),
        FaultClass::Rot => {
            let place = random.next_u64() as u32;
            (0, FaultKind::Rot { node, core, place, what: draw_rot(random) })
        }
        FaultClass::Snapshots => {
            let count = [1, 4, 1_000][random.below(3) as usize];
            (0, FaultKind::Snapshots { node, group, count })
        }
        FaultClass::SnapshotRot => {
            let place = random.next_u64() as u32;
            match draw_rot(random) {
                // In a file that is written once, these two add nothing to a lost write.
                Rot::Stale | Rot::Torn { .. } => (0, FaultKind::SnapshotDeleted { node, core, place }),
                what => (0, FaultKind::SnapshotRot { node, core, place, what }),
            }
        }
        FaultClass::SnapshotDisk if shape.is_heavy => {
            let fails = logdrive_wal::Fault::next(OpKind::Write, logdrive_wal::FaultKind::Errno(libc::EIO));
            let fault = logdrive_wal::Fault { times: 1 + random.below(16) as u32, ..fails };
            (0, FaultKind::SnapshotDisk { node, core, fault })
        }
        FaultClass::SnapshotDisk => (0, FaultKind::SnapshotDisk { node, core, fault: draw_fault(random) }),
        FaultClass::CrashInStart => {
            let (operations, times) = (random.below(24) as u16, 1 + random.below(4) as u8);
            let down = 1 + random.below(100 * MILLISECOND);
            (down, FaultKind::CrashInStart { whom: whom(random), how: how(random), operations, times })
        }
        FaultClass::Bug => {
            let kind = [BugKind::Once, BugKind::Here, BugKind::Everywhere][random.below(3) as usize];
            let after = random.below(200) as u16;
            match kind == BugKind::Everywhere && chance(random, 2) {
                true => (4 * span, FaultKind::FatalEntry { after: after / 10, restarts: true }),
                false => (span, FaultKind::Bug { node, after, kind }),
            }
        }
        FaultClass::Retimed => {
            let permille = [100, 250, 500][random.below(3) as usize];
            (span, FaultKind::Retimed { node, permille })
        }
        FaultClass::Trap => {
            let what = Trap::ALL[random.below(Trap::ALL.len() as u64) as usize];
            let choice = random.next_u64() as u32;
            (what.span(election_base, random), FaultKind::Trap { group, what, choice })
        }
    }
}

fn whom(random: &mut Random) -> FaultTarget {
    match random.below(2) {
        0 => FaultTarget::Node(random.below(840) as u32),
        _ => FaultTarget::LeaderOf(random.below(1_000_000) as u32),
    }
}

fn how(random: &mut Random) -> Stop {
    [Stop::Kill, Stop::PowerLoss, Stop::Clean][random.below(3) as usize]
}

fn link_trouble(random: &mut Random, election_base: Nanos) -> LinkTrouble {
    let mut trouble = LinkTrouble::default();
    let mut rate = || [0, 0, 10, 100][random.below(4) as usize];
    trouble.lost_permille = rate();
    trouble.twice_permille = rate();
    trouble.overtakes_permille = rate();
    trouble.damaged_permille = rate() / 5;
    trouble.delay = random.below(election_base / 2);
    trouble
}

const DAY_MS: i64 = 86_400_000;

/// A third of the runs have one step, on one node, on some or on all. It has its own stream, and leaves the other faults as they are.
fn draw_step(plan: &Plan, id: FaultId) -> Option<Fault> {
    let random = &mut stream(plan.seed, RandomPurpose::Faults, u32::MAX.into());
    if plan.faults_end() <= START || !chance(random, 3) {
        return None;
    }
    let at = within(random, START..plan.faults_end());
    let one = 1 << random.below(plan.nodes.clamp(1, u32::BITS).into());
    let nodes = [one, !one, u32::MAX, u32::MAX][random.below(4) as usize];
    let size = if chance(random, 4) { 600 + random.below(20_000) as i64 } else { DAY_MS };
    let by_ms = if chance(random, 3) { -size } else { size };
    let what = FaultKind::WallStep { nodes, by_ms, reboots: chance(random, 3) };
    Some(Fault { id, at, span: within(random, SECOND / 10..5 * SECOND), what })
}
