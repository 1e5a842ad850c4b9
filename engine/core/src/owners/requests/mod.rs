//! Client requests, from admission to answer.
//!
//! [`Requests`] owns the requests that wait. Its verbs are in `proposals`, `reads` and `admin`; all of them answer through `admission`.

mod admin;
mod admission;
mod freshness;
pub(crate) mod lease_and_local_reads;
mod ports;
pub(crate) mod proposal_batch;
pub(crate) mod proposal_queue;
mod proposals;
pub(crate) mod read_queue;
mod reads;
mod tracer;
pub(crate) mod waiting;

use std::collections::{BTreeSet, VecDeque};

use logdrive_shard::{LogIndex, Moment, NodeId};

use self::admission::Admission;
use self::freshness::Freshness;
use self::lease_and_local_reads::{LeaseReads, LocalReads};
use self::ports::Ports;
use self::proposal_queue::ProposalQueues;
use self::read_queue::ReadQueues;
use self::tracer::Tracer;
use self::waiting::Waiting;
use crate::api::{CoreSettings, Error, Page};
use crate::base::context::RequestContext;
use crate::ids::PortId;

/// The waiting requests of a core.
#[derive(Debug)]
pub(crate) struct Requests {
    admission: Admission,
    /// Proposals that are not appended yet, and those that are.
    pub(crate) waiting: Waiting,
    proposals: ProposalQueues,
    /// Groups with proposals from a lost leadership.
    in_doubt: BTreeSet<u32>,
    /// When to give up on each of those groups' proposals, and how often that may be put off.
    doubt_deadlines: VecDeque<(Moment, u32, u8)>,
    reads: ReadQueues,
    lease_reads: LeaseReads,
    local_reads: LocalReads,
    pub(crate) freshness: Freshness,
    /// Groups whose reads are checked for progress, oldest first. Each is here at most once.
    watched: VecDeque<ReadWatch>,
    changes: Vec<PendingChange>,
    transfers: Vec<PendingTransfer>,
}

/// A group whose reads are watched for progress.
#[derive(Clone, Copy, Debug)]
struct ReadWatch {
    slot: u32,
    since: Moment,
    /// The applied index when the watch began.
    applied: LogIndex,
}

/// A membership change that was appended. It is answered when its final configuration is applied.
#[derive(Clone, Copy, Debug)]
struct PendingChange {
    slot: u32,
    /// The index of the configuration that it waits for.
    index: LogIndex,
    /// That configuration is joint and will be left automatically. The change then waits for the entry that leaves it.
    leaves: bool,
    port: PortId,
    token: u64,
}

/// A request that waits for a leader transfer.
#[derive(Clone, Copy, Debug)]
struct PendingTransfer {
    slot: u32,
    to: NodeId,
    port: PortId,
    token: u64,
}

impl Requests {
    pub(crate) fn new(slots: usize, settings: &CoreSettings) -> Requests {
        Requests {
            admission: Admission::new(settings),
            waiting: Waiting::default(),
            proposals: ProposalQueues::default(),
            in_doubt: BTreeSet::new(),
            doubt_deadlines: VecDeque::new(),
            reads: ReadQueues::new(slots),
            lease_reads: LeaseReads::default(),
            local_reads: LocalReads::default(),
            freshness: Freshness::default(),
            watched: VecDeque::new(),
            changes: Vec::new(),
            transfers: Vec::new(),
        }
    }

    /// Starts the slot of a dynamic group.
    pub(crate) fn add_slot(&mut self, slot: u32) {
        self.reads.add_slot(slot);
    }

    /// Ends the membership changes that a stopped group never applied.
    pub(crate) fn release_slot(&mut self, slot: u32) {
        self.fail_changes(slot, LogIndex(0));
    }

    /// The ports, to add or remove one and to collect answers.
    #[inline]
    pub(crate) fn ports(&mut self) -> &mut Ports {
        &mut self.admission.ports
    }

    #[inline(always)]
    pub(crate) fn tracer(&mut self) -> &mut Tracer {
        &mut self.admission.tracer
    }

    /// Whether `port` still has a consumer.
    #[inline]
    pub(crate) fn is_open(&self, port: PortId) -> bool {
        self.admission.ports.is_open(port)
    }

    /// Who waits for an unanswered request, and until when.
    #[inline]
    pub(crate) fn context(&self, from: (PortId, u64)) -> RequestContext {
        self.admission.ports.context(from).cloned().unwrap_or_else(|| RequestContext::of_port(from.0))
    }

    /// Whether the client of a request must take some replies before it gets more.
    #[inline]
    pub(crate) fn is_backed_up(&self, from: (PortId, u64)) -> bool {
        self.admission.ports.context(from).is_some_and(RequestContext::is_backed_up)
    }

    /// Checks that one more request of `bytes` is within the core's limits.
    #[inline]
    pub(crate) fn check_limits(&self, bytes: usize) -> Result<(), Error> {
        self.admission.check(bytes)
    }

    /// Counts a request as waiting.
    #[inline]
    pub(crate) fn begin(&mut self, port: PortId, bytes: usize) {
        self.admission.begin(port, bytes);
    }

    /// Answers a waiting request that the caller holds. `bytes` is the size that it began with.
    #[inline]
    pub(crate) fn finish(
        &mut self,
        from: (PortId, u64),
        bytes: usize,
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) {
        self.admission.finish(from, bytes, result, reply);
    }

    /// [`Requests::finish`] without a copy of the reply.
    pub(crate) fn finish_with_page(
        &mut self,
        from: (PortId, u64),
        bytes: usize,
        index: LogIndex,
        page: Page,
    ) {
        self.admission.finish_with_page(from, bytes, index, page);
    }

    /// Answers a request that did not have to wait.
    #[inline]
    pub(crate) fn answer_now(&mut self, port: PortId, token: u64, index: LogIndex, reply: &[u8]) {
        self.admission.ports.expect(port);
        self.admission.ports.answer(port, token, Ok(index), reply);
    }

    /// Answers a request that was not admitted.
    pub(crate) fn refuse(&mut self, port: PortId, token: u64, error: Error) {
        self.admission.ports.refuse(port, token, error);
    }

    /// The number of waiting requests.
    #[inline]
    pub(crate) fn count(&self) -> u32 {
        self.admission.count()
    }

    /// The total size of the waiting requests.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.admission.bytes()
    }
}
