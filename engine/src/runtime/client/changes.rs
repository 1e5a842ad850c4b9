//! A group's committed changes as a stream, for any thread.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_lite::{FutureExt, Stream};
use logdrive_shard::{GroupId, LogIndex, Moment};

use crate::api::{Change, ChangesError};
use crate::core::{ChangeBatch, FeedRequest};
use crate::runtime::executor::reply::{ReplyReceiver, ReplySender, reply};
use crate::runtime::executor::{clock, sleep};
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;

/// How often a feed without new entries checks that its consumer and its replica still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first such pause of a feed that waits for its leader to confirm a mark. It doubles.
const MARK_INTERVAL: Duration = Duration::from_millis(1);

/// A change feed: see [`Group::changes`](crate::runtime::Group::changes). As a [`Stream`], it ends after its first error.
pub struct Changes {
    node: Arc<Node>,
    group: GroupId,
    batch: VecDeque<Change>,
    /// The index after `batch`.
    next: LogIndex,
    waiting: Option<ReplyReceiver<ChangeBatch>>,
    has_ended: bool,
    /// When the feed began, if it has marks.
    marks_since: Option<Moment>,
    /// It has delivered nothing since its last mark.
    is_marked: bool,
}

impl Changes {
    pub(crate) fn new(node: Arc<Node>, group: GroupId, from: LogIndex) -> Changes {
        Changes {
            node,
            group,
            batch: VecDeque::new(),
            next: from.max(LogIndex(1)),
            waiting: None,
            has_ended: false,
            marks_since: None,
            is_marked: false,
        }
    }

    /// Adds a [`Change::CaughtUp`] whenever the feed has caught up: once at first, and then after new changes. A replica that is cut off
    /// from its leader gives no first mark.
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
                return Poll::Ready(Ok(change));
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
            let (changes, next) = batch.unwrap_or(Err(ChangesError::Stopped))?;
            (self.batch, self.next) = (changes.into(), next);
        }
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
        let (sender, waiting) = reply();
        let request = FeedRequest { group, from, reply: Box::new(|batch| sender.send(batch)) };
        let Some(id) = task.with_core(|core| core.request_changes(request)) else { return };
        task.base.turn.notify();
        let withdrawn = async {
            loop {
                sleep(interval).await;
                if task.with_core(|core| core.withdraw_changes(group, id)) != Some(false) {
                    return None;
                }
            }
        };
        if let Some(batch) = waiting.or(withdrawn).await {
            return consumer.send(batch);
        }
        interval = CHECK_INTERVAL.min(2 * interval);
    }
}
