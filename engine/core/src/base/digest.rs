//! The digests of states, and the result of comparing replicas.

use logdrive_api::{DigestHash, DigestSum};
use logdrive_shard::{LogIndex, NodeId};

use crate::api::DigestScheme;

/// The largest state whose digest may block its group without an operator's request.
pub(crate) const BLOCKING_BYTES_MAX: u64 = 4 << 20;
/// The bit of a digest's version that stands for [`DigestHash::Xxh3`].
const HASHED: u32 = 1 << 31;

/// A digest of a group's state. It is equal on nodes that applied the same entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GroupDigest {
    /// The last index applied on this node.
    pub applied: LogIndex,
    /// The digest of the state machine, and of the group's sessions if it ever had any.
    pub digest: u64,
}

/// The states of a group's members at one index.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Comparison {
    /// The index.
    pub index: LogIndex,
    /// The members that gave a digest.
    pub digests: Vec<(NodeId, u64)>,
    /// Those that did not, because they were out of contact, too busy, or past the index. Another comparison may include them.
    pub missing: Vec<NodeId>,
    /// The members that differ, by this comparison or an earlier one. If no majority agrees, all of them do.
    pub differing: Vec<NodeId>,
    /// Those of them that neither lead nor serve reads, until a comparison finds them equal.
    pub quarantined: Vec<NodeId>,
}

/// Computes a digest by a machine's scheme.
#[derive(Clone, Debug)]
pub(crate) struct Digester {
    scheme: DigestScheme,
    of_sessions: u64,
    hash: DigestHash,
    sum: DigestSum,
    bytes: u64,
    /// The last eight bytes.
    trailer: u64,
}

impl Digester {
    pub(crate) fn new(scheme: DigestScheme, hash: DigestHash, of_sessions: u64) -> Digester {
        Digester { scheme, of_sessions, hash, sum: hash.begin(), bytes: 0, trailer: 0 }
    }

    /// Whether it takes the bytes of a snapshot. Otherwise it takes the machine's digest, little-endian.
    pub(crate) fn reads_snapshot(&self) -> bool {
        matches!(self.scheme, DigestScheme::SnapshotBytes { .. } | DigestScheme::SnapshotTrailer { .. })
    }

    pub(crate) fn add(&mut self, bytes: &[u8]) {
        if let DigestScheme::SnapshotBytes { .. } = self.scheme {
            self.bytes += bytes.len() as u64;
            self.sum.add(bytes);
        } else {
            let last = &bytes[bytes.len().saturating_sub(8)..];
            self.trailer = last.iter().fold(self.trailer, |last, byte| last >> 8 | u64::from(*byte) << 56);
        }
    }

    /// The version that is sent to the leader, and the digest. Schemes that give the same digest share their versions.
    pub(crate) fn finish(self) -> (u32, u64) {
        let version = match self.scheme {
            DigestScheme::Blocking { version } | DigestScheme::SnapshotTrailer { version } => {
                1 << 16 | u32::from(version)
            }
            DigestScheme::SnapshotBytes { version } => 2 << 16 | u32::from(version),
            _ => 0,
        };
        let digest = match self.scheme {
            DigestScheme::SnapshotBytes { .. } => (self.bytes << 32) ^ self.sum.finish(),
            _ => self.trailer,
        };
        (version | hash_bit(self.hash), digest ^ self.of_sessions)
    }
}

/// The machine's part of a version from [`Digester::finish`], unless that has used another hash.
pub(crate) fn version_with(hash: DigestHash, version: u32) -> Option<u32> {
    (version & HASHED == hash_bit(hash)).then_some(version & !HASHED)
}

fn hash_bit(hash: DigestHash) -> u32 {
    if hash == DigestHash::Xxh3 { HASHED } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_at_level_7_is_the_released_one() {
        let mut digester =
            Digester::new(DigestScheme::SnapshotBytes { version: 1 }, DigestHash::at_level(7), 0);
        b"123456789".chunks(2).for_each(|slice| digester.add(slice));
        assert_eq!(digester.finish(), (0x2_0001, 0x9_E306_9283));
    }

    #[test]
    fn digest_does_not_depend_on_slices() {
        let snapshot = [&b"some state"[..], &77_u64.to_le_bytes()].concat();
        let digest = |scheme, bytes: &[u8], slice| {
            let mut digester = Digester::new(scheme, DigestHash::Xxh3, 2);
            bytes.chunks(slice).for_each(|slice| digester.add(slice));
            digester.finish().1
        };
        let whole = DigestScheme::SnapshotBytes { version: 0 };
        for slice in 1..=snapshot.len() {
            assert_eq!(digest(DigestScheme::SnapshotTrailer { version: 0 }, &snapshot, slice), 77 ^ 2);
            assert_eq!(digest(whole, &snapshot, slice), digest(whole, &snapshot, 100));
            assert_ne!(digest(whole, &snapshot[1..], slice), digest(whole, &snapshot, 100));
        }
    }
}
