//! Requests that one node forwards to another, from frame version 6.
//!
//! They have a connection of their own, so they reach nodes that share no group and never delay replication. It begins as an
//! announcement whose introduction sets `forwards_requests`. Messages are framed like those of the handshake, with kind 16.
//!
//! ```text
//! from the dialler   1 Request  id, expiry on the acceptor's clock, group, action, payload
//! from the acceptor  2 Answer   id, index, reply
//!                    3 Failure  id, error
//!                    4 Pulse    the acceptor's monotonic clock; sent first, and then every 100 ms
//! ```
//!
//! `codec.rs` lists the codes and fields. The acceptor executes a request once or not at all, and never forwards it further.

mod codec;
#[cfg(test)]
mod tests;

use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

use crate::api::{Error, GroupOperation, ReadPolicy, SessionCall};

use self::codec::Field;
use super::bytes::Reader;
use super::handshake::{
    HANDSHAKE_HEADER_LEN, HandshakeError, is_handshake, malformed, open_message, seal_message, start_message,
};

/// The first frame version whose builds take forwarded requests.
pub(crate) const VERSION_WITH_REQUESTS: u16 = 6;
/// The largest reply that is sent to another node.
pub(crate) const REPLY_BYTES_MAX: usize = 64 << 20;

const KIND_REQUESTS: u16 = 16;
const BODY_BYTES_MAX: usize = REPLY_BYTES_MAX + 1024;

/// What a request asks of its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Propose,
    Read { policy: ReadPolicy },
    OpenSession,
    Command { call: SessionCall },
    KeepSession { session: u64 },
    CloseSession { session: u64 },
    Operate { operation: GroupOperation },
    Transfer { to: NodeId },
}

/// A message, without the payload or reply that fills the rest of its body.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Message {
    Request { id: u64, expires: Moment, group: GroupId, action: Action },
    Answer { id: u64, index: LogIndex },
    Failure { id: u64, error: Error },
    Pulse { now: Moment },
}

impl Message {
    /// Appends the message and its data to `out`.
    pub(crate) fn encode(&self, data: &[u8], out: &mut Vec<u8>) {
        let start = start_message(out, KIND_REQUESTS);
        self.put(out);
        out.extend_from_slice(data);
        seal_message(out, start);
    }

    /// The length of the message at the start of `bytes`, once all of it is there.
    pub(crate) fn complete_len(bytes: &[u8]) -> Result<Option<usize>, HandshakeError> {
        let Some(header) = bytes.get(..HANDSHAKE_HEADER_LEN) else { return Ok(None) };
        let mut fields = Reader::new(&header[8..]);
        let (true, Some(KIND_REQUESTS), Some(0), Some(len)) =
            (is_handshake(header), fields.u16(), fields.u16(), fields.u32())
        else {
            return Err(malformed("unknown message kind among forwarded requests"));
        };
        if len as usize > BODY_BYTES_MAX {
            return Err(HandshakeError::TooLong { len: len.into(), limit: BODY_BYTES_MAX as u64 });
        }
        Ok(Some(HANDSHAKE_HEADER_LEN + len as usize).filter(|len| *len <= bytes.len()))
    }

    /// Reads a whole message, header included, and returns it with its data.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(Message, &[u8]), HandshakeError> {
        let (_, body) = open_message(bytes)?;
        let mut fields = Reader::new(body);
        let message = Message::get(&mut fields).ok_or(malformed("invalid forwarded request or answer"))?;
        Ok((message, &body[body.len() - fields.left()..]))
    }
}
