//! Hands the calls of a node's own clients to its cores.

use std::time::{Duration, Instant};

use logdrive_shard::{GroupId, NodeId};

use super::group_client::{Dispatch, checked_call};
use crate::api::{Answer, CallError, Error, PAYLOAD_BYTES_MAX, Request};
use crate::mesh::Kind;
use crate::runtime::executor::clock;
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::shared::inbox::InboxItem;
use crate::runtime::shared::node::Node;

impl Dispatch for Node {
    fn now(&self) -> Instant {
        clock::instant()
    }

    fn history(&self) -> (u64, u64) {
        (self.settings.cluster, self.recoveries().last().copied().unwrap_or(0))
    }

    fn dispatch(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        patience: Duration,
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        self.dispatch_search(group, members, request, [patience; 2], reply)
    }

    fn dispatch_search(
        &self,
        group: GroupId,
        members: &[NodeId],
        request: Request,
        [search, patience]: [Duration; 2],
        reply: ReplySender<Result<Answer, CallError>>,
    ) -> Result<(), Error> {
        let call = checked_call(group, members, request, patience, PAYLOAD_BYTES_MAX)?.searching_for(search);
        // A core keeps its own reads and writes, which then cross the mesh in batches. Handing each to its group's core would take a
        // lock there, and move the cache lines of the call, its reply and its waker back and forth.
        let own = self.own_core().filter(|_| Kind::of(&call.action).is_some());
        let mut item = Some(InboxItem::Call(call, reply));
        match own.map(|core| self.inbox(core).offer(&mut item)) {
            Some(Ok(())) => Ok(()),
            _ => self.inbox(self.core_for(group)).offer(&mut item),
        }
    }
}
