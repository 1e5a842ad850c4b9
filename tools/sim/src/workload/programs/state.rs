//! The programs of a run, their calls, and what is scheduled for them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logdrive::api::{CallOutcome, Error, ReadPolicy, Request};
use logdrive::mesh::{Kind, SessionKind};
use logdrive::runtime::{ReplySender, Route};
use logdrive_shard::{GroupId, LogIndex, NodeId, Random};

use super::builtin::{self, Ledger};
use super::client::{CallResult, Mailbox};
use super::local::{ChangesPoll, LocalCalls};
use super::task::{Logic, Task};
use crate::clock::{MICROSECOND, MILLISECOND, Nanos};
use crate::cluster::state::Cluster;
use crate::cluster::timeline::{Timeline, WorldEvent};
use crate::machine::journal::lock;
use crate::plan::inputs::{Plan, START};
use crate::random::{RandomPurpose, chance, stream};
use crate::workload::ops::ClientOpKind;

/// How many clients run each of a user's programs.
const CLIENTS_PER_PROGRAM: usize = 3;

/// One message in this many between a program and a node is late.
const LATE_ONE_IN: u64 = 40;

/// A user's programs, or those of a run with a catalog.
#[derive(Clone, Default)]
pub(crate) struct UserPrograms {
    pub(crate) clients: Vec<Logic>,
    pub(crate) finally: Vec<Logic>,
}

/// A client that runs a program again and again.
pub(crate) struct Runner {
    pub(crate) logic: Logic,
    pub(crate) task: Option<Task>,
    /// Counts its starts and ends. Events of other lives are stale.
    pub(crate) life: u64,
    /// It runs once, and is not killed.
    pub(crate) is_final: bool,
}

/// A call of a program. It stays for the checks.
pub(crate) struct Call {
    pub(crate) route: Route,
    pub(crate) kind: Kind,
    pub(crate) request: Request,
    /// The program's node, from 0.
    pub(crate) node: usize,
    /// It makes one attempt, at that node.
    pub(crate) is_local: bool,
    /// Set for a command. Repeated calls of a session share it.
    pub(crate) op: Option<u64>,
    /// `None` once the call has ended.
    pub(crate) promise: Option<ReplySender<CallResult>>,
    /// What the program was told of a failure.
    pub(crate) outcome: Option<CallOutcome>,
}

impl Call {
    /// What the history calls it. Requests that the machine never sees count as the opening of a session.
    pub(crate) fn op_kind(&self) -> ClientOpKind {
        match self.kind {
            Kind::Read(ReadPolicy::Linearizable) => ClientOpKind::ReadLinearizable,
            Kind::Read(ReadPolicy::LeaderLease) => ClientOpKind::ReadLease,
            Kind::Read(ReadPolicy::Follower) => ClientOpKind::ReadFollower,
            Kind::Read(_) => ClientOpKind::ReadLocal,
            _ if !self.request.is_command() => ClientOpKind::OpenSession,
            Kind::Session(_) if self.request.term().is_none() => ClientOpKind::InSession,
            _ => ClientOpKind::Propose,
        }
    }

    /// Separates the age from the reply of a bounded read.
    pub(crate) fn split_age<'a>(&self, reply: &'a [u8]) -> (&'a [u8], Duration) {
        if let Kind::Read(policy) = self.kind { policy.split_age(reply) } else { (reply, Duration::ZERO) }
    }

    /// The bound of a bounded read.
    pub(crate) fn max_age(&self) -> Option<Duration> {
        match self.kind {
            Kind::Read(ReadPolicy::Bounded { max_age }) => Some(max_age),
            _ => None,
        }
    }

    /// The coverage path of an attempt's result.
    pub(crate) fn path(&self, result: Result<LogIndex, Error>) -> &'static str {
        match result {
            Ok(_) if self.request.term().is_some() => "calls: fenced writes",
            Ok(_) if self.max_age().is_some() => "calls: bounded reads",
            Ok(_) if self.op.is_none() && matches!(self.kind, Kind::Session(SessionKind::Command(_))) => {
                "calls: holds"
            }
            Ok(_) if self.op.is_some() && matches!(self.kind, Kind::Session(_)) => "calls: session commands",
            Ok(_) => "calls: other answers",
            Err(Error::TermEnded { .. }) => "calls: terms ended",
            Err(Error::TooStale) => "calls: too stale",
            Err(Error::OutOfOrder) => "calls: out of order",
            Err(Error::Moved { .. }) => "calls: moved",
            Err(_) => "calls: other errors",
        }
    }
}

