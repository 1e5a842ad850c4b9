//! How large a read's reply may be. The frontend puts an allowance in front of each query. If the reply would be larger, the state
//! machine returns only its size, and the frontend asks again when it has the memory. Neither message leaves the process.

use std::cell::RefCell;
use std::sync::{Condvar, Mutex, PoisonError};

use logdrive::api::DiskResult;
use logdrive::kv::{
    AnyCommandView, AnyQueryView, CommandView, DELIVERY_BYTES_MAX, KEY_BYTES_MAX, OBJECT_BYTES_MAX,
    Operation, QueryView, Strings, with_load_limit, with_reply_limit,
};
use logdrive_port::resp::request::decimal;

/// Key-value queries and replies start with a far lower byte. A script's outcome that starts with it is longer than a [`ReplySize`].
const TAG: u8 = 0xe6;

/// The most that a transaction returns.
const TRANSACTION_REPLY_BYTES_MAX: u64 = 32 << 20;

/// The memory that a read may take.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Allowance {
    pub(crate) reply_bytes: u32,
    /// What all reads of a store on disk may load at the same time.
    pub(crate) workspace_mib: u32,
}

/// What is known of the size of a reply; zeros if nothing is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReplySize {
    pub(crate) bytes_min: u32,
    pub(crate) bytes_likely: u32,
}

impl Allowance {
    /// Appends a query with this allowance.
    #[inline]
    pub(crate) fn encode(self, query: &[u8], out: &mut Vec<u8>) {
        put_pair(out, self.reply_bytes, self.workspace_mib);
        out.extend_from_slice(query);
    }

    /// Separates a request into its allowance, if it has one, and its query.
    #[inline]
    pub(crate) fn split(request: &[u8]) -> (Option<Allowance>, &[u8]) {
        match read_pair(request) {
            Some((reply_bytes, workspace_mib, query)) => {
                (Some(Allowance { reply_bytes, workspace_mib }), query)
            }
            None => (None, request),
        }
    }

    /// Runs a query, and replaces its reply with a [`ReplySize`] if that is too large.
    #[inline]
    pub(crate) fn enforce<R>(
        allowance: Option<Allowance>,
        reply: &mut Vec<u8>,
        query: impl FnOnce(&mut Vec<u8>) -> R,
    ) -> R {
        let Some(allowance) = allowance else { return query(reply) };
        let (start, bytes_max) = (reply.len(), allowance.reply_bytes as usize);
        let (result, oversized) = with_reply_limit(bytes_max, || query(reply));
        let built = reply.len() - start;
        let (bytes_min, bytes_likely) =
            oversized.map_or((built, built), |it| (it.bytes_min, it.bytes_likely));
        if bytes_min > bytes_max {
            reply.truncate(start);
            reply.shrink_to_fit();
            put_pair(reply, bytes_min as u32, bytes_likely as u32);
        }
        result
    }

    /// Like [`Allowance::enforce`], for a store on disk. A query that would load more than the whole workspace counts as too large
    /// for the node.
    pub(crate) fn enforce_on_disk(
        allowance: Option<Allowance>,
        reply: &mut Vec<u8>,
        query: impl FnOnce(&mut Vec<u8>) -> DiskResult<bool>,
    ) -> DiskResult<bool> {
        let (start, bytes_max) = (reply.len(), allowance.map_or(u64::MAX, Allowance::workspace_bytes));
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let (result, is_refused) =
            with_load_limit(bytes_max, || false, || Allowance::enforce(allowance, reply, query));
        if !is_refused {
            return result;
        }
        reply.truncate(start);
        put_pair(reply, u32::MAX, u32::MAX);
        Ok(false)
    }

    fn workspace_bytes(self) -> u64 {
        u64::from(self.workspace_mib) << 20
    }
}

impl ReplySize {
    /// Returns `None` for an ordinary reply.
    #[inline]
    pub(crate) fn decode(reply: &[u8]) -> Option<ReplySize> {
        match read_pair(reply)? {
            (bytes_min, bytes_likely, []) => Some(ReplySize { bytes_min, bytes_likely }),
            _ => None,
        }
    }

    /// The allowance for another attempt, with room for the reply to grow meanwhile.
    pub(crate) fn bytes_wanted(self) -> u64 {
        u64::from(self.bytes_likely) + u64::from(self.bytes_likely / 8)
    }
}

