//! The classes of faults, and their weights in each profile.

use super::inputs::{Plan, Profile};
use crate::random::{RandomPurpose, chance, stream};

pub(super) const CLASSES: [FaultClass; 32] = [
    FaultClass::Crash,
    FaultClass::CrashInTurn,
    FaultClass::CrashSlowLeader,
    FaultClass::Blackout,
    FaultClass::Pause,
    FaultClass::SlowCore,
    FaultClass::DataLoss,
    FaultClass::Partition,
    FaultClass::Bridge,
    FaultClass::Cut,
    FaultClass::Link,
    FaultClass::Clog,
    FaultClass::Reset,
    FaultClass::ClockStep,
    FaultClass::ClockDrift,
    FaultClass::Transfer,
    FaultClass::Change,
    FaultClass::DiskSlow,
    FaultClass::DiskFull,
    FaultClass::Disk,
    FaultClass::DiskGone,
    FaultClass::Rot,
    FaultClass::Snapshots,
    FaultClass::SnapshotRot,
    FaultClass::SnapshotDisk,
    FaultClass::CrashInStart,
    FaultClass::Trap,
    FaultClass::Bug,
    FaultClass::Retimed,
    FaultClass::Apart,
    FaultClass::Aside,
    FaultClass::Straggle,
];

/// Fault classes, each with a weight per profile.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultClass {
    Crash,
    CrashInTurn,
    CrashSlowLeader,
    Blackout,
    Pause,
    SlowCore,
    DataLoss,
    Partition,
    Bridge,
    Cut,
    Link,
    Clog,
    Reset,
    ClockStep,
    ClockDrift,
    Transfer,
    Change,
    DiskSlow,
    DiskFull,
    Disk,
    DiskGone,
    Rot,
    Snapshots,
    SnapshotRot,
    SnapshotDisk,
    CrashInStart,
    Trap,
    Bug,
    Retimed,
    Apart,
    Aside,
    Straggle,
}

/// The profile's weight for each class, in the order of [`CLASSES`].
pub(super) fn weights(plan: &Plan) -> [u64; CLASSES.len()] {
    match plan.profile {
        //                     Cr CT SL Bl Pa SC Sp Pt Br Cu Li Cl Re CS CD Tr Ch DS DF Di DG Ro Sn SR SD CI Tp Bu Re Ap As St
        Profile::Default => {
            [3, 2, 2, 1, 2, 1, 1, 2, 1, 1, 1, 1, 1, 0, 1, 2, 1, 1, 1, 1, 1, 1, 3, 1, 1, 1, 3, 1, 1, 1, 1, 1]
        }
        // Groups of two voters survive no loss: nothing is wiped or damaged.
        Profile::Disk if plan.is_heavy() => {
            [3, 2, 0, 1, 2, 0, 0, 1, 0, 0, 0, 0, 1, 0, 0, 1, 0, 0, 2, 0, 0, 0, 2, 0, 2, 1, 0, 0, 0, 1, 0, 1]
        }
        Profile::Disk => {
            [3, 3, 2, 2, 1, 0, 1, 1, 0, 0, 0, 0, 1, 0, 0, 1, 1, 4, 3, 8, 1, 8, 6, 2, 4, 3, 4, 1, 0, 0, 1, 2]
        }
        Profile::Network => {
            [1, 1, 0, 0, 1, 0, 0, 5, 2, 4, 6, 3, 4, 1, 1, 1, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 1, 0, 1, 3, 1, 0]
        }
        Profile::Membership => {
            [2, 2, 1, 1, 1, 0, 1, 2, 1, 1, 1, 0, 1, 0, 0, 6, 14, 1, 0, 0, 0, 1, 4, 1, 0, 1, 3, 1, 1, 2, 1, 1]
        }
        Profile::Scale => {
            [2, 1, 1, 0, 1, 1, 0, 1, 0, 1, 0, 0, 1, 0, 0, 2, 2, 0, 0, 0, 0, 0, 2, 0, 0, 1, 0, 1, 0, 1, 1, 0]
        }
        Profile::Swarm => {
            let mut random = stream(plan.seed, RandomPurpose::Faults, 1);
            let mut weights = [0; CLASSES.len()];
            weights.iter_mut().for_each(|weight| {
                let drawn = 1 + random.below(5);
                *weight = if chance(&mut random, 2) { drawn } else { 0 };
            });
            weights
        }
    }
}

/// Whether clock error may exceed what leases tolerate.
pub(super) fn clocks_jump(plan: &Plan) -> bool {
    weights(plan)[CLASSES.iter().position(|class| *class == FaultClass::ClockStep).unwrap_or(0)] > 0
}
