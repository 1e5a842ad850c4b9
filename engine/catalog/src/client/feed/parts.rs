//! Reading the parts of a feed.
//!
//! A part that has caught up waits in a *poll*, whose answer is small. One that is behind takes turns for a few *reads* of whole batches.
//! Nothing here has a task: the calls bring their own deadlines.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use logdrive_formats::api::{Change, KeyRange};
use logdrive_formats::wire::requests::ChangesReply;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::calls::lost;
use super::token::{FeedToken, Part, STRAY_HOLDS};
use super::types::{FeedChange, FeedError, Filter};
use crate::client::RangeClient;
use crate::keys::{Key, Keys};
use crate::lock;

/// The most polls that are in flight or undelivered, and the size of each answer.
const POLLS_MAX: usize = 4096;
const POLL_BYTES_MAX: u32 = 4 << 10;
/// The same for reads. A batch ends with the entry that reaches 256 KiB.
const READS_MAX: usize = 16;
/// How long a poll waits for an entry, and how long if there are more parts than polls.
const WAIT: Duration = Duration::from_secs(10);
const CROWDED_WAIT: Duration = Duration::from_secs(4);
/// The most merged groups that are remembered for the next acknowledgement. Others end by themselves, later.
const ENDED_MAX: usize = 1024;

pub(super) struct Parts {
    span: Keys,
    /// As in a token.
    pub(super) readers: BTreeMap<Key, Reader>,
    pub(super) ended: VecDeque<(GroupId, LogIndex)>,
    /// From this key on, ranges outside the span may have holds that no part follows.
    pub(super) strays_from: Option<Key>,
    /// The latest groups that the span's keys have left, and where. An earlier token may name them.
    pub(super) left: VecDeque<(GroupId, LogIndex)>,
    /// The index of the last write to the span that is read and not acknowledged, by the first key of its part.
    pub(super) unacknowledged: BTreeMap<Key, LogIndex>,
    pub(super) skipped: Skipped,
    polls: Lane,
    reads: Lane,
    /// The parts that have a batch.
    ready: VecDeque<Key>,
    woken: Arc<Mutex<Woken>>,
}

/// What was read and not delivered since the holds have caught up.
#[derive(Default)]
pub(super) struct Skipped {
    /// Of changes.
    pub(super) bytes: u64,
    /// Those without a change.
    pub(super) entries: u64,
}

pub(super) struct Reader {
    pub(super) part: Part,
    /// The node that has answered last.
    pub(super) node: Option<NodeId>,
    /// Where its hold is known to be, and the index of its last change.
    pub(super) held_at: LogIndex,
    pub(super) changed_at: LogIndex,
    state: State,
}

enum State {
    /// It is in a lane's queue.
    Due,
    Asking(Call, Ticket),
    /// The changes that are not delivered yet, and the rest of their answer.
    Delivering(VecDeque<Change>, ChangesReply, #[allow(dead_code, reason = "it is only counted")] Ticket),
    /// It waits for its neighbour at a merge.
    Blocked,
}

type Call = Pin<Box<dyn Future<Output = Result<(NodeId, ChangesReply), FeedError>> + Send + Sync>>;

/// A place in a lane, which is free again when this is dropped.
type Ticket = Arc<()>;

/// The parts that wait for one kind of call. Like all queues here, it may name a part that has changed since.
#[derive(Default)]
struct Lane {
    due: VecDeque<Key>,
    tickets: Ticket,
}

impl Lane {
    fn admit(&mut self, calls_max: usize) -> Option<(Key, Ticket)> {
        let has_room = Arc::strong_count(&self.tickets) <= calls_max;
        self.due.pop_front_if(|_| has_room).map(|start| (start, self.tickets.clone()))
    }
}

/// The parts whose calls have news, so that a wake-up does not visit all.
#[derive(Default)]
struct Woken {
    starts: VecDeque<Key>,
    consumer: Option<Waker>,
}

struct PartWaker(Key, Arc<Mutex<Woken>>);

impl Wake for PartWaker {
    fn wake(self: Arc<Self>) {
        let mut woken = lock(&self.1);
        woken.starts.push_back(self.0.clone());
        let consumer = woken.consumer.take();
        drop(woken);
        consumer.into_iter().for_each(Waker::wake);
    }
}

impl Parts {
    pub(super) fn new(
        span: Keys,
        parts: Vec<(Key, Part, Option<NodeId>)>,
        ended: &[(GroupId, LogIndex)],
    ) -> Parts {
        let (readers, polls, reads, ready, woken, unacknowledged, skipped) = Default::default();
        let mut new = Parts {
            span,
            readers,
            ended: ended.iter().copied().filter(|it| *it != STRAY_HOLDS).collect(),
            strays_from: ended.contains(&STRAY_HOLDS).then(Key::default),
            left: VecDeque::new(),
            unacknowledged,
            skipped,
            polls,
            reads,
            ready,
            woken,
        };
        parts.into_iter().for_each(|(start, part, node)| new.put(start, part, node));
        new
    }