/// The index and reply of an attempt, or its error.
pub(crate) type AttemptResult = Result<(LogIndex, Vec<u8>), Error>;

/// Something that is scheduled for the programs.
pub(crate) enum Due {
    Start {
        runner: usize,
        life: u64,
    },
    Kill {
        runner: usize,
        life: u64,
    },
    Timer(ReplySender<()>),
    /// A call takes its next step.
    Step {
        call: usize,
    },
    Deadline {
        call: usize,
    },
    /// A request reaches a node, unless that has restarted.
    Request {
        call: usize,
        group: GroupId,
        node: NodeId,
        boot: u64,
    },
    /// The result of an attempt reaches the call.
    Result {
        call: usize,
        node: NodeId,
        result: AttemptResult,
    },
    /// A node looks whether it can answer a read of changes.
    Changes(Box<ChangesPoll>),
    /// A built-in program asks its own node for a lease or a feed, or the operator sets a preference.
    Local {
        life: u64,
    },
    /// The catalog's service on a node looks for work, or gets what it has asked its cores for.
    Service {
        node: usize,
        boot: u64,
    },
}

/// A write or read by key. Its payload only names it: the simulator draws the action, as for any client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Keyed {
    pub(crate) key: u8,
    pub(crate) number: u32,
}

impl Keyed {
    pub(crate) fn encode(self) -> Vec<u8> {
        [&[self.key][..], &self.number.to_le_bytes()].concat()
    }

    pub(crate) fn decode(payload: &[u8]) -> Option<Keyed> {
        let (key, number) = payload.split_first()?;
        Some(Keyed { key: *key, number: u32::from_le_bytes(number.try_into().ok()?) })
    }
}

pub(crate) struct Programs {
    pub(crate) runners: Vec<Runner>,
    pub(crate) finally: Vec<Logic>,
    pub(crate) mailbox: Arc<Mutex<Mailbox>>,
    pub(crate) random: Random,
    /// Counts how often the programs were stopped.
    pub(crate) life: u64,
    pub(crate) calls: Vec<Call>,
    /// Calls before this one were cut off when the programs were stopped.
    pub(crate) first_live_call: usize,
    /// The call of each attempt.
    pub(crate) attempts: BTreeMap<u64, usize>,
    /// The attempts that their nodes have yet to answer.
    pub(crate) unanswered: BTreeMap<u64, NodeId>,
    /// The operations of session commands, by root group, session, sequence number and payload.
    pub(crate) session_ops: BTreeMap<(GroupId, u64, u64, Vec<u8>), u64>,
    /// The operations of the writes by key. The range client may make several calls for one.
    pub(crate) keyed_ops: BTreeMap<Keyed, u64>,
    /// The keys that the group of each built-in pipeline had at its first command. Only they can be reached with its session.
    pub(crate) pipeline_keys: BTreeMap<u32, Range<u32>>,
    /// The node that served each node's last call to a group.
    pub(crate) last_served: BTreeMap<(usize, GroupId), NodeId>,
    pub(crate) ledger: Rc<RefCell<Ledger>>,
    pub(crate) local: LocalCalls,
    due: BTreeMap<u64, Due>,
    next_id: u64,
}

impl Programs {
    pub(crate) fn new(plan: &Plan, user: UserPrograms) -> Programs {
        let ledger = Rc::default();
        let mut logics = if plan.has_programs() { builtin::programs(&ledger) } else { Vec::new() };
        logics.extend(
            user.clients.into_iter().flat_map(|logic| std::iter::repeat_n(logic, CLIENTS_PER_PROGRAM)),
        );
        let random = stream(plan.seed, RandomPurpose::Clients, 4);
        Programs {
            runners: logics
                .into_iter()
                .map(|logic| Runner { logic, task: None, life: 0, is_final: false })
                .collect(),
            finally: plan
                .has_programs()
                .then(|| builtin::finally(&ledger))
                .into_iter()
                .chain(user.finally)
                .collect(),
            mailbox: Arc::new(Mutex::new(Mailbox {
                now: START,
                random,
                calls: Vec::new(),
                timers: Vec::new(),
            })),
            random: stream(plan.seed, RandomPurpose::Clients, 5),
            life: 0,
            calls: Vec::new(),
            first_live_call: 0,
            attempts: BTreeMap::new(),
            unanswered: BTreeMap::new(),
            session_ops: BTreeMap::new(),
            keyed_ops: BTreeMap::new(),
            pipeline_keys: BTreeMap::new(),
            last_served: BTreeMap::new(),
            ledger,
            local: LocalCalls::default(),
            due: BTreeMap::new(),
            next_id: 0,
        }
    }

