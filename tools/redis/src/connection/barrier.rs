//! Requests that involve all groups or all cores of the node. A barrier starts after all earlier requests on its connection
//! complete, and blocks later ones. DBSIZE therefore counts the client's earlier writes and none of its later ones.

use logdrive::api::{Error, ReadPolicy};
use logdrive::kv::{AnyQuery, Query, Reply};
use logdrive_port::admin::status::NodeStatus;
use logdrive_port::admin::{AdminRequest, AdminResult, MAINTAIN_BYTES_MAX};
use logdrive_shard::{GroupId, LogIndex};

use crate::backend::Backend;
use crate::budget::{Need, REPLY_COPIES};
use crate::connection::Connection;
use crate::context::CoreContext;
use crate::info::{self, Sections};
use crate::pipeline::{Pending, RequestKind, RequestState, Seq};

/// A read of whatever this node has applied.
pub(crate) const LOCAL: ReadPolicy =
    ReadPolicy::Local { min_index: LogIndex(0), max_wait: std::time::Duration::ZERO };

/// What a barrier is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BarrierKind {
    /// DBSIZE.
    DbSize,
    /// INFO with these sections.
    Info(Sections),
    /// LOGDRIVE STATUS.
    Status,
    /// LOGDRIVE DIGEST of this group.
    Digest(GroupId),
    /// LOGDRIVE GROUP and LOGDRIVE NODE; the request is in [`Connection::admin_request`].
    Admin,
    /// WAIT.
    Wait,
    /// SCAN and KEYS; their state is in [`Connection::scanning`].
    Scan,
    /// FLUSHALL.
    Flush,
    /// AUTH, and HELLO with a password.
    Login,
    /// A change of subscriptions, or RESET; it is in [`Connection::subscriber`].
    Subscriptions,
}

/// A request that runs alone on its connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Barrier {
    kind: BarrierKind,
    /// The number of groups that have not yet returned their key count or digest.
    counting: u32,
    /// The sum of their results.
    keys: i64,
    /// A group could not be counted.
    failed: bool,
}

impl Connection {
    /// Queues a barrier.
    pub(crate) fn submit_barrier<B: Backend>(&mut self, context: &mut CoreContext<B>, kind: BarrierKind) {
        self.barrier = Some(Barrier { kind, counting: 0, keys: 0, failed: false });
        self.pipeline.push(Pending::plain(RequestKind::Barrier, self.protocol));
        self.advance(context);
    }

    /// Queues an admin request.
    pub(crate) fn submit_admin<B: Backend>(&mut self, context: &mut CoreContext<B>, request: AdminRequest) {
        self.admin_request = Some(request);
        self.submit_barrier(context, BarrierKind::Admin);
    }

