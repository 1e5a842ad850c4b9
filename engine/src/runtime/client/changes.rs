//! A group's committed changes as a stream, for any thread.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::{FutureExt, Stream};
use logdrive_shard::{GroupId, LogIndex, Moment};

use super::group_client::{GroupCall, GroupClient};
use crate::api::{Busy, Caller, Change, ChangesError, Error, LEVEL_WITH_REMOTE_FEEDS, Request};
use crate::core::{ChangeBatch, FeedRequest};
use crate::runtime::executor::reply::{ReplyReceiver, ReplySender, reply};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;
use crate::wire::requests::ChangesReply;

/// How often a feed without new entries checks that its consumer and its replica still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first such pause of a feed that waits for its leader to confirm a mark. It doubles.
const MARK_INTERVAL: Duration = Duration::from_millis(1);
/// The longest that a replica lets a call wait for an entry.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// The most such requests for one group. Each gets its own copy of the next batch.
const REQUESTS_MAX: u32 = 64;
/// How long a feed without a replica waits for entries on another node, and how long it tries to reach one.
const REMOTE_WAIT: Duration = Duration::from_secs(2);
const REMOTE_PATIENCE: Duration = Duration::from_secs(10);
/// How often a core asks about its overdue merged groups, in election timeouts.
const MERGED_CHECK_ELECTIONS: u32 = 100;

/// A change feed: see [`Group::changes`](crate::runtime::Group::changes). As a [`Stream`], it ends after its first error.
pub struct Changes {
    node: Arc<Node>,
    group: GroupId,
    batch: VecDeque<Change>,
    /// The index after `batch`.
    next: LogIndex,
    waiting: Option<ReplyReceiver<ChangeBatch>>,
    /// Asks the other nodes, because this one has no replica.
    remote: Option<GroupCall>,
    /// The last batch came from another node.
    is_remote: bool,
    has_ended: bool,
    /// When the feed began, if it has marks.
    marks_since: Option<Moment>,
    /// It has delivered nothing since its last mark.
    is_marked: bool,
    has_marked: bool,
}

impl Changes {
    pub(crate) fn new(node: Arc<Node>, group: GroupId, from: LogIndex) -> Changes {
        Changes {
            node,
            group,
            batch: VecDeque::new(),
            next: from.max(LogIndex(1)),
            waiting: None,
            remote: None,
            is_remote: false,
            has_ended: false,
            marks_since: None,
            is_marked: false,
            has_marked: false,
        }
    }

    /// Adds a [`Change::CaughtUp`] whenever the feed has caught up: once at first, and then after new changes. A replica that is cut off
    /// from its leader gives no first mark, and neither does one on another node.
    #[must_use]
    pub fn with_marks(self) -> Changes {
        Changes { marks_since: Some(clock::now()), ..self }
    }

    /// Waits for the next change. Dropping the future loses nothing, and a call after an error tries the same index again.
    pub async fn recv(&mut self) -> Result<Change, ChangesError> {
        poll_fn(|context| self.poll_change(context)).await
    }