    /// Puts new programs in the place of equally many that were stopped.
    pub(crate) fn replace(&mut self, user: UserPrograms) {
        self.runners.retain(|runner| !runner.is_final);
        for (runners, logic) in self.runners.chunks_mut(CLIENTS_PER_PROGRAM).zip(user.clients) {
            runners.iter_mut().for_each(|runner| runner.logic = Rc::clone(&logic));
        }
        self.finally = user.finally;
    }

    /// Starts the programs that do not run.
    pub(crate) fn resume(&mut self, plan: &Plan, timeline: &mut Timeline) {
        for runner in 0..self.runners.len() {
            if self.runners[runner].task.is_none() {
                self.restart_later(timeline, runner);
            }
        }
        self.life += 1;
        if plan.has_programs() {
            self.schedule(timeline, 0, Due::Local { life: self.life });
        }
    }

    /// Kills all programs, and loses the requests that are on their way.
    pub(crate) fn stop(&mut self) {
        for runner in &mut self.runners {
            (runner.task, runner.life) = (None, runner.life + 1);
        }
        let mut mailbox = lock(&self.mailbox);
        mailbox.calls.clear();
        mailbox.timers.clear();
        (self.life, self.first_live_call) = (self.life + 1, self.calls.len());
    }

    /// Drops a runner's task, and schedules its next start.
    pub(crate) fn restart_later(&mut self, timeline: &mut Timeline, runner: usize) {
        let state = &mut self.runners[runner];
        (state.task, state.life) = (None, state.life + 1);
        if !state.is_final {
            let (life, pause) = (state.life, self.random.below(100 * MILLISECOND));
            self.schedule(timeline, pause, Due::Start { runner, life });
        }
    }

    /// Every event takes some time, so that a program that retries at once cannot stop the clock.
    pub(crate) fn schedule(&mut self, timeline: &mut Timeline, delay: Nanos, due: Due) {
        self.next_id += 1;
        self.due.insert(self.next_id, due);
        timeline.put_after(delay.max(MICROSECOND), WorldEvent::Program { id: self.next_id });
    }

    pub(crate) fn take_due(&mut self, id: u64) -> Option<Due> {
        self.due.remove(&id)
    }

    /// How long a message between a program and a node takes. Messages overtake each other.
    pub(crate) fn latency(&mut self) -> Nanos {
        let limit = match chance(&mut self.random, LATE_ONE_IN) {
            true => MILLISECOND << self.random.below(10),
            false => 100 * MICROSECOND,
        };
        self.random.below(limit)
    }

    /// Whether the final checks have begun.
    pub(crate) fn is_final(&self) -> bool {
        self.runners.last().is_some_and(|runner| runner.is_final)
    }

    /// The call that made an attempt, if a program did.
    pub(crate) fn call_of(&self, attempt: u64) -> Option<&Call> {
        self.attempts.get(&attempt).map(|call| &self.calls[*call])
    }

    /// Sends an attempt's result to its call, if a program made it.
    pub(crate) fn on_result(&mut self, timeline: &mut Timeline, attempt: u64, result: AttemptResult) {
        if let Some(node) = self.unanswered.remove(&attempt) {
            let latency = self.latency();
            self.schedule(timeline, latency, Due::Result { call: self.attempts[&attempt], node, result });
        }
    }

    /// Ends the leases and feeds of a node that has stopped, and fails its attempts as a broken connection does.
    pub(crate) fn on_node_stopped(&mut self, timeline: &mut Timeline, cluster: &Cluster, node: usize) {
        self.local.leases.retain(|lease| lease.node != node);
        self.local.feeds.retain(|feed| cluster.node_of(feed.at) != node);
        let node = cluster.nodes[node].id;
        let lost: Vec<u64> = self.unanswered.iter().filter(|it| *it.1 == node).map(|it| *it.0).collect();
        lost.into_iter().for_each(|attempt| self.on_result(timeline, attempt, Err(Error::Indeterminate)));
    }
}
