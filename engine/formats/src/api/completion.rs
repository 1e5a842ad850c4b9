//! Answers, singly and in batches.

use std::time::Duration;

use logdrive_api::clear_replies;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::{Error, Session};

/// The result of a proposal or read through a `GroupClient`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Answer {
    /// The group that served it. After a split, that may not be the group that was asked.
    pub group: GroupId,
    /// The node that served it.
    pub node: NodeId,
    /// For a proposal, the index of its entry. For a read, the applied index that it saw.
    pub index: LogIndex,
    /// The reply of the state machine.
    pub reply: Vec<u8>,
    /// For a [bounded](super::ReadPolicy::Bounded) read, how old the state may have been. Otherwise zero.
    pub age: Duration,
}

#[doc(hidden)]
impl Answer {
    #[inline]
    pub fn from_parts(
        group: GroupId,
        node: NodeId,
        index: LogIndex,
        reply: Vec<u8>,
        age: Duration,
    ) -> Answer {
        Answer { group, node, index, reply, age }
    }
}

impl Answer {
    /// The session, if this answers [`Request::open_session`](super::Request::open_session).
    pub fn session(&self) -> Option<Session> {
        self.reply[..].try_into().ok().map(u64::from_le_bytes).map(Session::new)
    }
}

/// The answer to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Completion {
    /// The request's token.
    pub token: u64,
    /// For a proposal, the index of its entry. For a read, the applied index that it saw.
    pub result: Result<LogIndex, Error>,
    /// Where the reply is in [`Completions`].
    reply: (usize, usize),
}

/// One turn's answers for one port. All replies share a reusable buffer, so answering does not allocate.
#[derive(Debug, Default)]
pub struct Completions {
    items: Vec<Completion>,
    bytes: Vec<u8>,
}

impl Completions {
    /// Adds an answer with its reply (empty for errors).
    #[inline]
    pub fn push(&mut self, token: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(reply);
        self.items.push(Completion { token, result, reply: (start, self.bytes.len()) });
    }

    /// Moves all answers from `other` to the end of this batch.
    pub fn append(&mut self, other: &mut Completions) {
        if self.items.is_empty() {
            std::mem::swap(self, other);
        } else {
            let base = self.bytes.len();
            self.bytes.extend_from_slice(&other.bytes);
            self.items.extend(
                other
                    .items
                    .iter()
                    .map(|item| Completion { reply: (item.reply.0 + base, item.reply.1 + base), ..*item }),
            );
        }
        other.clear();
    }

    /// The answers with their replies, in completion order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&Completion, &[u8])> {
        self.items.iter().map(|item| (item, &self.bytes[item.reply.0..item.reply.1]))
    }

    /// The number of answers.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// The size of the contents.
    #[doc(hidden)]
    pub fn bytes(&self) -> usize {
        size_of_val(&self.items[..]) + self.bytes.len()
    }

    /// Gives up the unused memory if all of it exceeds `bytes_max`.
    #[doc(hidden)]
    pub fn trim(&mut self, bytes_max: usize) {
        if self.items.capacity() * size_of::<Completion>() + self.bytes.capacity() > bytes_max {
            self.items.shrink_to_fit();
            self.bytes.shrink_to_fit();
        }
    }

    /// Clears the contents but keeps the allocations, unless they are very large.
    #[inline]
    pub fn clear(&mut self) {
        self.items.clear();
        clear_replies(&mut self.bytes);
    }
}
