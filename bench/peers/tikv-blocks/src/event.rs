//! What a store thread receives and reports.

use bytes::Bytes;
use crossbeam_channel::Sender;
use peer_common::{Clients, Digest};
use tokio::sync::oneshot;

use crate::network::Messages;
use crate::writer::WriteTask;

pub(crate) enum Event {
    Messages(Messages),
    /// Tasks come back in the order of their submission.
    Persisted(Box<WriteTask>),
    Start(Box<Clients>),
    /// From a task, for any group.
    Write {
        group: usize,
        command: Bytes,
        reply: oneshot::Sender<()>,
    },
    /// A snapshot that covers the entries up to this index is durable.
    Snapshotted {
        group: usize,
        index: u64,
    },
    /// Asks for the groups' digests, and has leaders announce their commit index.
    Inspect(Sender<Vec<Digest>>),
}

pub(crate) enum Notice {
    /// The node leads all the groups that it should.
    Leading,
    /// All its clients have had their last answer.
    Finished(Box<Clients>),
}
