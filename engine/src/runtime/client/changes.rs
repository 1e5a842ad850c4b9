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
use logdrive_shard::{GroupId, LogIndex};

use crate::api::{Change, ChangesError};
use crate::core::{ChangeBatch, FeedRequest};
use crate::runtime::executor::reply::{ReplyReceiver, ReplySender, reply};
use crate::runtime::executor::sleep;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;
use crate::runtime::task::core_task::CoreTask;

/// How often a feed without new entries checks that its consumer and its replica still exist.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A change feed: see [`Group::changes`](crate::runtime::Group::changes). As a [`Stream`], it ends after its first error.
pub struct Changes {
    node: Arc<Node>,
    group: GroupId,
    batch: VecDeque<Change>,
    /// The index after `batch`.
    next: LogIndex,
    waiting: Option<ReplyReceiver<ChangeBatch>>,
    has_ended: bool,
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
        }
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
                return Poll::Ready(Ok(change));
            }
            let waiting = self.waiting.get_or_insert_with(|| {
                let (reply, waiting) = reply();
                let item = InboxItem::Changes { group: self.group, from: self.next, reply };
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
    consumer: ReplySender<ChangeBatch>,
) {
    while consumer.is_awaited() {
        let (sender, waiting) = reply();
        let request = FeedRequest { group, from, reply: Box::new(|batch| sender.send(batch)) };
        let Some(id) = task.with_core(|core| core.request_changes(request)) else { return };
        task.base.turn.notify();
        let withdrawn = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if task.with_core(|core| core.withdraw_changes(group, id)) != Some(false) {
                    return None;
                }
            }
        };
        if let Some(batch) = waiting.or(withdrawn).await {
            return consumer.send(batch);
        }
    }
}
