//! Any damage confined to one node's blocks loses no data.

#![allow(clippy::unwrap_used, reason = "the helpers of tests fail the test")]

use logdrive_sim::clock::{MILLISECOND, SECOND};
use logdrive_sim::disk_faults::Rot;
use logdrive_sim::faults::{Fault, FaultId, FaultKind, Stop};
use logdrive_sim::observer::{CheckResult, ensure};
use logdrive_sim::plan::{Plan, Profile, Size};
use logdrive_sim::trace::Trace;
use logdrive_sim::traps::Trap;
use logdrive_sim::world::World;

use crate::common::{checked, play_clean};

/// Runs `play` with all checks on three busy two-core nodes, with no faults except those that it applies.
fn play(seed: u64, play: impl FnOnce(&mut World) -> CheckResult) {
    let mut plan = Plan { only: Some("none".parse().unwrap()), ..Plan::new(Profile::Disk, seed) };
    for (size, value) in [(Size::Groups, 6), (Size::Clients, 40)] {
        plan.override_size(size, value);
    }
    let world = World::new(plan.clone(), Trace::new(plan.groups as usize, None));
    play_clean(checked(world), |world| {
        play(world)?;
        world.stop_clients();
        world.settle(world.longest_heal())
    });
}

fn rot(world: &mut World, node: u32, place: u32, what: Rot) -> CheckResult {
    for core in 0..2 {
        let what = FaultKind::Rot { node, core, place, what };
        world.apply_fault(Fault { id: FaultId(place), at: world.now(), span: 0, what })?;
    }
    Ok(())
}

/// Keeps trying to damage a node until its log is long enough for that to succeed.
fn damage(world: &mut World, node: u32, what: Rot) -> CheckResult {
    for place in 1..400 {
        world.run_for(100 * MILLISECOND)?;
        rot(world, node, place * 4 + 1, what)?;
        if world.holds_damage(node as usize) {
            return Ok(());
        }
    }
    ensure(false, "a block is damaged", String::new)
}

fn start_again(world: &mut World, node: usize, how: Stop) -> CheckResult {
    world.stop_node(node, how)?;
    world.run_for(500 * MILLISECOND)?;
    if !world.is_up(node) {
        world.start_node(node)?;
    }
    world.run_for(8 * SECOND)
}

#[test]
#[ignore = "long"]
fn damage_hits_one_node_at_a_time_until_repaired() {
    play(5, |world| {
        damage(world, 0, Rot::Garbage { sector: 1, seed: 7 })?;
        // The other nodes are now protected from damage.
        for place in 0..40 {
            rot(world, 1, place, Rot::Unreadable)?;
            world.apply_fault(Fault {
                id: FaultId(1_000),
                at: 0,
                span: 0,
                what: FaultKind::Wipe { node: 2 },
            })?;
        }
        ensure(!world.holds_damage(1) && !world.has_lost_data(2), "one node at a time", String::new)?;
        start_again(world, 0, Stop::PowerLoss)?;
        damage(world, 1, Rot::Lost)?;
        ensure(!world.holds_damage(0), "the first one got over its damage", String::new)?;
        start_again(world, 1, Stop::Kill)
    });
}

#[test]
#[ignore = "long"]
fn every_kind_of_damage_is_repaired_from_peers() {
    let kinds = [
        Rot::Flip { at: 40, mask: 4 },
        Rot::Garbage { sector: 0, seed: 3 },
        Rot::Lost,
        Rot::Stale,
        Rot::Torn { sectors: 0x55 },
        Rot::Misdirected { block: 3 },
        Rot::Unreadable,
    ];
    for (seed, what) in kinds.into_iter().enumerate() {
        // Avoid heavy seeds, which allow no damage.
        play([28, 21, 22, 23, 24, 25, 26][seed], |world| {
            damage(world, 2, what)?;
            world.run_for(SECOND)?;
            start_again(world, 2, [Stop::PowerLoss, Stop::Kill, Stop::Clean][seed % 3])
        });
    }
}

#[test]
fn missing_disk_stops_node_until_it_returns() {
    play(40, |world| {
        world.run_for(2 * SECOND)?;
        let gone = Fault { id: FaultId(0), at: world.now(), span: 0, what: FaultKind::DiskGone { node: 1 } };
        world.apply_fault(gone)?;
        world.run_for(5 * SECOND)?;
        let refused = world.reached.get("starts refused by a disk").copied().unwrap_or(0);
        ensure(world.is_up(1) && refused > 0, "the node was refused by its disk and started again", || {
            format!("refused {refused} times")
        })
    });
}

/// Reads fail while the scrubber verifies a repaired header, so it rightly declares the disk failing. The
/// node need not converge until its operator restarts it.
#[test]
#[ignore = "long"]
fn node_with_failing_disk_is_restarted_after_fault_phase() {
    let has_given_up =
        |world: &World| world.cores().any(|at| world.core(at).is_some_and(|core| core.status().disk_failing));
    play(64, |world| {
        for choice in 1..7 {
            let (group, span) = (choice, 20 * SECOND);
            let what = FaultKind::Trap { group, what: Trap::Unread, choice };
            world.apply_fault(Fault { id: FaultId(choice), at: world.now(), span, what })?;
            let until = world.now() + span + SECOND;
            while world.now() < until && !has_given_up(world) {
                world.run_for(100 * MILLISECOND)?;
            }
            if has_given_up(world) {
                break;
            }
        }
        ensure(has_given_up(world), "a disk is given up", String::new)?;
        world.heal()?;
        ensure(!has_given_up(world), "disks are sound", String::new)
    });
}

#[test]
fn refused_node_restarts_once_despite_repeated_orders() {
    let only = Some("none".parse().unwrap());
    let plan = Plan { clients: 0, only, ..Plan::new(Profile::Default, 1) };
    let mut world = World::new(plan.clone(), Trace::new(plan.groups as usize, None));
    world.start().unwrap();
    world.run_for(SECOND).unwrap();
    world.stop_node(0, Stop::Kill).unwrap();
    world.lose_disk(0);
    let boot = world.boot(0);
    for pause in [3, 1, 5, 2] {
        world.start_later(0, pause * MILLISECOND);
    }
    world.run_for(100 * MILLISECOND).unwrap();
    assert_eq!((world.boot(0), world.is_up(0)), (boot + 1, false), "the disk refused it");
    world.run_for(SECOND).unwrap();
    assert_eq!((world.boot(0), world.is_up(0)), (boot + 2, true));
}
