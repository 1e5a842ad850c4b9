//! Sets of group ids as bits, and the messages with which nodes replace tombstones by them.

use logdrive_shard::GroupId;

use super::bytes::{Put, Reader};

/// The first feature level at which nodes drop tombstones.
pub const LEVEL_WITH_ENDED_IDS: u16 = 8;
/// The number of consecutive ids in a block.
pub const BLOCK_IDS: u64 = 4096;

const WORDS: usize = BLOCK_IDS as usize / 64;

/// The first id of the block that has `group`, which names that block.
pub fn block_of(group: GroupId) -> GroupId {
    GroupId(group.0 - group.0 % BLOCK_IDS)
}

/// Some ids of one block. Encoded, bit `n % 8` of byte `n / 8` stands for its `n`th id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdBits(Box<[u64; WORDS]>);

impl Default for IdBits {
    fn default() -> IdBits {
        IdBits(Box::new([0; WORDS]))
    }
}

impl IdBits {
    pub fn contains(&self, group: GroupId) -> bool {
        self.0[(group.0 % BLOCK_IDS / 64) as usize] >> (group.0 % 64) & 1 == 1
    }

    pub fn insert(&mut self, group: GroupId) {
        self.0[(group.0 % BLOCK_IDS / 64) as usize] |= 1 << (group.0 % 64);
    }

    /// Returns whether any id was new.
    pub fn add(&mut self, other: &IdBits) -> bool {
        let is_new = self.0.iter().zip(&*other.0).any(|(own, other)| other & !own != 0);
        self.0.iter_mut().zip(&*other.0).for_each(|(own, other)| *own |= other);
        is_new
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        self.0.iter().for_each(|word| out.put_u64(*word));
    }

    pub fn decode(from: &mut Reader<'_>) -> Option<IdBits> {
        let mut bits = IdBits::default();
        bits.0.iter_mut().try_for_each(|word| from.u64().map(|read| *word = read))?;
        Some(bits)
    }
}

impl FromIterator<GroupId> for IdBits {
    fn from_iter<I: IntoIterator<Item = GroupId>>(groups: I) -> IdBits {
        let mut bits = IdBits::default();
        groups.into_iter().for_each(|group| bits.insert(group));
        bits
    }
}

/// What a node knows of a block of ids. It is both the question and the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockReport {
    pub round: u64,
    /// The CRC32C of the ids of the cluster's nodes, as the sender knows them.
    pub nodes_crc: u32,
    /// The groups whose end is durable on the sender's node, and of which it makes no replica any more.
    pub ended: IdBits,
    /// Those of which it has a replica, or for which one of its groups waits.
    pub in_use: IdBits,
}

impl BlockReport {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64(self.round);
        out.put_u32(self.nodes_crc);
        self.ended.encode(out);
        self.in_use.encode(out);
    }

    pub(super) fn decode(from: &mut Reader<'_>) -> Option<BlockReport> {
        let (round, nodes_crc) = (from.u64()?, from.u32()?);
        Some(BlockReport { round, nodes_crc, ended: IdBits::decode(from)?, in_use: IdBits::decode(from)? })
    }
}