    pub(super) fn at(token: &FeedToken) -> Parts {
        let parts = token.parts.iter().map(|(start, part)| (start.clone(), *part, None)).collect();
        Parts::new(token.span.clone(), parts, &token.ended)
    }

    /// Goes on at `token`, and remembers what it has read.
    pub(super) fn skip_to(&mut self, token: &FeedToken) {
        let old = std::mem::replace(self, Parts::at(token));
        for (start, reader) in old.readers {
            self.readers.entry(start).and_modify(|new| new.changed_at = reader.changed_at);
        }
        (self.left, self.unacknowledged, self.skipped) = (old.left, old.unacknowledged, old.skipped);
    }

    pub(super) fn on_left(&mut self, group: GroupId, position: LogIndex) {
        if !self.left.contains(&(group, position)) {
            self.left.push_back((group, position));
        }
        if self.left.len() > ENDED_MAX {
            self.left.pop_front();
        }
    }

    pub(super) fn poll_change(
        &mut self,
        context: &mut Context<'_>,
        client: &RangeClient,
        filter: &Filter,
    ) -> Poll<Result<FeedChange, FeedError>> {
        loop {
            self.begin_calls(client);
            let (start, result) = if let Some(start) = self.ready.front().cloned() {
                let delivered = self.deliver(&start, filter);
                (start, delivered)
            } else {
                let mut woken = lock(&self.woken);
                let Some(start) = woken.starts.pop_front() else {
                    woken.consumer = Some(context.waker().clone());
                    return Poll::Pending;
                };
                drop(woken);
                let polled = self.poll_call(&start).map(|()| None);
                (start, polled)
            };
            match result {
                Ok(None) => {}
                Ok(Some(change)) => return Poll::Ready(Ok(change)),
                Err(FeedError::Lost { .. }) if self.is_outside(&start) => {
                    // Its lost splits have passed the hold on.
                    self.drop_outside(&start);
                    self.strays_from = Some(Key::default());
                }
                Err(error) => {
                    self.schedule(&start, false);
                    return Poll::Ready(Err(error));
                }
            }
        }
    }

    /// Whether a part has no key of the span.
    pub(super) fn is_outside(&self, start: &Key) -> bool {
        is_outside(&self.span, start, self.above(start).map(|(end, _)| end))
    }

    /// Stops following a part outside the span, and those beyond it.
    pub(super) fn drop_outside(&mut self, start: &Key) {
        let end = self.above(start).map(|(end, _)| end.clone());
        if let Some(end) = end.filter(|end| *end <= self.span.start) {
            self.readers = self.readers.split_off(&end);
            if let Some((_, Reader { part, node, .. })) = self.readers.pop_first() {
                self.put(Key::default(), Part { is_waiting: false, ..part }, node);
            }
        } else {
            self.readers.split_off(start);
            self.unblock_below(start);
        }
    }

    fn above(&self, start: &Key) -> Option<(&Key, &Reader)> {
        self.readers.range::<Key, _>((Excluded(start), Unbounded)).next()
    }

    fn put(&mut self, start: Key, part: Part, node: Option<NodeId>) {
        let (held_at, changed_at) = Default::default();
        self.readers.insert(start.clone(), Reader { part, node, held_at, changed_at, state: State::Blocked });
        if !part.is_waiting {
            self.schedule(&start, true);
        }
    }

    /// Drops what a part has read and not delivered, and queues it for its next call.
    fn schedule(&mut self, start: &Key, is_behind: bool) {
        if let Some(reader) = self.readers.get_mut(start) {
            reader.state = State::Due;
            let lane = if is_behind { &mut self.reads } else { &mut self.polls };
            lane.due.push_back(start.clone());
        }
    }

    fn unblock_below(&mut self, end: &Key) {
        if let Some((start, reader)) = self.readers.range::<Key, _>(..end).next_back()
            && matches!(reader.state, State::Blocked)
            && !reader.part.is_waiting
        {
            self.schedule(&start.clone(), true);
        }
    }

    fn begin_calls(&mut self, client: &RangeClient) {
        while let Some(admitted) = self.reads.admit(READS_MAX) {
            self.begin_call(client, admitted, u32::MAX, Duration::ZERO);
        }
        while let Some(admitted) = self.polls.admit(POLLS_MAX) {
            let wait = if self.readers.len() > POLLS_MAX { CROWDED_WAIT } else { WAIT };
            self.begin_call(client, admitted, POLL_BYTES_MAX, wait);
        }
    }

    fn begin_call(
        &mut self,
        client: &RangeClient,
        (start, ticket): (Key, Ticket),
        bytes_max: u32,
        wait: Duration,
    ) {
        let Some(reader) = self.readers.get_mut(&start).filter(|it| matches!(it.state, State::Due)) else {
            return;
        };
        let call = client.clone().read_changes((reader.part, reader.node), bytes_max, wait);
        reader.state = State::Asking(Box::pin(call), ticket);
        lock(&self.woken).starts.push_back(start);
    }

