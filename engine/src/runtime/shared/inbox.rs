//! A core's input from other threads: mesh lanes from the other cores, and a queue from the embedding
//! program.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

pub(crate) use logdrive_net::routing::call::{Call, CallResult};
use logdrive_shard::{GroupId, LogIndex, MembershipChange, Moment, NodeId};

use super::peer::Peer;
use crate::api::{
    ApplyFailure, Busy, Consumer, CorrectTimeError, Error, GroupCounters, GroupOperation, ReadPolicy,
};
use crate::core::{
    ChangeBatch, Comparison, CoreHealth, CoreMoveError, CoreStatus, DigestHash, DiskJob, Fatal, GroupDigest,
    GroupStatus, GroupSummary, PledgedLease,
};
use crate::ids::{CoreId, PeerAddress, Slot};
use crate::mesh::{Lanes, SessionKind};
use crate::runtime::base::admin_error::{AddNodeError, RemoveNodeError, UpgradeError};
use crate::runtime::base::status::{CoreReading, LedGroups, Scope};
use crate::runtime::executor::reply::ReplySender;
use crate::runtime::identity::authenticator::Permit;
use crate::runtime::net::connection::Detached;
use crate::wire::gossip::Greeting;

/// The reply of a state machine, or why there is none.
pub(crate) type Outcome = Result<Vec<u8>, Error>;

/// An owned session request that can cross threads.
#[derive(Debug)]
pub(crate) struct SessionRequest {
    pub(crate) kind: SessionKind,
    /// Empty unless it is a command.
    pub(crate) command: Vec<u8>,
}

impl From<SessionKind> for SessionRequest {
    fn from(kind: SessionKind) -> SessionRequest {
        SessionRequest { kind, command: Vec::new() }
    }
}

/// A message to a core from any thread.
pub(crate) enum InboxItem {
    /// A request to take to whichever node can serve it.
    Call(Call, ReplySender<CallResult>),
    /// Proposals to one group, answered together.
    Propose { slot: Slot, payloads: Vec<Vec<u8>>, reply: ReplySender<Vec<Outcome>> },
    /// An operation on a session of one group.
    Session { slot: Slot, op: SessionRequest, reply: ReplySender<Vec<Outcome>> },
    /// A read.
    Read { slot: Slot, policy: ReadPolicy, request: Vec<u8>, reply: ReplySender<Vec<Outcome>> },
    /// A leader transfer. The reply holds the new leader.
    Transfer { slot: Slot, to: NodeId, reply: ReplySender<Vec<Outcome>> },
    /// Cancels a transfer. The reply holds its target.
    CancelTransfer { slot: Slot, reply: ReplySender<Vec<Outcome>> },
    /// A membership change. The reply holds the configuration's index.
    Change { slot: Slot, change: MembershipChange, reply: ReplySender<Vec<Outcome>> },
    /// A snapshot. The reply holds its index and is sent once it is durable.
    Snapshot { slot: Slot, reply: ReplySender<Vec<Outcome>> },
    /// A campaign, answered on election or timeout.
    Campaign { slot: Slot, reply: ReplySender<Result<(), Error>> },
    /// Durably add a node, for all cores.
    AddNode(PeerAddress, ReplySender<Result<(), AddNodeError>>),
    /// Durably remove a node, for all cores.
    RemoveNode(NodeId, ReplySender<Result<(), RemoveNodeError>>),
    /// List the groups that the core leads, and those that include this node.
    LedGroups(NodeId, ReplySender<LedGroups>),
    /// Start dialling, or announcing to, a node that is new or has changed.
    Dial(Arc<Peer>),
    /// Open the link to this core of a node.
    DialCore(Arc<Peer>, CoreId),
    /// Raise the feature level without checking these nodes.
    Upgrade(Vec<NodeId>, ReplySender<Result<u16, UpgradeError>>),
    /// Tell peers that the level or the node list has changed.
    SendGossip,
    /// Another core has left work for the next turn.
    Turn,
    /// Move leaders off and keep them off, or let them come back.
    Drain(bool, ReplySender<()>),
    /// Correct the time; forward too, if true.
    CorrectTime(bool, ReplySender<Result<(), CorrectTimeError>>),
    /// All groups of the core.
    GroupList(ReplySender<Vec<GroupSummary>>),
    /// Jobs of a machine on disk that are done.
    DiskJobs(Vec<DiskJob>),
    /// The node has other settings.
    Retune,
    /// These snapshot files are gone or damaged.
    SnapshotsLost(Vec<String>),
    /// Whether the core is still writing snapshots in their place.
    ReplacesSnapshots(ReplySender<bool>),
    /// Check that the core is running.
    Ping(ReplySender<()>),
    /// The core's status and health.
    Status(ReplySender<(CoreStatus, CoreHealth)>),
    /// Measurements for monitoring.
    Measure(Scope, ReplySender<CoreReading>),
    /// State of a group.
    GroupStatus(Slot, ReplySender<Result<GroupStatus, Error>>),
    /// Why a group has stopped.
    ApplyFailure(Slot, ReplySender<Result<Option<&'static ApplyFailure>, Error>>),
    /// Digest of a group's state.
    GroupDigest(Slot, DigestHash, ReplySender<Result<GroupDigest, Error>>),
    /// A comparison of a group's replicas, with the member to trust.
    Compare(Slot, NodeId, ReplySender<Result<Comparison, Error>>),
    /// A refill of a quarantined replica. The reply holds the path of the evidence.
    Refill(Slot, ReplySender<Result<String, Error>>),
    /// The next batch of a change feed. With `mark_since`, the feed's start, that may be a mark.
    Changes { group: GroupId, from: LogIndex, mark_since: Option<Moment>, reply: ReplySender<ChangeBatch> },
    /// An attempt of a call that reads a group's changes.
    ReadChanges {
        group: GroupId,
        from: LogIndex,
        bytes_max: u32,
        wait: Duration,
        reply: ReplySender<Result<(LogIndex, Vec<u8>), Error>>,
    },
    /// The consumers that hold a group's log.
    Consumers(Slot, ReplySender<Result<Vec<Consumer>, Error>>),
    /// A lease for the program.
    Lease(Slot, ReplySender<Result<PledgedLease, Error>>),
    /// A group's counters.
    GroupCounters(Slot, ReplySender<Result<GroupCounters, Error>>),
    /// An operation on a whole group.
    Operate { group: GroupId, operation: GroupOperation, reply: ReplySender<Vec<Outcome>> },
    /// Move a replica of this core to another.
    MoveToCore(GroupId, CoreId, ReplySender<Result<(), CoreMoveError>>),
    /// A request of a backup or a recovery.
    Maintain(Vec<u8>, ReplySender<Vec<Outcome>>),
    /// A peer connection for this core, accepted by core 0, with its greeting.
    Accepted { socket: Detached, greeting: Box<Greeting>, permit: Permit },
    /// Hand over leadership. Answered on completion or timeout.
    HandOver(ReplySender<()>),
    /// Stop the services. Answered on completion or timeout.
    StopServices(ReplySender<()>),
    /// Answer pending requests, close the log and exit.
    Close(ReplySender<Result<(), Fatal>>),
    /// Exit immediately, as in a crash.
    Abandon,
}

impl InboxItem {
    /// The group whose replica the item follows to another core. Requests that count against a limit are refused instead.
    pub(crate) fn followed_group(&self) -> Option<GroupId> {
        match self {
            InboxItem::Changes { group, .. }
            | InboxItem::ReadChanges { group, .. }
            | InboxItem::MoveToCore(group, ..) => Some(*group),
            InboxItem::GroupStatus(slot, _)
            | InboxItem::ApplyFailure(slot, _)
            | InboxItem::GroupDigest(slot, ..)
            | InboxItem::GroupCounters(slot, _)
            | InboxItem::Compare(slot, ..)
            | InboxItem::Refill(slot, _)
            | InboxItem::Consumers(slot, _)
            | InboxItem::Lease(slot, _)
            | InboxItem::Campaign { slot, .. } => slot.id(),
            _ => None,
        }
    }

