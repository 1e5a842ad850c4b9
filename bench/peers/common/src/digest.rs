//! A summary of a group's state, and the check that all nodes applied the same entries.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::load::NODES;

/// Followers may learn the last commit index only from a heartbeat.
const SETTLE_MAX: Duration = Duration::from_secs(30);

/// Stands for one group's state. As a state machine, it does the same work per entry as logdrive's `DigestMachine`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    pub(crate) checksum: u64,
    pub(crate) entries: u64,
}

impl Digest {
    pub(crate) fn apply(&mut self, index: u64, value: &[u8]) {
        self.checksum = mix(mix(self.checksum ^ index) ^ u64::from(crc32c::crc32c(value)));
        self.entries += 1;
    }
}

/// Polls the digests of each node's groups until all nodes have applied exactly the acknowledged entries.
pub fn await_agreement(acknowledged: u64, mut digests_of: impl FnMut(usize) -> Vec<Digest>) -> Result<()> {
    let deadline = Instant::now() + SETTLE_MAX;
    loop {
        match check(acknowledged, &std::array::from_fn(&mut digests_of)) {
            Err(_) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(20)),
            result => return result,
        }
    }
}

fn check(acknowledged: u64, nodes: &[Vec<Digest>; NODES]) -> Result<()> {
    for (node, groups) in (1..).zip(nodes) {
        let applied: u64 = groups.iter().map(|digest| digest.entries).sum();
        ensure!(
            applied == acknowledged,
            "node {node} applied {applied} of {acknowledged} acknowledged entries"
        );
        ensure!(*groups == nodes[0], "nodes 1 and {node} applied different entries");
    }
    Ok(())
}

/// The output function of SplitMix64.
pub(crate) fn mix(value: u64) -> u64 {
    logdrive_random::Random::new(value).next_u64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_finds_lost_and_different_entries() {
        let [a, b] = [b"a", b"b"].map(|value| {
            let mut digest = Digest::default();
            digest.apply(1, value);
            digest
        });
        let verdict = |third| check(1, &[vec![a], vec![a], vec![third]]).map_err(|error| error.to_string());
        assert_eq!(verdict(a), Ok(()));
        assert_eq!(verdict(b).unwrap_err(), "nodes 1 and 3 applied different entries");
        assert_eq!(verdict(Digest::default()).unwrap_err(), "node 3 applied 0 of 1 acknowledged entries");
    }
}
