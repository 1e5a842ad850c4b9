//! Converts a reply of very many items to RESP on another thread, since that can take a second.
//!
//! To its connection, such a reply merely arrives later, and it keeps its reserved memory until then. The connection's later
//! completions queue behind it. Each core converts one reply at a time.

use std::sync::{Arc, OnceLock};

use logdrive::api::Error;
use logdrive::kv::Reply;
use logdrive_shard::{LogIndex, Moment};
use logdrive_wal::thread_pool::ThreadPool;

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
            if self.long_replies.converted.is_none() {
                self.long_replies.converted = self.start_conversion(first);
            }
            if self.is_converting() {
                return;
            }
            let LongReplies { queue, counts, converted } = &mut self.long_replies;
            let Some(Completion { key, seq, result, reply }) = queue.pop_front() else { return };
            if let Some(count @ 2..) = counts.remove(&key) {
                counts.insert(key, count - 1);
            }
            let converted = converted.take().and_then(Arc::into_inner).and_then(OnceLock::into_inner);
            self.deliver_answer(now, (key, seq), result, &reply, converted);
        }
    }

    /// Whether the thread is at work.
    pub(crate) fn is_converting(&self) -> bool {
        self.long_replies.converted.as_ref().is_some_and(|converted| Arc::strong_count(converted) > 1)
    }

    /// `None` if the core is to convert the reply: it is short, or the system has refused a thread.
    fn start_conversion(&self, completion: &Completion) -> Option<Arc<OnceLock<Vec<u8>>>> {
        let (connection, shape) = self.long_shape(completion.key, completion.seq, &completion.reply)?;
        let pending = connection.pipeline.get(completion.seq)?;
        let (protocol, shapes, reply) = (pending.protocol, pending.shapes.clone(), completion.reply.clone());
        let result = Arc::new(OnceLock::new());
        let slot = result.clone();
        let convert = move || {
            let mut converted = Vec::new();
            write_all(&mut Writer::new(&mut converted, protocol), shape, &shapes, &reply);
            slot.get_or_init(|| converted);
        };
        ThreadPool::on_demand("logdrive-reply", 1).submit(convert).is_ok().then_some(result)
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
