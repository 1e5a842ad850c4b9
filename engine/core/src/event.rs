//! The inputs of a core. The runtime and the mesh produce them.

use logdrive_shard::{NodeId, SessionOp};

use crate::api::ReadPolicy;
use crate::ids::{LinkId, PortId, Slot};
use crate::wire::PeerHello;

/// An input of a core. `handle` steps the groups that it concerns; nothing is sent before [`Core::turn`](crate::Core::turn).
// Programs may match this whole, so it gets no more variants. A new input is a method in `calls/`.
#[derive(Debug)]
pub enum Event<'a> {
    /// One whole frame (header included) arrived on a link.
    Frame {
        /// The link that it arrived on.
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
        /// The link.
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
    /// A client opens, uses or ends a session. The answer to [`SessionOp::Open`] is the session's number, as 8 bytes
    /// little-endian. In a configured group, it equals the index.
    Session {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// The operation.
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
    /// An operator or embedder asks for a leader transfer. Answered when the transfer ends: with index 0 and the new leader's node
    /// id (4 bytes, little-endian), or with the reason why it failed.
    Transfer {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
        /// The new leader; `NONE` picks the best candidate.
        to: NodeId,
    },
    /// An operator or embedder cancels a leader transfer, no matter who began it. Answered at once, with index 0 and the target's
    /// node id (4 bytes, little-endian; `NONE` if no transfer was in progress). Requests that wait for the transfer fail with
    /// [`TransferCancelled`](crate::api::Error::TransferCancelled).
    CancelTransfer {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
    },
    /// A client asks for a membership change. Answered when the final configuration is committed, with its index (also as the 8
    /// bytes of the reply). A joint configuration that is left automatically has been left by then.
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
    /// An operator or embedder asks for a snapshot of a group on this node. Answered when a snapshot that covers everything applied
    /// so far is durable, with its index (also as the 8 bytes of the reply).
    Snapshot {
        /// Where the answer goes.
        port: PortId,
        /// Returned with the answer.
        token: u64,
        /// The group.
        slot: Slot,
    },
    /// Makes this member campaign now, for tests and repair. It gets no votes while a leader is in contact with a quorum.
    Campaign {
        /// The group.
        slot: Slot,
    },
    /// `true` moves all leaders off this core and keeps them off until `false`. A member that is elected here meanwhile, because no
    /// other can be, leads until another can take over.
    Drain(bool),
    /// The node is about to stop: hand leadership of all groups over; refuse new proposals with `NotLeader` once handed over.
    HandOver,
}