    fn poll_call(&mut self, start: &Key) -> Result<(), FeedError> {
        let Some(reader) = self.readers.get_mut(start) else { return Ok(()) };
        let State::Asking(call, ticket) = &mut reader.state else { return Ok(()) };
        let waker = Waker::from(Arc::new(PartWaker(start.clone(), self.woken.clone())));
        let Poll::Ready(answer) = call.as_mut().poll(&mut Context::from_waker(&waker)) else { return Ok(()) };
        reader.node = answer.as_ref().ok().map(|(node, _)| *node);
        let (_, mut reply) = answer?;
        let entries = reply.next.0 - reader.part.position.0 - reply.changes.len() as u64;
        self.skipped.entries = self.skipped.entries.saturating_add(entries);
        reader.state = State::Delivering(std::mem::take(&mut reply.changes).into(), reply, ticket.clone());
        self.ready.push_back(start.clone());
        Ok(())
    }

    /// Takes one step in the batch of the first part that is ready.
    fn deliver(&mut self, start: &Key, filter: &Filter) -> Result<Option<FeedChange>, FeedError> {
        let is_outside = self.is_outside(start);
        let Some(Reader { part, changed_at, state: State::Delivering(changes, reply, _), .. }) =
            self.readers.get_mut(start)
        else {
            self.ready.pop_front();
            return Ok(None);
        };
        let Some(change) = changes.pop_front() else {
            part.position = reply.next;
            match (reply.merged, reply.has_more) {
                (Some((left, position)), _) => self.on_absorbed(start, Part::new(left, position)),
                (None, has_more) => self.schedule(start, has_more),
            }
            return Ok(None);
        };
        (part.position, *changed_at) = (change.index(), change.index());
        let at = *part;
        let bytes = 1 + if let Change::Write { payload, .. } = &change { payload.len() as u64 } else { 0 };
        let delivered = match change {
            Change::Write { index, payload, time, reply, .. } if !is_outside => {
                let is_wanted = filter(&payload, &self.span);
                if is_wanted {
                    self.unacknowledged.insert(start.clone(), index);
                }
                is_wanted.then_some(FeedChange { group: at.group, index, payload, time, reply })
            }
            // A reclaim gives the child the keys of a lost range, and none of this one.
            Change::Split { child, argument, .. } if !KeyRange::is_reclaim(&argument) => {
                self.on_split(start, at, child, argument[..].into())?;
                None
            }
            Change::Merge { right, .. } if !self.join(start, at, right)? => return Ok(None),
            _ => None,
        };
        self.readers.entry(start.clone()).and_modify(|reader| reader.part.position = at.position.next());
        self.skipped.bytes += if delivered.is_none() { bytes } else { 0 };
        Ok(delivered)
    }

    fn on_split(&mut self, start: &Key, at: Part, child: GroupId, key: Key) -> Result<(), FeedError> {
        if key <= *start || self.above(start).is_some_and(|(end, _)| key >= *end) {
            return Err(lost(at));
        }
        if key <= self.span.start && !self.is_outside(start) {
            self.on_left(at.group, at.position);
        }
        self.put(key, Part::new(child, at.position.next()), self.readers.get(start).and_then(|it| it.node));
        Ok(())
    }

    /// Takes over the part above at a merge. Returns false if that has yet to reach it.
    fn join(&mut self, start: &Key, at: Part, right: GroupId) -> Result<bool, FeedError> {
        let Some((end, upper)) = self.above(start).map(|(end, upper)| (end.clone(), upper.part)) else {
            return Ok(true);
        };
        if upper == (Part { is_waiting: true, ..Part::new(at.group, at.position.next()) }) {
            self.readers.remove(&end);
            Ok(true)
        } else if upper.group == right && !upper.is_waiting {
            self.readers.entry(start.clone()).and_modify(|reader| reader.state = State::Blocked);
            Ok(false)
        } else {
            // The two parts are of different histories.
            Err(lost(at))
        }
    }

    /// A part has read its range to the end, and goes on at `next`.
    fn on_absorbed(&mut self, start: &Key, next: Part) {
        let Some(Reader { part, node, .. }) = self.readers.remove(start) else { return };
        self.skipped.bytes += 1;
        self.on_left(part.group, part.position);
        self.ended.push_back((part.group, part.position));
        if self.ended.len() > ENDED_MAX {
            self.ended.pop_front();
        }
        // The first part has none below it to wait for.
        self.put(start.clone(), Part { is_waiting: !start.is_empty(), ..next }, node);
        self.unblock_below(start);
    }
}

/// Whether the keys from `start` up to `end` have none of `span`.
pub(super) fn is_outside(span: &Keys, start: &Key, end: Option<&Key>) -> bool {
    span.end.as_ref().is_some_and(|limit| start >= limit) || end.is_some_and(|end| *end <= span.start)
}
