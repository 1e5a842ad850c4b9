//! Snapshot slices end when their time is up, pauses make up for them, and consensus goes first. The test
//! clock advances by a fixed amount on every read, which sets the duration of each step.

use std::time::Duration;

use logdrive::core::{Event, Slot};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, Slice, ms, payload};

const SLOT: Slot = Slot(0);
/// The configured values.
const TIME: u64 = 50_000;
const INTERVAL: u64 = 250_000;
/// An idle core's slices are this many times longer, each followed by a pause a quarter as long.
const ALONE: u64 = 4;
/// A slice's byte limit, in steps of 2 KiB.
const STEPS_MAX: u64 = 32;

fn setup() -> Setup {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    let snapshots = &mut setup.settings.snapshots;
    snapshots.every_entries = 0;
    snapshots.keep_trailing_entries = 5;
    snapshots.slice_bytes = 64 << 10;
    snapshots.slice_time = Duration::from_nanos(TIME);
    snapshots.slice_interval = Duration::from_nanos(INTERVAL);
    snapshots.files.space_reserve_bytes = 0;
    setup
}

fn write_all(cluster: &mut Cluster, numbers: std::ops::Range<u64>) {
    for n in numbers {
        let large = [&payload(n)[..], &[n as u8; 8 << 10]].concat();
        assert!(cluster.write(1, &large).result.is_ok(), "write {n}");
    }
}

/// The slices of a node since its clock was set.
fn slices_of(cluster: &mut Cluster, node: u32) -> Vec<Slice> {
    cluster.node(node).timed.as_mut().map_or(Vec::new(), |timed| std::mem::take(&mut timed.slices))
}

/// Takes a snapshot with steps of duration `step`, and returns its slices.
fn snapshot(cluster: &mut Cluster, node: u32, step: u64, is_busy: bool) -> Vec<Slice> {
    match is_busy {
        true => cluster.time_slices_when_busy(node, Duration::from_nanos(step)),
        false => cluster.time_slices(node, Duration::from_nanos(step)),
    }
    cluster.snapshot(node, SLOT);
    slices_of(cluster, node)
}

/// The number of steps in a slice that ran out of time. The clock is read after each step, and once more at
/// each end of the slice.
fn steps(slice: &Slice, step: u64) -> u64 {
    slice.took / step - 2
}

/// Checks that in every period, slices took at most their share plus one overrun.
fn check_share(slices: &[Slice], step: u64, is_busy: bool) {
    let longest = if is_busy { TIME } else { ALONE * TIME };
    for first in 0..slices.len() {
        let mut took = 0;
        for slice in &slices[first..] {
            let elapsed = slice.at - slices[first].at;
            let share = if is_busy { elapsed * TIME / INTERVAL } else { elapsed * 4 / 5 };
            // The clock read before the first step does not count towards the slice.
            assert!(took <= share + longest + step, "{took} ns of {elapsed} ns: {slices:?}");
            took += slice.took - step;
        }
    }
}

/// The number of slices that a snapshot takes on increasingly slow machines.
fn slices_of_ever_slower_machines(is_busy: bool) -> Vec<usize> {
    let mut cluster = Cluster::elected(Setup { nodes: 1, ..setup() });
    let mut counts = Vec::new();
    for (round, step) in [100, 9_000, 20_000, 200_000, 1_000_000].into_iter().enumerate() {
        write_all(&mut cluster, round as u64 * 40..round as u64 * 40 + 40);
        let slices = snapshot(&mut cluster, 1, step, is_busy);
        check_share(&slices, step, is_busy);
        let longest = slices.iter().map(|slice| steps(slice, step)).max().unwrap_or_default();
        // As many steps as fit, and the last may overrun. The byte limit caps the fastest machine.
        let time = if is_busy { TIME } else { ALONE * TIME };
        let fit = time.div_ceil(step).min(STEPS_MAX);
        assert_eq!(longest, fit, "steps of {step} ns: {slices:?}");
        counts.push(slices.len());
    }
    assert!(counts.is_sorted(), "a slower machine takes more slices, not longer ones: {counts:?}");
    let written = cluster.core(1).applied(SLOT);
    cluster.restart(1);
    cluster.elect();
    assert!(cluster.core(1).snapshot_status(SLOT).index >= written, "what slices wrote is a snapshot");
    assert_eq!(cluster.core(1).journal().entries[0].len(), 200);
    counts
}

#[test]
fn slices_are_time_bounded_and_longer_on_idle_core() {
    let busy = slices_of_ever_slower_machines(true);
    let alone = slices_of_ever_slower_machines(false);
    assert!(alone[1] * 2 < busy[1], "{alone:?} slices, and {busy:?} on a busy core");
}

#[test]
fn snapshot_loads_in_time_bounded_slices() {
    let step = 20_000;
    let mut cluster = Cluster::elected(setup());
    write_all(&mut cluster, 0..20);
    let [_, away, _] = cluster.roles(1);
    let others: Vec<u32> = (1..=3).filter(|&node| node != away).collect();
    cluster.partition(&[&others, &[away]]);
    write_all(&mut cluster, 20..200);
    for node in others {
        cluster.run_until(ms(10_000), |cluster| cluster.core(node).applied(SLOT).0 > 200);
        snapshot(&mut cluster, node, step, false);
    }
    cluster.time_slices(away, Duration::from_nanos(step));
    cluster.heal();
    cluster.settle();
    assert!(cluster.core(away).snapshot_counters().installed > 0);
    let slices = slices_of(&mut cluster, away);
    check_share(&slices, step, false);
    let fit = (ALONE * TIME).div_ceil(step);
    assert_eq!(slices.iter().map(|slice| steps(slice, step)).max(), Some(fit), "{slices:?}");
    assert!(slices.len() > 10, "{slices:?}");
}

#[test]
#[ignore = "long"]
fn frames_are_sent_before_slice_and_writes_continue_between_slices() {
    let step = 400_000;
    let mut cluster = Cluster::elected(setup());
    write_all(&mut cluster, 0..60);
    let leader = cluster.leader(1);
    cluster.time_slices(leader, Duration::from_nanos(step));
    let token = cluster.ask(leader, |port, token| Event::Snapshot { port, token, slot: SLOT });
    let (mut n, begin) = (60, cluster.now);
    while cluster.answer(leader, token).is_none() {
        write_all(&mut cluster, n..n + 1);
        n += 1;
    }
    assert!(cluster.answer(leader, token).unwrap().result.is_ok());
    let slices = slices_of(&mut cluster, leader);
    check_share(&slices, step, false);
    // The cluster checks in every turn that the turn itself does no slice work.
    assert!(slices.iter().any(|slice| slice.frames > 0), "no slice came in a turn with frames: {slices:?}");
    let each = (cluster.now - begin) / (n - 60);
    assert!(n - 60 > 50 && each < 5_000_000, "{} writes, {each} ns each", n - 60);
    assert_eq!(cluster.leader(1), leader);
    cluster.settle();
}
