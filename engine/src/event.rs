//! The inputs of a core. The runtime and the mesh produce them.

use logdrive_shard::{NodeId, SessionOp};

use crate::api::ReadPolicy;
use crate::ids::{LinkId, PortId, Slot};
use crate::wire::PeerHello;

/// One thing that happened. `handle` steps the groups it touches; nothing leaves before [`Core::turn`](crate::core::Core::turn).
#[derive(Debug)]
pub enum Event<'a> {
    /// One whole frame (header included) arrived on a link.
    Frame {
        /// From.
        link: LinkId,
        /// The bytes, read in place.
        bytes: &'a [u8],
    },
    /// A connection to a peer core finished its handshake.
    LinkUp {
        /// The peer, its boot and the groups it hosts.
        hello: &'a PeerHello,
    },
    /// A connection ended.
    LinkDown {
        /// Which.
        link: LinkId,
    },
    /// A client proposes.
    Propose {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// Payload.
        payload: &'a [u8],
    },
    /// A client opens, uses or ends a session. The answer to [`SessionOp::Open`] is the session's number, as the index and as 8 bytes
    /// little-endian.
    Session {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// What is asked.
        op: SessionOp<'a>,
    },
    /// A client reads.
    Read {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// How it may be answered.
        policy: ReadPolicy,
        /// For [`StateMachine::query`](crate::api::StateMachine::query).
        request: &'a [u8],
    },
    /// The log's disk has completions.
    Disk,
    /// The disk of the snapshots has completions.
    SnapshotDisk,
    /// An operator or embedder wants a group's leadership moved. Answered when the group tells how that ended: with index 0 and the
    /// number of the node that leads now (4 bytes, little-endian), or with why it did not come about.
    Transfer {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// To whom; `NONE`: to the best.
        to: NodeId,
    },
    /// An operator or embedder calls a leader transfer off, whoever began it. Answered at once, with index 0 and the number of the node
    /// that leadership was being handed to (4 bytes, little-endian; `NONE` if no transfer was under way). Those who wait for the
    /// transfer are told [`TransferCancelled`](crate::api::Error::TransferCancelled).
    CancelTransfer {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
    },
    /// A client wants another configuration. Answered when the one that the change ends with is committed, with its index (also in
    /// the 8 bytes of the reply): a joint one that is left by itself was left then.
    Change {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// The change.
        change: &'a logdrive_shard::MembershipChange,
    },
    /// An operator or embedder wants a snapshot of a group's state here. Answered when one of what is applied now is durable, with its
    /// index (also in the 8 bytes of the reply).
    Snapshot {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
    },
    /// This member campaigns now, for tests and repair. Where a leader is in contact with a quorum, nobody votes for it.
    Campaign {
        /// The group.
        slot: Slot,
    },
    /// An operator wants all leaders moved off this core, and none to come back until the same is told with `false`. Whoever is elected
    /// here meanwhile, because nobody else can be, leads until somebody else can.
    Drain(bool),
    /// The node is about to stop: hand leadership of all groups over; refuse new proposals with `NotLeader` once handed over.
    HandOver,
}
