//! The query with which a waiter looks at its keys, and the reports of a state machine to the waiters' room.
//!
//! A probe is a tag, the id of a room, and several key-value queries. Its reply is the tag and their replies. Each query and reply
//! has its length in front. Neither message leaves the process.
//!
//! A state machine learns of a room from the first probe, so the two need not be introduced when the node starts.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use logdrive::api::ApplyEntry;
use logdrive::kv::{AnyQuery, Operation, Written};
use logdrive_shard::GroupId;
use logdrive_shard::bytes::Reader;

use super::room::Room;

/// Key-value queries and replies start with a far lower byte.
const TAG: u8 = 0xeb;

/// The cost of one query against the core's budget for a turn.
const QUERY_COST_BYTES: u64 = 1 << 10;

/// A decoded probe.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe<'a> {
    room: u64,
    queries: &'a [u8],
}

impl<'a> Probe<'a> {
    /// A probe without queries.
    pub(crate) fn begin(room: &Room) -> Vec<u8> {
        [&[TAG][..], &room.id().to_le_bytes()].concat()
    }

    /// Adds a query to a probe.
    pub(crate) fn add(probe: &mut Vec<u8>, query: AnyQuery<'_>) {
        put_part(probe, |out| query.encode(out));
    }

    /// Returns `None` for any other request.
    #[inline]
    pub(crate) fn decode(request: &'a [u8]) -> Option<Probe<'a>> {
        let (room, queries) = request.strip_prefix(&[TAG])?.split_first_chunk()?;
        Some(Probe { room: u64::from_le_bytes(*room), queries })
    }

    /// The query that decides which group a request belongs to.
    pub(crate) fn first_query_of(request: &'a [u8]) -> &'a [u8] {
        Probe::decode(request).and_then(|probe| parts(probe.queries).next()).unwrap_or(request)
    }

    pub(crate) fn cost(self) -> u64 {
        parts(self.queries).count() as u64 * QUERY_COST_BYTES
    }

    /// The replies to the queries; `None` if the state machine does not know probes.
    pub(crate) fn replies(reply: &[u8]) -> Option<impl Iterator<Item = &[u8]>> {
        reply.strip_prefix(&[TAG]).map(parts)
    }
}

fn put_part<R>(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>) -> R) -> R {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    let result = write(out);
    let len = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&len.to_le_bytes());
    result
}

fn parts(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(move || reader.prefixed())
}

/// Tells the rooms that have probed a state machine what it changes. There is one for each frontend on the engine.
#[derive(Debug, Default)]
pub(crate) struct Reporter(OnceLock<Box<(Arc<Room>, Reporter)>>);

impl Reporter {
    /// Answers a probe. `query` and the result say whether an expired key was seen.
    pub(crate) fn answer<E>(
        &self,
        probe: Probe<'_>,
        reply: &mut Vec<u8>,
        mut query: impl FnMut(&[u8], &mut Vec<u8>) -> Result<bool, E>,
    ) -> Result<bool, E> {
        if self.rooms().all(|room| room.id() != probe.room)
            && let Some(room) = Room::find(probe.room)
        {
            self.add(&room);
        }
        reply.push(TAG);
        parts(probe.queries).try_fold(false, |saw_expired, request| {
            Ok(put_part(reply, |out| query(request, out))? || saw_expired)
        })
    }

    /// Call this for all entries that are applied.
    #[inline]
    pub(crate) fn on_applied(&self, entries: &[ApplyEntry<'_>]) {
        self.rooms().filter(|room| !room.is_empty()).for_each(|room| report(room, entries));
    }

    /// Call this when a group's keys change other than by an entry.
    pub(crate) fn on_replaced(&self, group: GroupId) {
        self.rooms().filter(|room| !room.is_empty()).for_each(|room| room.signal_group(group));
    }

    #[inline]
    fn rooms(&self) -> impl Iterator<Item = &Room> {
        std::iter::successors(self.0.get(), |link| link.1.0.get()).map(|link| &*link.0)
    }

    fn add(&self, room: &Arc<Room>) {
        let link = self.0.get_or_init(|| Box::new((room.clone(), Reporter::default())));
        if link.0.id() != room.id() {
            link.1.add(room);
        }
    }
}

#[inline(never)]
fn report(room: &Room, entries: &[ApplyEntry<'_>]) {
    let mut keys = BTreeSet::new();
    for entry in entries {
        Written::visit(entry.payload, &mut |written| match written {
            Written::All => room.signal_group(entry.group),
            Written::Key(key, operation) => {
                if operation.is_none_or(may_end_wait) && room.may_await(key) {
                    keys.insert(key);
                }
            }
        });
    }
    keys.into_iter().for_each(|key| room.signal(key));
}

/// False only for what consumers do all the time. A needless report costs a probe, but a missing one strands a client.
fn may_end_wait(operation: Operation) -> bool {
    use Operation::*;
    !matches!(operation, LPop | RPop | LMPop | LRem | LTrim | ZPopMin | ZPopMax | ZMPop | ZRem)
        && !matches!(operation, XReadGroup | XAck | XClaim | XAutoClaim | XDel | XTrim)
}
