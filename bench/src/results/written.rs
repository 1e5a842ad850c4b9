//! Write amplification: what the nodes wrote to their disks for each byte of payload.

use serde::{Deserialize, Serialize};

use super::nodes::NodeFigures;

/// Bytes written per byte of the entries' payloads, on the average replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Written {
    /// New records, with their headers and padding.
    pub(crate) log: f64,
    /// Entries that the log moved, to free their segments.
    pub(crate) reclaim: f64,
    pub(crate) snapshots: f64,
    pub(crate) store: f64,
}

impl Written {
    pub(super) const NAMES: [&str; 4] = ["log", "reclaim", "snapshots", "store"];

    /// `None` if nothing was applied, or the nodes do not tell.
    pub(super) fn of(nodes: &[NodeFigures]) -> Option<Written> {
        let sum = |of: fn(&NodeFigures) -> Option<f64>| {
            nodes.iter().filter_map(of).fold(0.0, |sum, rate| sum + rate)
        };
        let payload = Some(sum(|node| node.payload_bytes_per_s)).filter(|payload| *payload > 0.0)?;
        let reclaim = sum(|node| node.reclaim_bytes_per_s);
        Some(Written {
            log: (sum(|node| node.log_bytes_per_s) - reclaim).max(0.0) / payload,
            reclaim: reclaim / payload,
            snapshots: sum(|node| node.snapshot_bytes_per_s) / payload,
            store: sum(|node| node.store_bytes_per_s) / payload,
        })
    }

    /// In the order of [`Written::NAMES`].
    pub(super) fn parts(self) -> [f64; 4] {
        [self.log, self.reclaim, self.snapshots, self.store]
    }

    pub(super) fn describe(self) -> String {
        let parts = Written::NAMES.iter().zip(self.parts()).map(|(name, part)| format!("{name} {part:.2}"));
        let all: f64 = self.parts().iter().sum();
        format!("{all:.2} bytes per byte of payload: {}", parts.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_entries_count_as_reclaim_and_not_as_log() {
        let node = NodeFigures {
            payload_bytes_per_s: Some(100.0),
            log_bytes_per_s: Some(175.0),
            reclaim_bytes_per_s: Some(50.0),
            snapshot_bytes_per_s: Some(300.0),
            ..NodeFigures::default()
        };
        assert_eq!(Written::of(&[node.clone(), node]).unwrap().parts(), [1.25, 0.5, 3.0, 0.0]);
        assert_eq!(Written::of(&[NodeFigures::default()]), None);
    }
}