    fn payload_bytes(&self) -> u64 {
        match self {
            InboxItem::Propose { payloads, .. } => payloads.iter().map(|p| p.len() as u64).sum(),
            InboxItem::Call(call, _) => call.bytes(),
            InboxItem::Session { op, .. } => op.command.len() as u64,
            InboxItem::Read { request, .. } => request.len() as u64,
            _ => 0,
        }
    }

    fn requests(&self) -> u32 {
        match self {
            InboxItem::Propose { payloads, .. } => payloads.len() as u32,
            InboxItem::Session { .. }
            | InboxItem::Call(..)
            | InboxItem::Read { .. }
            | InboxItem::Change { .. }
            | InboxItem::Operate { .. }
            | InboxItem::Transfer { .. }
            | InboxItem::CancelTransfer { .. }
            | InboxItem::Snapshot { .. } => 1,
            _ => 0,
        }
    }
}

#[derive(Default)]
struct Queue {
    items: Vec<InboxItem>,
    requests: u32,
    bytes: u64,
    closed: bool,
}

/// One core's inbox. Everything added before the core next checks it shares one wake-up.
#[repr(align(128))]
pub(crate) struct Inbox {
    pub(crate) lanes: Lanes,
    queue: Mutex<Queue>,
    signalled: AtomicBool,
    waker: Mutex<Option<Waker>>,
    /// When the core's timer should wake it at the latest; 0 before it starts.
    awake_by: AtomicU64,
    requests_max: u32,
    bytes_max: u64,
}

impl Inbox {
    pub(crate) fn new(cores: u16, requests_max: u32, bytes_max: u64) -> Inbox {
        Inbox {
            lanes: Lanes::new(cores),
            queue: Mutex::default(),
            signalled: AtomicBool::new(false),
            waker: Mutex::new(None),
            awake_by: AtomicU64::new(0),
            requests_max,
            bytes_max,
        }
    }

    /// Adds an item. Refuses requests over the limit, and everything once the core has stopped.
    pub(crate) fn put(&self, item: InboxItem) -> Result<(), Error> {
        self.offer(&mut Some(item))
    }