    /// The index to resume from, on any replica. Every change before it has been returned.
    pub fn position(&self) -> LogIndex {
        self.batch.front().map_or(self.next, Change::index)
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Result<Change, ChangesError>> {
        loop {
            if let Some(change) = self.batch.pop_front() {
                self.is_marked = matches!(change, Change::CaughtUp { .. });
                self.has_marked |= self.is_marked;
                return Poll::Ready(Ok(change));
            }
            if let Some(call) = &mut self.remote {
                let answer = ready!(call.poll(context));
                (self.remote, self.is_remote) = (None, false);
                self.take_remote(answer.ok().and_then(|answer| ChangesReply::decode(self.next, &answer)))?;
                continue;
            }
            let waiting = self.waiting.get_or_insert_with(|| {
                let (reply, waiting) = reply();
                let mark_since = self.marks_since.filter(|_| !self.is_marked);
                let item = InboxItem::Changes { group: self.group, from: self.next, mark_since, reply };
                // A stopped core drops the item, which ends the wait.
                let _ = self.node.inbox(self.node.core_for(self.group)).put(item);
                waiting
            });
            let batch = ready!(waiting.poll(context));
            self.waiting = None;
            match batch.unwrap_or(Err(ChangesError::Stopped)) {
                Ok((changes, next)) => (self.batch, self.next) = (changes.into(), next),
                Err(ChangesError::NoReplica)
                    if self.node.level.load(Ordering::Acquire) >= LEVEL_WITH_REMOTE_FEEDS =>
                {
                    let wait = if self.is_remote && !self.is_remote_mark_due() {
                        REMOTE_WAIT
                    } else {
                        Duration::ZERO
                    };
                    let client = GroupClient::new(self.node.clone(), self.group);
                    self.remote =
                        Some(client.call(Request::read_changes(self.next, u32::MAX, wait), REMOTE_PATIENCE));
                }
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }

    /// Only a replica on this node can vouch for the first mark.
    fn is_remote_mark_due(&self) -> bool {
        self.has_marked && !self.is_marked
    }

    /// Takes a batch from another node. Only a feed whose position is held follows its group there.
    fn take_remote(&mut self, reply: Option<ChangesReply>) -> Result<(), ChangesError> {
        let reply = reply.ok_or(ChangesError::NoReplica)?;
        if let Some((group, position)) = reply.merged {
            return Err(ChangesError::Merged { group, position });
        } else if !reply.is_held {
            return Err(ChangesError::NoReplica);
        }
        (self.batch, self.next, self.is_remote) = (reply.changes.into(), reply.next, true);
        if self.is_remote_mark_due() && self.batch.is_empty() && !reply.has_more {
            self.batch.push_back(Change::caught_up(LogIndex(self.next.0 - 1)));
        }
        Ok(())
    }
}

impl Stream for Changes {
    type Item = Result<Change, ChangesError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        let change = ready!(self.poll_change(context));
        self.has_ended = change.is_err();
        Poll::Ready(Some(change))
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("group", &self.group).field("position", &self.position()).finish()
    }
}

/// Fetches one batch, on the group's core.
pub(crate) async fn fetch(
    task: Rc<CoreTask>,
    group: GroupId,
    from: LogIndex,
    mark_since: Option<Moment>,
    consumer: ReplySender<ChangeBatch>,
) {
    let mut interval = if mark_since.is_some() { MARK_INTERVAL } else { CHECK_INTERVAL };
    while consumer.is_awaited() {
        let is_caught_up = |since| task.with_core(|core| core.is_caught_up(clock::now(), group, from, since));
        if mark_since.and_then(is_caught_up) == Some(true) {
            return consumer.send(Ok((vec![Change::caught_up(LogIndex(from.0 - 1))], from)));
        }
        match await_batch(&task, group, from, interval).await {
            Some(Err(ChangesError::NoReplica)) if task.has_left(group) => {
                return repeat(&task, InboxItem::Changes { group, from, mark_since, reply: consumer });
            }
            Some(batch) => return consumer.send(batch),
            None => interval = CHECK_INTERVAL.min(2 * interval),
        }
    }
}

/// Puts a request back into the inbox, from where it follows its replica to another core.
fn repeat(task: &CoreTask, item: InboxItem) {
    // A stopped core drops the item, which ends the wait.
    let _ = task.base.node.inbox(task.base.id).put(item);
}

thread_local! {
    /// This core's attempts of [`Request::read_changes`], by group.
    static ATTEMPTS: RefCell<BTreeMap<GroupId, u32>> = const { RefCell::new(BTreeMap::new()) };
}

/// One of a group's [`REQUESTS_MAX`] places.
struct Place(GroupId);

impl Place {
    fn take(group: GroupId) -> Option<Place> {
        ATTEMPTS.with_borrow_mut(|attempts| {
            let count = Some(attempts.entry(group).or_default()).filter(|count| **count < REQUESTS_MAX)?;
            *count += 1;
            Some(Place(group))
        })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        ATTEMPTS.with_borrow_mut(|attempts| match attempts.get_mut(&self.0) {
            Some(count @ 2..) => *count -= 1,
            _ => _ = attempts.remove(&self.0),
        });
    }
}

/// Makes an attempt of [`Request::read_changes`], on the group's core.
pub(crate) async fn answer(
    task: Rc<CoreTask>,
    (group, from, bytes_max): (GroupId, LogIndex, u32),
    wait: Duration,
    caller: ReplySender<Result<(LogIndex, Vec<u8>), Error>>,
) {
    let Some(_place) = Place::take(group) else {
        return caller.send(Err(Error::Busy { why: Busy::GroupReads, retry_after: CHECK_INTERVAL }));
    };
    let (from, end) = (from.max(LogIndex(1)), clock::now().after(wait.min(WAIT_MAX)));
    while caller.is_awaited() {
        let batch = await_batch(&task, group, from, end.since(clock::now()).min(CHECK_INTERVAL)).await;
        if matches!(batch, Some(Err(ChangesError::NoReplica))) && task.has_left(group) {
            let wait = end.since(clock::now());
            return repeat(&task, InboxItem::ReadChanges { group, from, bytes_max, wait, reply: caller });
        }
        let is_last = batch.is_some() || clock::now() >= end;
        match task.with_core(|core| core.changes_answer((group, from, bytes_max), batch)) {
            Some(Ok(_)) if !is_last => {}
            answer => return caller.send(answer.unwrap_or(Err(Error::Stopped))),
        }
    }
}

/// Ends the merged groups of a core whose feeds were released, or have gone on. Only the absorbing group knows, wherever it is now.
pub(crate) async fn release_merged_groups(task: Rc<CoreTask>) {
    let interval = task.base.node.settings.core.shard.election_base.saturating_mul(MERGED_CHECK_ELECTIONS);
    while let Some(held) = task.with_core(|core| core.held_merges()) {
        for (merged, (left, position)) in held {
            if is_unheld(GroupClient::new(task.base.node.clone(), left), position).await {
                task.with_core(|core| core.release_merged(merged));
            }
        }
        sleep(interval).await;
    }
}

/// Whether it is certain that no consumer will read a group from `position` on.
async fn is_unheld(group: GroupClient, position: LogIndex) -> bool {
    let began = clock::now();
    match group.call(Request::read_changes(position, 0, Duration::ZERO), REMOTE_PATIENCE).await {
        // A replica that has yet to apply the merge lacks its consumers.
        Ok(answer) => ChangesReply::decode(position, &answer)
            .is_some_and(|reply| !reply.is_held && (reply.has_more || reply.next > position)),
        // The call ends early only if all nodes say so. One that is down may still have the changes.
        Err(failure) => {
            matches!(failure.error, Error::Compacted | Error::NoSuchGroup)
                && clock::now().since(began) < REMOTE_PATIENCE / 2
        }
    }
}

/// `None` if no entry has come within `interval`.
async fn await_batch(
    task: &CoreTask,
    group: GroupId,
    from: LogIndex,
    interval: Duration,
) -> Option<ChangeBatch> {
    let (sender, waiting) = reply();
    let request = FeedRequest { group, from, reply: Box::new(|batch| sender.send(batch)) };
    let Some(id) = task.with_core(|core| core.request_changes(request)) else {
        return Some(Err(ChangesError::Stopped));
    };
    task.base.turn.notify();
    let withdrawn = async {
        sleep(interval).await;
        // A request that reads the disk may have to wait for an entry after all.
        while task.with_core(|core| core.withdraw_changes(group, id)) == Some(false) {
            sleep(interval.max(MARK_INTERVAL)).await;
        }
        None
    };
    waiting.or(withdrawn).await
}
