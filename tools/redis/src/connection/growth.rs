//! Finds memory and disk space for what a write adds beyond its own size. It counts against the budget from before the append until it is applied.
//!
//! Only the state machine knows the size of a stored result. So the entry says how much it may take, and fails without effect if that
//! is too little. A first attempt gets little, so that many clients can have one. It is *tentative*: the connection sends nothing
//! later until it has succeeded, or has been sent again with as much as the node can spare.

use logdrive::api::Error;
use logdrive::kv::{
    ENTRY_MEMORY_BYTES_MAX, Failure, Growth, OBJECT_BYTES_MAX, Reply, compress_entry, limit_collections,
    limit_entry_at,
};
use logdrive::levels;
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::Connection;
use crate::backend::Backend;
use crate::budget::{Need, SMALL_BYTES};
use crate::context::CoreContext;
use crate::pipeline::{Attempt, RequestState, Seq};
use crate::resp::shape::ReplyShape;

/// A first attempt gets this share of the spare memory.
const FIRST_SHARE: u64 = 512;
/// It gets the most that any entry may take if that is no more than this share.
const AMPLE_SHARE: u64 = 8;

/// Other leaders fill the same replicas meanwhile, so growth counts once for every two nodes, up to this many times.
const WEIGHT_MAX: u64 = 4;
/// A store writes new data twice: to its journal, and to a table.
const DISK_COPIES: u64 = 2;

impl Connection {
    /// Reserves memory for a write's growth and its reply, and limits its entry to that. Returns `None` if it must wait.
    pub(super) fn reserve_growth<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        (growth, reply_bytes): (Growth, u64),
    ) -> Option<u64> {
        let is_limited = growth.wants_limit && context.backend.level() >= levels::LIMITED_ENTRIES;
        let weight = (context.topology.nodes().len() as u64).div_ceil(2).min(WEIGHT_MAX);
        let builds = growth.stores > 0 || growth.padding_bytes > 0;
        let disk = context.backend.disk_headroom_bytes().filter(|_| builds);
        let disk = disk.map(|bytes| bytes / (weight * DISK_COPIES));
        let most = ENTRY_MEMORY_BYTES_MAX.min(disk.unwrap_or(u64::MAX));
        let spare = (context.budget.spare() / weight).min(disk.unwrap_or(u64::MAX));
        let pending = self.pipeline.expect(seq);
        let (attempt, bytes) = match growth.stores {
            0 if growth.padding_bytes <= SMALL_BYTES as u64 => (Attempt::Small, growth.padding_bytes),
            0 => (Attempt::Full, growth.padding_bytes),
            stores if !is_limited => (Attempt::Full, growth.padding_bytes + stores * OBJECT_BYTES_MAX as u64),
            _ if pending.attempt == Attempt::Full || spare / AMPLE_SHARE >= ENTRY_MEMORY_BYTES_MAX => {
                (Attempt::Full, ENTRY_MEMORY_BYTES_MAX)
            }
            _ => (Attempt::Tentative, (spare / FIRST_SHARE).max(SMALL_BYTES as u64)),
        };
        pending.attempt = attempt;
        let bytes = bytes.min(most);
        let disk = disk.filter(|_| attempt != Attempt::Small);
        let need = Need {
            bytes_min: if is_limited { 0 } else { weight * growth.padding_bytes.min(ENTRY_MEMORY_BYTES_MAX) },
            bytes_wanted: weight * bytes + reply_bytes,
            growth_reserved_max: disk.map(|disk| disk - bytes),
            padding_bytes: if growth.padding_bytes > SMALL_BYTES as u64 { growth.padding_bytes } else { 0 },
        };
        let reserved = if need.bytes_wanted == 0 { 0 } else { self.reserve(context, now, seq, need)? };
        if is_limited {
            // Other transactions only rewrite what is there, which is freed soon after.
            let all = Need { bytes_wanted: weight * most, ..Need::default() };
            let allowed = if growth.stores > 0 { reserved } else { context.budget.amount(all) };
            limit_entry_at(self.pipeline.body_mut(seq), most.min(allowed / weight), context.backend.level());
        }
        if disk.is_some() || need.padding_bytes > 0 {
            self.pipeline.expect(seq).growth_reserved = bytes as u32;
            self.growth_reserved += bytes;
            context.budget.reserve_growth(bytes);
        }
        Some(reserved)
    }

    /// Gives a write to the engine, in the form that the feature level allows.
    #[inline]
    pub(super) fn propose<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        (token, group): (u64, GroupId),
    ) {
        let is_script = self.pipeline.expect(seq).shape == ReplyShape::ScriptWrites;
        let (body, bytes_max) =
            (self.pipeline.body_mut(seq), context.request_limits.argument_bytes_max as usize);
        let mut compressed = None;
        if context.backend.level() >= levels::LARGE_COLLECTIONS {
            limit_collections(body, context.resources.collection_bytes_max);
            // A client can split its own transactions, but not the scripts of its library.
            compressed =
                (is_script && body.len() > bytes_max).then(|| compress_entry(body, bytes_max)).flatten();
        }
        context.backend.propose(token, group, compressed.as_deref().unwrap_or(body));
    }

    /// Call this once the engine has a write.
    #[inline]
    pub(super) fn hold_back_if_tentative(&mut self, seq: Seq) {
        let pending = self.pipeline.expect(seq);
        if pending.attempt == Attempt::Tentative {
            pending.state = RequestState::Tentative;
            self.deferred += 1;
        }
    }

    /// Handles the answer to a write, whose reservation has ended. Returns whether the write is deferred for another attempt.
    #[inline]
    pub(super) fn maybe_try_again<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) -> bool {
        let pending = self.pipeline.expect(seq);
        let lacks_room = result.is_ok() && reply.len() == 2 && Reply::decode(reply) == Ok(NO_ROOM);
        if pending.attempt != Attempt::Small {
            // The next write must not find its memory free.
            context.measure_memory();
        }
        if pending.state == RequestState::Tentative {
            if lacks_room {
                (pending.state, pending.attempt) = (RequestState::Deferred, Attempt::Full);
                return true;
            }
            pending.state = RequestState::InFlight;
            self.deferred -= 1;
        }
        if lacks_room {
            context.counters().out_of_memory.add(1);
        }
        false
    }
}

const NO_ROOM: Reply<'static> = Reply::Failed(Failure::NoRoom);