    /// As [`Inbox::put`], but leaves a refused item where it is.
    pub(crate) fn offer(&self, offered: &mut Option<InboxItem>) -> Result<(), Error> {
        let Some(item) = offered else { return Ok(()) };
        {
            let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
            if queue.closed {
                return Err(Error::Stopped);
            }
            let (requests, bytes) = (item.requests(), item.payload_bytes());
            // Always admit the first item, or a batch larger than the limit could never be submitted.
            if requests > 0
                && queue.requests > 0
                && (queue.requests.saturating_add(requests) > self.requests_max
                    || queue.bytes + bytes > self.bytes_max)
            {
                return Err(Error::Busy { why: Busy::Queue, retry_after: Duration::from_millis(1) });
            }
            queue.requests += requests;
            queue.bytes += bytes;
            queue.items.extend(offered.take());
        }
        self.signal();
        Ok(())
    }

    /// Takes all items into `items`, which must be empty.
    pub(crate) fn take(&self, items: &mut Vec<InboxItem>) {
        debug_assert!(items.is_empty());
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::swap(&mut queue.items, items);
        queue.requests = 0;
        queue.bytes = 0;
    }

    /// Wakes the core, unless a wake-up is already pending.
    pub(crate) fn signal(&self) {
        if !self.signalled.swap(true, Ordering::AcqRel)
            && let Some(waker) = self.waker.lock().unwrap_or_else(PoisonError::into_inner).as_ref()
        {
            waker.wake_by_ref();
        }
    }

    /// Records when the core should next be awake. Called at startup and before arming each timer.
    pub(crate) fn awake_by(&self, at: Moment) {
        self.awake_by.store(at.0, Ordering::Relaxed);
    }

    /// The last value of [`Inbox::awake_by`].
    pub(crate) fn timer_deadline(&self) -> Moment {
        Moment(self.awake_by.load(Ordering::Relaxed))
    }

    /// Whether the core is overdue by more than `late`.
    pub(crate) fn is_late(&self, now: Moment, late: Duration) -> bool {
        let awake_by = self.awake_by.load(Ordering::Relaxed);
        awake_by != 0 && now > Moment(awake_by).after(late)
    }

    /// Polled only by the core's inbox task. The first waker is kept, because the task never changes.
    pub(crate) fn poll_signal(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.signalled.swap(false, Ordering::AcqRel) {
            return Poll::Ready(());
        }
        let mut waker = self.waker.lock().unwrap_or_else(PoisonError::into_inner);
        if waker.is_none() {
            *waker = Some(context.waker().clone());
            drop(waker);
            // Catch a signal that arrived before the waker was stored.
            if self.signalled.swap(false, Ordering::AcqRel) {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Refuses further items, drops the queued ones (which notifies their senders) and releases the waker.
    pub(crate) fn close(&self) {
        let dropped = {
            let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
            queue.closed = true;
            std::mem::take(&mut queue.items)
        };
        drop(dropped);
        let waker = self.waker.lock().unwrap_or_else(PoisonError::into_inner).take();
        drop(waker);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::executor::reply::reply;

    fn proposal(
        bytes: usize,
        count: usize,
    ) -> (InboxItem, crate::runtime::executor::reply::ReplyReceiver<Vec<Outcome>>) {
        let (sender, waiting) = reply();
        (InboxItem::Propose { slot: Slot(0), payloads: vec![vec![0; bytes]; count], reply: sender }, waiting)
    }

    #[derive(Default)]
    struct Count(AtomicU64);

    impl std::task::Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn signals_coalesce_and_missed_deadline_marks_core_late() {
        let late = Duration::from_nanos(100);
        let inbox = Inbox::new(1, 3, 100);
        let count = Arc::new(Count::default());
        let waker = Waker::from(count.clone());
        assert!(!inbox.is_late(Moment(1_000), late), "it has not begun");
        inbox.awake_by(Moment(500));
        assert!(inbox.poll_signal(&mut Context::from_waker(&waker)).is_pending());
        inbox.signal();
        inbox.signal();
        assert_eq!(count.0.load(Ordering::Relaxed), 1, "one wake-up until the core polls");
        assert!(!inbox.is_late(Moment(600), late) && inbox.is_late(Moment(601), late));
    }

    #[test]
    fn full_inbox_returns_busy_and_closed_inbox_returns_stopped() {
        let inbox = Inbox::new(1, 3, 100);
        assert_eq!(inbox.put(proposal(10, 2).0), Ok(()));
        assert!(matches!(inbox.put(proposal(10, 2).0), Err(Error::Busy { why: Busy::Queue, .. })));
        assert!(matches!(inbox.put(proposal(90, 1).0), Err(Error::Busy { why: Busy::Queue, .. })));
        let mut items = Vec::new();
        inbox.take(&mut items);
        assert_eq!(items.len(), 1);
        // An oversized batch is accepted when the queue is empty.
        let (item, waiting) = proposal(10, 20);
        assert_eq!(inbox.put(item), Ok(()));
        inbox.close();
        assert_eq!(waiting.wait(), None);
        assert_eq!(inbox.put(proposal(1, 1).0), Err(Error::Stopped));
    }
}
