//! Disk faults as data: their names, and how they are drawn.

use logdrive_shard::Random;
use logdrive_wal::{ALIGNMENT, Fault, FaultKind, OpKind};
use serde::{Deserialize, Serialize};

use crate::clock::{MILLISECOND, SECOND};
use crate::random::within;

/// Damage to an old block: media decay, or the result of a lost, torn or misdirected write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rot {
    /// Bits of a byte flip.
    Flip {
        /// Byte of the block.
        at: u16,
        /// The bits to flip.
        mask: u8,
    },
    /// A sector is garbage.
    Garbage {
        /// Sector of the block.
        sector: u8,
        /// Seed of the garbage.
        seed: u32,
    },
    /// A lost write to a fresh file: the block reads as zeros.
    Lost,
    /// A lost write: the block keeps its previous contents.
    Stale,
    /// Only some sectors of a write reached the medium.
    Torn {
        /// Bit set of those sectors.
        sectors: u8,
    },
    /// Another block's write went here.
    Misdirected {
        /// The block that the write was meant for.
        block: u32,
    },
    /// The block cannot be read any more (EIO) until it is written again.
    Unreadable,
}

impl Rot {
    /// Its name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Rot::Flip { .. } => "block: bits flipped",
            Rot::Garbage { .. } => "block: garbage",
            Rot::Lost => "block: write lost",
            Rot::Stale => "block: stale",
            Rot::Torn { .. } => "block: write torn",
            Rot::Misdirected { .. } => "block: write misdirected",
            Rot::Unreadable => "block: unreadable",
        }
    }

    pub(crate) fn kind(self) -> FaultKind {
        match self {
            Rot::Flip { at, mask } => FaultKind::Flip { at: at.into(), mask },
            Rot::Garbage { sector, seed } => FaultKind::Garbage { sector: sector.into(), seed },
            Rot::Lost => FaultKind::Lost,
            Rot::Stale => FaultKind::Stale,
            Rot::Torn { sectors } => FaultKind::Torn { sectors: sectors.into(), errno: 0 },
            Rot::Misdirected { block } => FaultKind::Misdirected { block },
            Rot::Unreadable => FaultKind::Errno(libc::EIO),
        }
    }
}

/// The name of a disk operation fault in reports.
pub(crate) fn name(fault: &Fault) -> &'static str {
    name_of(fault.on, fault.what)
}

/// Like `name`, given the fault's parts.
pub(crate) fn name_of(on: OpKind, what: FaultKind) -> &'static str {
    match (on, what) {
        (_, FaultKind::Delay(_) | FaultKind::Stall(_)) => "disk stall",
        (OpKind::Write, FaultKind::Errno(libc::ENOSPC)) => "write finds no room",
        (OpKind::Write, FaultKind::Errno(_)) => "write fails",
        (OpKind::Write, FaultKind::Short(_) | FaultKind::Torn { .. }) => "write short or torn",
        (OpKind::Sync, FaultKind::Forgets(_)) => "sync fails, then lies",
        (OpKind::Sync, _) => "sync fails",
        (OpKind::Read, FaultKind::Errno(_)) => "read fails",
        (OpKind::Read, FaultKind::Short(_)) => "read short",
        (OpKind::Read, _) => "read lies",
        _ => "disk fault",
    }
}

/// Whether a fault corrupts or hides data, and so needs the damage tracker's permission.
pub(crate) fn is_corruption(fault: &Fault) -> bool {
    let is_transient = fault.on == OpKind::Read && fault.times <= 2;
    match fault.what {
        FaultKind::Delay(_) | FaultKind::Stall(_) | FaultKind::Short(_) => false,
        FaultKind::Torn { errno, .. } => errno == 0,
        FaultKind::Errno(_) => fault.on == OpKind::Read && !is_transient,
        _ => true,
    }
}

