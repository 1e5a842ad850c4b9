//! Requests that one node forwards to another, from frame version 6.
//!
//! They have a connection of their own, so they reach nodes that share no group and never delay replication. It begins as an
//! announcement whose introduction sets `forwards_requests`. Messages are framed like those of the handshake, with kind 16.
//!
//! ```text
//! from the dialler   1 Request  id, expiry on the acceptor's clock, group, action, payload
//!                    5 Service  topic, payload; from frame version 7, and not answered
//! from the acceptor  2 Answer   id, index, reply
//!                    3 Failure  id, error
//!                    4 Pulse    the acceptor's monotonic clock; sent first, and then every 100 ms
//! ```
//!
//! A client that is no node speaks the same messages at a node's client address, from frame version 8. It begins with `6 Login`, and gets
//! `7 Welcome` or `8 Refused`. `targets.rs` has the only `Service` messages between the two.
//!
//! The welcome names the highest version that both speak. Version 9 (0.1.4, not released yet) adds two things:
//!
//! - The dialler cancels a request by sending a `Failure` with its id. The request is still answered.
//! - A pulse is followed by the ids (8 bytes each) of queries that have been running for long. Earlier builds ignore them.
//!
//! An expiry is the last pulse plus the time that the call had left when that arrived, so the two clocks need not agree.
//!
//! `codec.rs` lists the codes and fields. The acceptor executes a request once or not at all, and never forwards that of a node.

mod changes;
mod codec;
mod message;
mod targets;
#[cfg(test)]
mod tests;

use logdrive_shard::LogIndex;

pub use self::changes::{ChangesReply, decode_change, encode_change};
pub use self::message::{ListedNode, Message, REPLY_BYTES_MAX, Welcome};
pub use self::targets::{GroupCores, Target, VERSION_WITH_TARGETS};

/// As the position of a hold, it stands for the leader's next index, from feature level 7 on. Any position that a caller has read may be
/// discarded before its hold is applied, which then keeps nothing.
pub const HOLD_FROM_NOW: LogIndex = LogIndex((1 << 62) + 1);

/// The first frame version whose builds take forwarded requests.
pub const VERSION_WITH_REQUESTS: u16 = 6;
/// The first frame version whose builds take messages between services.
pub const VERSION_WITH_MESSAGES: u16 = 7;
/// The first frame version whose builds take clients that are no nodes.
pub const VERSION_WITH_CLIENTS: u16 = 8;
/// The first frame version whose builds take cancellations.
pub const VERSION_WITH_CANCELS: u16 = 9;
