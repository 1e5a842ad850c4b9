//! Writes from tokio tasks, and who waits for an entry.

use std::time::Instant;

use anyhow::{Context, Result};
use bytes::Bytes;
use crossbeam_channel::Sender;
use peer_common::Caller;
use tokio::sync::oneshot;

use crate::event::Event;

/// Who gets the answer when the leader has applied an entry.
pub(crate) enum Waiter {
    /// A client on the store thread, which sent its write at this time.
    Inline(Instant),
    Task(oneshot::Sender<()>),
    /// A call that this node forwarded, with its number there.
    Peer {
        node: usize,
        call: usize,
    },
}

/// A node's inbox, as its clients see it.
pub(crate) struct Door(pub(crate) Sender<Event>);

impl Caller for Door {
    async fn write(&self, group: usize, command: Bytes) -> Result<()> {
        let (reply, answer) = oneshot::channel();
        let _ = self.0.send(Event::Write { group, command, reply });
        answer.await.context("the node has stopped")
    }
}