#[inline]
fn put_pair(out: &mut Vec<u8>, first: u32, second: u32) {
    let ([a, b, c, d], [e, f, g, h]) = (first.to_le_bytes(), second.to_le_bytes());
    out.extend_from_slice(&[TAG, a, b, c, d, e, f, g, h]);
}

#[inline]
fn read_pair(bytes: &[u8]) -> Option<(u32, u32, &[u8])> {
    let (&[TAG, a, b, c, d, e, f, g, h], rest) = bytes.split_first_chunk()? else { return None };
    Some((u32::from_le_bytes([a, b, c, d]), u32::from_le_bytes([e, f, g, h]), rest))
}

/// The most stored data that a write can return. A write cannot be repeated, so its reply needs this much memory beforehand.
pub(crate) fn write_reply_bytes_max(payload: &[u8], element_bytes_max: u64) -> u64 {
    match AnyCommandView::decode(payload) {
        Ok(
            AnyCommandView::GetExpire { .. }
            | AnyCommandView::GetDelete { .. }
            | AnyCommandView::SetFor { get: true, .. }
            | AnyCommandView::Basic(CommandView::Set { get: true, .. }),
        ) => KEY_BYTES_MAX as u64,
        Ok(AnyCommandView::Call { operation, arguments }) => {
            call_bytes_max(operation, arguments, element_bytes_max)
        }
        Ok(AnyCommandView::Transaction { steps, .. }) => {
            let of_step = |step| match AnyQueryView::decode(step) {
                Ok(AnyQueryView::Basic(QueryView::Get { .. }) | AnyQueryView::Substring { .. }) => {
                    KEY_BYTES_MAX as u64
                }
                Ok(AnyQueryView::Basic(QueryView::GetMany { keys })) => (keys.count() * KEY_BYTES_MAX) as u64,
                Ok(AnyQueryView::Call { operation, arguments }) => {
                    call_bytes_max(operation, arguments, element_bytes_max)
                }
                Ok(_) => 0,
                Err(_) => write_reply_bytes_max(step, element_bytes_max),
            };
            steps.map(of_step).sum::<u64>().min(TRANSACTION_REPLY_BYTES_MAX)
        }
        _ => 0,
    }
}

fn call_bytes_max(operation: Operation, arguments: Strings<'_>, element_bytes_max: u64) -> u64 {
    use Operation::*;
    let elements = match operation {
        LPop | RPop | SPop | ZPopMin | ZPopMax | LMPop | ZMPop => {
            arguments.skip(1).last().and_then(decimal).map_or(1, i64::unsigned_abs)
        }
        XReadGroup | XAutoClaim => {
            let streams = operation.stream_keys(arguments).len() as u64;
            streams + (DELIVERY_BYTES_MAX as u64).div_ceil(element_bytes_max.max(1))
        }
        XAt if !operation.drains_stream(arguments.clone()) => 0,
        // An entry for each id of XCLAIM, or the delivery of XAUTOCLAIM.
        XAt => 2 + arguments.filter(|id| id.first().is_some_and(u8::is_ascii_digit)).count() as u64,
        XClaim => arguments.skip(4).filter(|id| id.first().is_some_and(u8::is_ascii_digit)).count() as u64,
        XRange | XRevRange if arguments.clone().count() > 3 => {
            arguments.last().and_then(decimal).map_or(0, i64::unsigned_abs)
        }
        XLen | XPeek => 0,
        // Each subcommand has at least three arguments, and returns one number.
        BitField | BitFieldRo => return 8 * arguments.count() as u64,
        GetBit | BitCount | BitPos => 0,
        LMove | RPopLPush | HGet | LIndex => 1,
        HMGet => arguments.skip(1).count() as u64,
        HLen | HExists | HStrLen | SIsMember | SMIsMember | SCard | SInterCard | LLen | ZScore | ZMScore
        | ZCard | ZRank | ZRevRank | ZCount | ZLexCount | ZInterCard => 0,
        _ if operation.is_write() => 0,
        _ => u64::MAX,
    };
    elements.saturating_mul(element_bytes_max).min(OBJECT_BYTES_MAX as u64)
}

/// The memory that commands on a store on disk are working in. Each core has many workers, which could all load large keys at once.
struct Pool {
    state: Mutex<PoolState>,
    changed: Condvar,
}

struct PoolState {
    used: u64,
    /// Workers are served in the order of their tickets, so that small requests cannot starve a large one.
    next_ticket: u64,
    serving: u64,
}

static READS: Pool = Pool::new();
static WRITES: Pool = Pool::new();

