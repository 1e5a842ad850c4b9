//! Converts a reply of very many items to RESP on another thread, since that can take a second.
//!
//! To its connection, such a reply merely arrives later, and it keeps its reserved memory until then. The connection's later
//! completions queue behind it. Each core converts one reply at a time.

use std::sync::Arc;
use std::thread::JoinHandle;

use logdrive::api::Error;
use logdrive::kv::Reply;
use logdrive_shard::{LogIndex, Moment};
use rustix::process::getpid;
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::Frontend;
use super::reply_queue::{Completion, LongReplies, SHORT_BYTES_MAX};
use crate::backend::Backend;
use crate::connection::{Closing, Connection};
use crate::pipeline::{RequestKind, Seq};
use crate::resp::reply::Writer;
use crate::resp::shape::{ReplyShape, write_all};

/// A reply of fewer items takes ten milliseconds at most.
const SHORT_ITEMS_MAX: usize = 32 << 10;
/// Even counting the items of a larger reply could take long.
const COUNTED_BYTES_MAX: usize = 16 << 20;

impl<B: Backend> Frontend<B> {
    /// Queues a completion if it is long, or follows a long one. Returns whether it did.
    pub(super) fn maybe_queue_reply(
        &mut self,
        (key, seq): (u32, Seq),
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) -> bool {
        if !self.long_replies.counts.contains_key(&key) && self.long_shape(key, seq, reply).is_none() {
            return false;
        }
        *self.long_replies.counts.entry(key).or_default() += 1;
        self.long_replies.queue.push_back(Completion { key, seq, result, reply: Arc::new(reply.to_vec()) });
        true
    }

    /// Hands out the queued completions that are ready, and starts the next conversion. Each tick calls it.
    pub(super) fn poll_long_replies(&mut self, now: Moment) {
        while let Some(first) = self.long_replies.queue.front() {
            if self.long_replies.thread.is_none() {
                self.long_replies.thread = self.start_conversion(first);
            }
            if self.is_converting() {
                return;
            }
            let LongReplies { queue, counts, thread } = &mut self.long_replies;
            let Some(Completion { key, seq, result, reply }) = queue.pop_front() else { return };
            if let Some(count @ 2..) = counts.remove(&key) {
                counts.insert(key, count - 1);
            }
            let converted = thread.take().and_then(|thread| thread.join().ok());
            self.deliver_answer(now, (key, seq), result, &reply, converted);
        }
    }

    /// Whether the thread is at work.
    pub(crate) fn is_converting(&self) -> bool {
        self.long_replies.thread.as_ref().is_some_and(|thread| !thread.is_finished())
    }

    /// `None` if the core is to convert the reply: it is short, or the system has refused a thread.
    fn start_conversion(&self, completion: &Completion) -> Option<JoinHandle<Vec<u8>>> {
        let (connection, shape) = self.long_shape(completion.key, completion.seq, &completion.reply)?;
        let pending = connection.pipeline.get(completion.seq)?;
        let (protocol, shapes, reply) = (pending.protocol, pending.shapes.clone(), completion.reply.clone());
        let convert = move || {
            let mut converted = Vec::new();
            write_all(&mut Writer::new(&mut converted, protocol), shape, &shapes, &reply);
            converted
        };
        spawn_unpinned(convert)
    }

    /// The connection and the shape of a reply, if converting it takes long.
    fn long_shape(&self, key: u32, seq: Seq, reply: &[u8]) -> Option<(&Connection, ReplyShape)> {
        let connection = &self.connections[key as usize].as_deref()?.connection;
        if reply.len() <= SHORT_BYTES_MAX || connection.closing == Closing::Gone {
            return None;
        }
        let shape = match connection.pipeline.get(seq).filter(|it| it.kind != RequestKind::Barrier)?.shape {
            ReplyShape::Script | ReplyShape::ScriptWrites | ReplyShape::Watch => return None,
            ReplyShape::Wait => connection.waiting.as_ref()?.request.shape,
            shape => shape,
        };
        let is_long = matches!(shape, ReplyShape::Nested | ReplyShape::Transaction)
            || reply.len() > COUNTED_BYTES_MAX
            || matches!(Reply::decode(reply), Ok(Reply::Values(items)) if items.left() > SHORT_ITEMS_MAX);
        is_long.then_some((connection, shape))
    }
}

/// Starts a thread on the CPUs of the main thread. It would otherwise inherit its core's, which may be pinned to one.
fn spawn_unpinned<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<JoinHandle<T>> {
    let run = || {
        // On failure, the thread shares the core's CPU.
        let _ = sched_getaffinity(Some(getpid())).and_then(|cpus| sched_setaffinity(None, &cpus));
        work()
    };
    std::thread::Builder::new().name("logdrive-reply".into()).spawn(run).ok()
}

#[cfg(test)]
mod tests {
    use rustix::thread::{CpuSet, sched_getcpu};

    use super::*;

    #[test]
    fn reply_thread_leaves_pinned_cpu() {
        let cpus = || sched_getaffinity(None).unwrap();
        let core = std::thread::spawn(move || {
            let mut one = CpuSet::new();
            one.set(sched_getcpu());
            sched_setaffinity(None, &one).unwrap();
            (spawn_unpinned(cpus).unwrap().join().unwrap(), cpus().count())
        });
        assert_eq!(core.join().unwrap(), (cpus(), 1));
    }
}