    /// The barrier has become the oldest request.
    pub(crate) fn start_barrier<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let seq = self.pipeline.first();
        self.pipeline.expect(seq).state = RequestState::InFlight;
        match self.barrier_kind() {
            BarrierKind::Wait => {
                // All earlier writes are acknowledged, so a majority has them: the leader and this many others.
                let voters = context.backend.directory().and_then(|directory| directory.voters_min);
                let others = voters.unwrap_or(context.topology.nodes().len()) as i64 / 2;
                self.barrier = None;
                self.answer(context, seq, true, |writer| writer.integer(others));
            }
            BarrierKind::Login => self.start_login(context, seq),
            BarrierKind::Subscriptions => self.start_change(context),
            BarrierKind::Status => self.want_status(context, seq),
            BarrierKind::Admin => {
                let mut request = self.admin_request.take().expect("the barrier was made with its request");
                if let AdminRequest::Maintain(request) = &mut request {
                    let need = Need { bytes_wanted: REPLY_COPIES * MAINTAIN_BYTES_MAX, ..Need::default() };
                    request.reply_bytes_max = context.budget.amount(need) / REPLY_COPIES;
                }
                self.outstanding += 1;
                context.admin_wanted.push((self.key, seq, request));
            }
            BarrierKind::DbSize | BarrierKind::Scan | BarrierKind::Flush => self.cover_keys(context),
            BarrierKind::Digest(group) => {
                self.start_counting(context, seq, AnyQuery::Basic(Query::Digest), [group].into_iter())
            }
            BarrierKind::Info(sections) if sections.need_keys() => self.count_keys(context, seq),
            BarrierKind::Info(_) => self.want_status(context, seq),
        }
    }

    /// Handles one group's result.
    pub(crate) fn on_barrier_answer<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        if self.is_covering() {
            return self.on_covered(context, result, reply);
        }
        if self.barrier_kind() == BarrierKind::Scan {
            return self.on_scanned(context, result, reply);
        }
        let barrier = self.barrier.as_mut().expect("a barrier outlives its engine requests");
        barrier.counting -= 1;
        match (result, Reply::decode(reply)) {
            (Ok(_), Ok(Reply::Integer(keys))) => barrier.keys += keys,
            _ => barrier.failed = true,
        }
        if barrier.counting == 0 {
            self.end_counting(context);
        }
    }

    /// Completes a barrier with the node's status.
    pub(crate) fn on_status<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        status: &NodeStatus,
    ) {
        assert!(self.outstanding > 0, "a status arrived that was not requested");
        self.outstanding -= 1;
        let Some(barrier) = self.barrier.take() else { return };
        let text = match barrier.kind {
            BarrierKind::Info(sections) => info::text(context, sections, status, barrier.keys),
            _ => info::status_json(context, status),
        };
        let is_info = matches!(barrier.kind, BarrierKind::Info(_));
        self.answer(
            context,
            seq,
            true,
            |writer| if is_info { writer.verbatim(&text) } else { writer.bulk(&text) },
        );
        self.advance(context);
    }

    /// Completes an admin request.
    pub(crate) fn on_admin<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        answer: &AdminResult,
    ) {
        assert!(self.outstanding > 0, "a completion arrived without an outstanding request");
        self.outstanding -= 1;
        if self.barrier.take().is_none() {
            return;
        }
        self.answer(context, seq, true, |writer| match answer {
            Ok(json) => writer.bulk(json),
            Err(text) => writer.error(text),
        });
        self.advance(context);
    }

    pub(super) fn barrier_kind(&self) -> BarrierKind {
        self.barrier.expect("a barrier exists until it completes").kind
    }

    fn want_status<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        self.outstanding += 1;
        context.status_wanted.push((self.key, seq));
    }

    /// Asks every group led here how many keys it has.
    fn count_keys<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let led: Vec<GroupId> = context.topology.groups().filter(|group| context.leads(*group)).collect();
        self.start_counting(context, seq, AnyQuery::Basic(Query::Count), led.into_iter());
    }

    /// Queries each group's local state for a number.
    fn start_counting<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        seq: Seq,
        query: AnyQuery<'_>,
        groups: impl Iterator<Item = GroupId>,
    ) {
        let mut request = Vec::new();
        query.encode(&mut request);
        let mut counting = 0;
        for group in groups {
            context.backend.read(self.token(seq), group, LOCAL, &request);
            counting += 1;
        }
        self.outstanding += counting;
        if let Some(barrier) = &mut self.barrier {
            barrier.counting = counting;
        }
        if counting == 0 {
            self.end_counting(context);
        }
    }

    fn end_counting<B: Backend>(&mut self, context: &mut CoreContext<B>) {
        let seq = self.pipeline.first();
        match self.barrier {
            Some(barrier) if matches!(barrier.kind, BarrierKind::Digest(_)) => {
                self.barrier = None;
                let digest = format!("{:016x}", barrier.keys);
                self.answer(context, seq, true, |writer| match barrier.failed {
                    true => writer.error("BUSY the group could not be read, try again later"),
                    false => writer.bulk(digest.as_bytes()),
                });
            }
            _ => self.want_status(context, seq),
        }
    }
}