impl Pool {
    const fn new() -> Pool {
        Pool { state: Mutex::new(PoolState { used: 0, next_ticket: 0, serving: 0 }), changed: Condvar::new() }
    }

    /// Blocks until `bytes` fit into `size`, or nothing else is in the pool.
    fn take(&'static self, size: u64, bytes: u64) -> Workspace {
        // No code panics while holding this lock.
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        let waits =
            |state: &mut PoolState| state.serving != ticket || (state.used > 0 && state.used + bytes > size);
        let mut state = self.changed.wait_while(state, waits).unwrap_or_else(PoisonError::into_inner);
        (state.used, state.serving) = (state.used + bytes, ticket + 1);
        self.changed.notify_all();
        Workspace { pool: self, bytes }
    }
}

/// A write that loads more than this is assumed to rewrite a collection of the largest size.
const UNCOUNTED_WRITE_BYTES: usize = 4 << 20;
/// Such writes may work in `memory_bytes_max` divided by this.
const WRITES_DIVISOR: u64 = 10;

/// A read that needs no more than this share of the workspace is not counted.
const UNCOUNTED_SHARE: u64 = 64;

/// The assumed size of a large value or element.
const ELEMENT_BYTES: u64 = 1 << 20;

/// A part of the workspace, returned on drop.
pub(crate) struct Workspace {
    pool: &'static Pool,
    bytes: u64,
}

impl Workspace {
    /// Blocks until `bytes` fit, or nothing else is in the workspace.
    pub(crate) fn take(allowance: Allowance, bytes: u64) -> Option<Workspace> {
        let size = allowance.workspace_bytes();
        (bytes > size / UNCOUNTED_SHARE).then(|| READS.take(size, bytes))
    }

    /// Runs `apply`. Its entries must take effect whatever they load, so workers that load much take turns instead.
    /// `held` then has the part, for as long as the changes are not committed.
    pub(crate) fn for_writes(
        held: &mut Option<Workspace>,
        apply: impl FnOnce() -> DiskResult<()>,
    ) -> DiskResult<()> {
        thread_local! {
            static TAKEN: RefCell<Option<Workspace>> = const { RefCell::new(None) };
        }
        struct Release;
        impl Drop for Release {
            fn drop(&mut self) {
                TAKEN.take();
            }
        }
        let wait = || {
            let size = crate::shortage::memory_bytes_max() / WRITES_DIVISOR;
            TAKEN.set(TAKEN.take().or_else(|| Some(WRITES.take(size, 2 * OBJECT_BYTES_MAX as u64))));
            true
        };
        let _release = Release;
        TAKEN.set(held.take());
        with_load_limit(UNCOUNTED_WRITE_BYTES, wait, apply).0?;
        *held = TAKEN.take();
        Ok(())
    }

    /// Roughly the most that a query or script loads from a group of `group_bytes`: rows, and their decoded form. Reads of one value
    /// are not counted, because those must overlap while they wait for the disk.
    pub(crate) fn bytes_of(query: &[u8], group_bytes: u64) -> u64 {
        let loaded = match AnyQueryView::decode(query) {
            Ok(AnyQueryView::Call { operation: Operation::SInterCard | Operation::ZInterCard, .. })
            | Err(_) => u64::MAX,
            Ok(AnyQueryView::Call { operation, arguments }) => {
                call_bytes_max(operation, arguments, ELEMENT_BYTES)
            }
            Ok(AnyQueryView::Basic(QueryView::GetMany { keys })) => keys.count() as u64 * ELEMENT_BYTES,
            Ok(_) => 0,
        };
        if loaded <= ELEMENT_BYTES { 0 } else { 2 * loaded.min(group_bytes).min(OBJECT_BYTES_MAX as u64) }
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        self.pool.state.lock().unwrap_or_else(PoisonError::into_inner).used -= self.bytes;
        self.pool.changed.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_request_does_not_overtake_a_waiting_large_one() {
        static POOL: Pool = Pool::new();
        let tickets = || POOL.state.lock().unwrap().next_ticket;
        let (first, order) = (POOL.take(100, 10), Mutex::new(Vec::new()));
        std::thread::scope(|scope| {
            for (ticket, bytes) in [(1, 100), (2, 10)] {
                let order = &order;
                scope.spawn(move || {
                    let _part = POOL.take(100, bytes);
                    order.lock().unwrap().push(bytes);
                });
                while tickets() == ticket {
                    std::thread::yield_now();
                }
            }
            drop(first);
        });
        assert_eq!(*order.lock().unwrap(), [100, 10]);
    }
}
