//! Answers, singly and in batches.

use std::ops::Range;
use std::time::Duration;

use logdrive_api::clear_replies;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::pages::Page;
use super::{Error, Session};

/// As the start of a reply, it says that the end is the number of its page.
const IN_PAGE: usize = usize::MAX;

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

/// One turn's answers for one port. The replies lie in reusable buffers, so answering does not allocate.
#[derive(Debug, Default)]
pub struct Completions {
    items: Vec<Completion>,
    bytes: Vec<u8>,
    pages: Vec<Page>,
    page_bytes: usize,
}

impl Completions {
    /// Adds an answer with its reply (empty for errors).
    #[inline]
    pub fn push(&mut self, token: u64, result: Result<LogIndex, Error>, reply: &[u8]) {
        let start = self.bytes.len();
        self.bytes.extend_from_slice(reply);
        self.items.push(Completion { token, result, reply: (start, self.bytes.len()) });
    }

    /// Adds an answer without copying its reply.
    #[doc(hidden)]
    pub fn push_page(&mut self, token: u64, index: LogIndex, page: Page) {
        self.items.push(Completion { token, result: Ok(index), reply: (IN_PAGE, self.pages.len()) });
        self.page_bytes += page.bytes().len();
        self.pages.push(page);
    }

    /// Moves all answers from `other` to the end of this batch.
    pub fn append(&mut self, other: &mut Completions) {
        if self.items.is_empty() {
            std::mem::swap(self, other);
        } else {
            let moved = |reply| match reply {
                (IN_PAGE, page) => (IN_PAGE, page + self.pages.len()),
                (start, end) => (start + self.bytes.len(), end + self.bytes.len()),
            };
            self.items
                .extend(other.items.iter().map(|item| Completion { reply: moved(item.reply), ..*item }));
            self.bytes.extend_from_slice(&other.bytes);
            self.pages.append(&mut other.pages);
            self.page_bytes += other.page_bytes;
        }
        other.clear();
    }

    /// The answers with their replies, in completion order.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&Completion, &[u8])> {
        self.iter_from(0)
    }

    /// The same, without the first few.
    #[doc(hidden)]
    #[inline]
    pub fn iter_from(&self, first: usize) -> impl Iterator<Item = (&Completion, &[u8])> {
        self.items[first..].iter().map(|item| {
            let (start, end) = item.reply;
            (item, self.bytes.get(start..end).unwrap_or_else(|| self.pages[end].bytes()))
        })
    }

    /// Drops the pages of answers that are not read again.
    #[doc(hidden)]
    pub fn release(&mut self, answers: Range<usize>) {
        for item in self.items[answers].iter().filter(|item| item.reply.0 == IN_PAGE) {
            self.page_bytes -= std::mem::take(&mut self.pages[item.reply.1]).bytes().len();
        }
    }

    /// The errors among the answers.
    #[doc(hidden)]
    #[inline]
    pub fn errors_mut(&mut self) -> impl Iterator<Item = &mut Error> {
        self.items.iter_mut().filter_map(|item| item.result.as_mut().err())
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
        size_of_val(&self.items[..]) + self.bytes.len() + self.page_bytes
    }

    /// Gives up the unused memory if all of it exceeds `bytes_max`.
    #[doc(hidden)]
    pub fn trim(&mut self, bytes_max: usize) {
        if self.items.capacity() * size_of::<Completion>() + self.bytes.capacity() > bytes_max {
            self.items.shrink_to_fit();
            self.bytes.shrink_to_fit();
            self.pages.shrink_to_fit();
        }
    }

    /// Clears the contents but keeps the allocations, unless they are very large.
    #[inline]
    pub fn clear(&mut self) {
        self.items.clear();
        self.pages.clear();
        self.page_bytes = 0;
        clear_replies(&mut self.bytes);
    }
}
