//! Random faults of operations, and random damage to stored blocks.

use logdrive_wal::{Fault, FaultKind, OpKind, SimDevice};

use super::model::STATE_PREFIX;
use crate::common::Random;

const BLOCK: usize = 4096;

/// A few writes to the matching files find the disk full, possibly after writing some sectors.
pub(super) fn full_disk(dice: &mut Random, name_contains: &str) -> Fault {
    let torn = FaultKind::Torn { sectors: dice.below(1 << 30), errno: libc::ENOSPC };
    let what = dice.pick(&[FaultKind::Short(0), FaultKind::Short(512), torn]);
    Fault {
        name_contains: name_contains.to_owned(),
        times: dice.pick(&[1, 3, 40]),
        ..Fault::next(OpKind::Write, what)
    }
}

/// A few reads fail or return wrong bytes. The stored bytes stay intact.
pub(super) fn bad_reads(dice: &mut Random) -> Fault {
    let flip = FaultKind::Flip { at: dice.below(512) as u32, mask: 1 << dice.below(8) };
    let what = dice.pick(&[flip, FaultKind::Errno(libc::EIO)]);
    Fault { times: dice.pick(&[1, 2]), ..Fault::at(OpKind::Read, dice.below(30) as u32, what) }
}

/// A file name and a byte offset.
pub(super) type Block = (String, u64);

/// The blocks that may be damaged. Damage beyond what a mark attests looks like a torn tail (FORMAT.md).
pub(super) struct Targets {
    /// Segment headers, seals and marks.
    metadata: Vec<Block>,
    /// In log order.
    pub(super) batches: Vec<Block>,
    /// The first blocks of batches that hold a state there.
    states: Vec<Block>,
}

impl Targets {
    pub(super) fn find(device: &SimDevice, attested: u64) -> Targets {
        let mut metadata = vec![("wal.marks".to_owned(), 0), ("wal.marks".to_owned(), 64 << 10)];
        let (mut batches, mut states) = (Vec::new(), Vec::new());
        for (name, _) in device.list().into_iter().filter(|(name, _)| name.ends_with(".seg")) {
            let id = u64::from_str_radix(&name[4..20], 16).unwrap();
            let bytes = device.read_file(&name).unwrap();
            for (offset, block) in (0..).step_by(BLOCK).zip(bytes.chunks(BLOCK)) {
                let word = |at: usize| u64::from_le_bytes(block[at..at + 8].try_into().unwrap());
                let is_attested = |id_at, position_at| word(id_at) == id && word(position_at) < attested;
                match &block[..4] {
                    b"LDSE" if is_attested(24, 40) => metadata.push((name.clone(), offset)),
                    b"LDS2" if is_attested(8, 16) => metadata.push((name.clone(), offset)),
                    b"LDB2" if is_attested(8, 16) => {
                        if block
                            .windows(4)
                            .take(word(0) as usize >> 32)
                            .any(|bytes| bytes[0] == STATE_PREFIX[0] && bytes == STATE_PREFIX)
                        {
                            states.push((name.clone(), offset));
                        }
                        let blocks = (offset..offset + (word(0) >> 32)).step_by(BLOCK);
                        batches.extend(blocks.map(|offset| (name.clone(), offset)));
                    }
                    _ => {}
                }
            }
        }
        Targets { metadata, batches, states }
    }

    /// Metadata, recent states and the end of the log have recovery code of their own, so they get extra weight.
    pub(super) fn pick(&self, dice: &mut Random) -> Block {
        if self.batches.is_empty() || dice.one_in(4) {
            dice.pick(&self.metadata)
        } else {
            self.pick_batch(dice)
        }
    }

    pub(super) fn pick_batch(&self, dice: &mut Random) -> Block {
        match dice.below(4) {
            0 => self.batches.last().unwrap().clone(),
            1 | 2 if !self.states.is_empty() => {
                dice.pick(&self.states[self.states.len().saturating_sub(4)..])
            }
            _ => dice.pick(&self.batches),
        }
    }
}

/// A damaged block, with its bytes before and after.
pub(super) struct BadBlock {
    block: Block,
    intact: Vec<u8>,
    damaged: Vec<u8>,
}

fn read(device: &SimDevice, (name, offset): &Block) -> Vec<u8> {
    let mut bytes = vec![0; BLOCK];
    device.read_durable(name, *offset, &mut bytes);
    bytes
}

impl BadBlock {
    pub(super) fn inject(dice: &mut Random, device: &SimDevice, block: Block) -> BadBlock {
        let flip = FaultKind::Flip { at: 12 + dice.below(500) as u32, mask: 1 << dice.below(8) };
        let garbage = FaultKind::Garbage { sector: 0, seed: dice.below(1 << 30) as u32 };
        // Without a header or a batch, nothing shows that a file is a segment (FORMAT.md).
        let is_bare = block.1 == 0
            && block.0.ends_with(".seg")
            && read(device, &(block.0.clone(), BLOCK as u64)) == [0; BLOCK];
        let garbage = if is_bare { flip } else { garbage };
        let what = dice.pick(&[flip, garbage, FaultKind::Lost, FaultKind::Errno(libc::EIO)]);
        let intact = read(device, &block);
        device.damage(&block.0, block.1, what);
        BadBlock { damaged: read(device, &block), intact, block }
    }

    /// The fault was transient: the old bytes return, unless the block has been written since.
    pub(super) fn restore(&self, device: &SimDevice) {
        if self.intact != self.damaged && read(device, &self.block) == self.damaged {
            device.overwrite(&self.block.0, self.block.1, &self.intact);
        }
    }
}
