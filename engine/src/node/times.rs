//! When the node last heard its peers, and when its cluster was last backed up. Only reports use this, so the file may be lost.

use std::collections::BTreeMap;

use logdrive_shard::NodeId;

use super::files::Format;
use crate::wire::bytes::{Put, Reader};

/// It is overwritten in place. Its body is the time of the backup, and then a node (u32) and its time for each peer.
pub(super) const TIMES: Format =
    Format { name: "times", temporary: "times", magic: *b"LDT\x1a", version: 1, oldest: 1, room: 0 };

/// Milliseconds since 1970 (u64 each).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Times {
    /// 0 without a backup.
    pub(crate) backup_ms: u64,
    pub(crate) heard_ms: BTreeMap<NodeId, u64>,
}

impl Times {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = self.backup_ms.to_le_bytes().to_vec();
        for (node, time) in &self.heard_ms {
            out.put_u32(node.0);
            out.put_u64(*time);
        }
        out
    }

    pub(super) fn decode(body: &[u8]) -> Times {
        let mut body = Reader::new(body);
        let backup_ms = body.u64().unwrap_or(0);
        Times {
            backup_ms,
            heard_ms: std::iter::from_fn(|| Some((NodeId(body.u32()?), body.u64()?))).collect(),
        }
    }
}