/// Draws a disk operation fault. The log responds with an error, a retry or by stopping the process.
pub(super) fn draw_fault(random: &mut Random) -> Fault {
    let skip = random.below(20) as u32;
    let stall = match random.below(6) {
        0 => within(random, SECOND..30 * SECOND),
        1 | 2 => within(random, 50 * MILLISECOND..SECOND),
        _ => within(random, MILLISECOND..50 * MILLISECOND),
    };
    let write = OpKind::Write;
    let sectors = random.next_u64();
    let (on, what) = match random.below(14) {
        0 | 1 => (write, FaultKind::Errno(libc::EIO)),
        2 => (write, FaultKind::Errno(libc::ENOSPC)),
        3 => (write, FaultKind::Short(ALIGNMENT as u32)),
        4 => (write, FaultKind::Torn { sectors, errno: libc::EIO }),
        5 => (OpKind::Sync, FaultKind::Errno(libc::EIO)),
        6 => (OpKind::Sync, FaultKind::Forgets(libc::EIO)),
        7 => (OpKind::Read, FaultKind::Errno(libc::EIO)),
        8 => (OpKind::Read, FaultKind::Short(ALIGNMENT as u32)),
        9 => (OpKind::Read, lie(random)),
        10 | 11 => (write, FaultKind::Delay(stall)),
        12 => (OpKind::Read, FaultKind::Delay(stall)),
        _ => (OpKind::Sync, FaultKind::Delay(stall)),
    };
    // Reads and syncs are rare.
    let skip = if on == write { skip } else { skip / 10 };
    Fault { skip, ..Fault::next(on, what) }
}

fn lie(random: &mut Random) -> FaultKind {
    match random.below(4) {
        0 => FaultKind::Stale,
        1 => FaultKind::Misdirected { block: random.below(64) as u32 },
        2 => FaultKind::Garbage { sector: random.below(64) as u32, seed: random.next_u64() as u32 },
        _ => FaultKind::Flip { at: random.below(1 << 16) as u32, mask: 1 << random.below(8) },
    }
}

/// Draws a kind of block damage.
pub(super) fn draw_rot(random: &mut Random) -> Rot {
    match random.below(7) {
        0 => Rot::Flip { at: random.below(ALIGNMENT as u64) as u16, mask: 1 << random.below(8) },
        1 => Rot::Garbage { sector: random.below(8) as u8, seed: random.next_u64() as u32 },
        2 => Rot::Lost,
        3 => Rot::Stale,
        4 => Rot::Torn { sectors: random.next_u64() as u8 },
        5 => Rot::Misdirected { block: random.below(64) as u32 },
        _ => Rot::Unreadable,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::plan::fault::FaultKind as Kind;

    #[test]
    fn generated_faults_match_summary_names() {
        let mut random = Random::new(5);
        let mut drawn: BTreeSet<&str> =
            (0..2_000).flat_map(|_| [name(&draw_fault(&mut random)), draw_rot(&mut random).name()]).collect();
        assert!(drawn.iter().all(|name| Kind::NAMES.contains(name)), "{drawn:?}");
        drawn.insert("disk gone");
        let first = Kind::NAMES.iter().position(|name| name.starts_with("block")).unwrap();
        assert_eq!(Kind::NAMES[first..].iter().copied().collect::<BTreeSet<_>>(), drawn);
    }

    #[test]
    fn plain_io_errors_are_not_corruption() {
        let of = |on, what| is_corruption(&Fault::next(on, what));
        assert!(
            !of(OpKind::Write, FaultKind::Errno(libc::EIO)) && !of(OpKind::Read, FaultKind::Errno(libc::EIO))
        );
        assert!(!of(OpKind::Sync, FaultKind::Delay(5)) && !of(OpKind::Write, FaultKind::Short(4096)));
        assert!(!of(OpKind::Write, FaultKind::Torn { sectors: 5, errno: libc::EIO }));
        assert!(
            of(OpKind::Write, FaultKind::Torn { sectors: 5, errno: 0 }) && of(OpKind::Write, FaultKind::Lost)
        );
        assert!(of(OpKind::Sync, FaultKind::Forgets(libc::EIO)) && of(OpKind::Read, FaultKind::Stale));
    }
}
