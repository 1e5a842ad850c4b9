//! The trace: recent events per group and for the cluster, and a hash of all events.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::io::Write;

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex, NodeId, Role, Term};

use crate::clock::{MILLISECOND, Nanos};
use crate::plan::fault::FaultId;

/// Number of events kept per group.
pub const RING: usize = 64;

/// A traced event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceEvent {
    /// A fault begins.
    Strikes(FaultId, &'static str),
    /// A fault ends.
    Ends(FaultId, &'static str),
    /// Free text. It is hashed, so rewording a note or an error quoted in it changes the trace hash.
    Note(String),
    /// A member's state changed.
    State {
        /// Role.
        role: Role,
        /// Term.
        term: Term,
        /// The leader that it follows.
        leader: NodeId,
        /// Commit index.
        commit: LogIndex,
        /// Applied index.
        applied: LogIndex,
        /// Last index.
        last: LogIndex,
    },
    /// A message is sent.
    Sends {
        /// The recipient.
        to: NodeId,
        /// Kind.
        message: TracedMessage,
        /// Its term.
        term: Term,
        /// Its index; for an append, the index before its entries.
        index: LogIndex,
        /// Entry count or round number.
        count: u64,
    },
    /// A client sends a request.
    Asks {
        /// Number of the attempt.
        attempt: u64,
        /// Kind of the operation.
        kind: &'static str,
    },
    /// A request came over the mesh to the core that has the group.
    Crosses {
        /// Number of the attempt.
        attempt: u64,
        /// From this core.
        from: u16,
    },
    /// A request is answered.
    Told {
        /// Number of the attempt.
        attempt: u64,
        /// The index at which it took effect, or the error.
        result: Result<LogIndex, Error>,
    },
}

/// Kinds of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum TracedMessage {
    Append,
    Matched,
    Rejected,
    Heartbeat,
    HeartbeatReply,
    PreVoteRequest,
    VoteRequest,
    PreVoteGranted,
    VoteGranted,
    VoteRefused,
    TimeoutNow,
    SnapshotOffer,
    SnapshotPart,
    SnapshotAnswer,
}

/// An event with its time and place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceLine {
    /// World time.
    pub at: Nanos,
    /// Sequence number.
    pub number: u64,
    /// The node; `NONE` for cluster-wide events.
    pub node: NodeId,
    /// The group, if the event concerns only one.
    pub group: Option<GroupId>,
    /// The event.
    pub what: TraceEvent,
}

impl fmt::Display for TraceLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>12.3} ms  ", self.at as f64 / MILLISECOND as f64)?;
        match self.node.is_some() {
            true => write!(f, "node {}  ", self.node)?,
            false => f.write_str("        ")?,
        }
        if let Some(group) = self.group {
            write!(f, "group {group}  ")?;
        }
        self.what.fmt(f)
    }
}

impl fmt::Display for TraceEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TraceEvent::Strikes(FaultId(id), name) => write!(f, "fault #{id}: {name}"),
            TraceEvent::Ends(FaultId(id), name) => write!(f, "fault #{id} ends: {name}"),
            TraceEvent::Note(text) => f.write_str(text),
            TraceEvent::State { role, term, leader, commit, applied, last } => write!(
                f,
                "{role:?} in term {term}, follows {leader}, commit {commit}, applied {applied}, last {last}"
            ),
            TraceEvent::Sends { to, message, term, index, count } => {
                write!(f, "-> node {to}: {message:?} term {term} index {index} ({count})")
            }
            TraceEvent::Asks { attempt, kind } => write!(f, "attempt {attempt}: {kind}"),
            TraceEvent::Crosses { attempt, from } => write!(f, "attempt {attempt} comes from core {from}"),
            TraceEvent::Told { attempt, result: Ok(index) } => {
                write!(f, "attempt {attempt} answered at {index}")
            }
            TraceEvent::Told { attempt, result: Err(error) } => write!(f, "attempt {attempt}: {error}"),
        }
    }
}

/// The trace of a run.
pub struct Trace {
    hash: u64,
    number: u64,
    groups: BTreeMap<GroupId, VecDeque<TraceLine>>,
    world: VecDeque<TraceLine>,
    file: Option<Box<dyn Write>>,
}

impl Trace {
    /// Records a remark about a node, or about the run if the node is [`NodeId::NONE`].
    pub(crate) fn note(&mut self, at: Nanos, node: NodeId, text: String) {
        self.record(at, node, None, TraceEvent::Note(text));
    }

    /// A trace for `groups` groups that also writes every line to `file`.
    pub fn new(groups: usize, file: Option<Box<dyn Write>>) -> Trace {
        let groups = (1..=groups as u64).map(|group| (GroupId(group), VecDeque::new())).collect();
        Trace { hash: 0, number: 0, groups, world: VecDeque::new(), file }
    }

    /// Mixes a value into the hash.
    pub fn mix(&mut self, value: u64) {
        self.hash = (self.hash ^ value).wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29);
    }

    /// The hash of everything so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// The sequence number of the latest event.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Records an event.
    pub fn record(&mut self, at: Nanos, node: NodeId, group: Option<GroupId>, what: TraceEvent) {
        self.number += 1;
        self.mix(at ^ u64::from(node.0) << 56 ^ group.map_or(0, |group| group.0 << 40));
        self.mix_what(&what);
        let line = TraceLine { at, number: self.number, node, group, what };
        if let Some(file) = &mut self.file {
            // A write error only truncates the trace file; it should not fail the run.
            let _ = writeln!(file, "{line}");
        }
        let ring = match group {
            Some(group) => self.groups.entry(group).or_default(),
            None => &mut self.world,
        };
        if ring.len() == RING {
            ring.pop_front();
        }
        ring.push_back(line);
    }

    fn mix_what(&mut self, what: &TraceEvent) {
        match what {
            TraceEvent::Strikes(id, _) => self.mix(1 << 60 | u64::from(id.0)),
            TraceEvent::Ends(id, _) => self.mix(2 << 60 | u64::from(id.0)),
            TraceEvent::Note(text) => self.mix(3 << 60 | u64::from(crc32c::crc32c(text.as_bytes()))),
            TraceEvent::State { role, term, leader, commit, applied, last } => {
                self.mix(4 << 60 | (*role as u64) << 50 | u64::from(leader.0) << 40 | term.0);
                self.mix(commit.0 ^ applied.0.rotate_left(20) ^ last.0.rotate_left(40));
            }
            TraceEvent::Sends { to, message, term, index, count } => {
                self.mix(5 << 60 | (*message as u64) << 50 | u64::from(to.0) << 40 | term.0);
                self.mix(index.0 ^ count.rotate_left(32));
            }
            TraceEvent::Asks { attempt, .. } => self.mix(6 << 60 | attempt),
            TraceEvent::Crosses { attempt, from } => self.mix(8 << 60 | u64::from(*from) << 50 | attempt),
            TraceEvent::Told { attempt, result } => {
                self.mix(7 << 60 | attempt);
                self.mix(result.map_or(0, |index| index.0));
            }
        }
    }

    /// The last `count` events of a group, merged with those that belong to no group.
    pub fn last(&self, group: Option<GroupId>, count: usize) -> Vec<TraceLine> {
        let ring = group.and_then(|group| self.groups.get(&group));
        let mut lines: Vec<TraceLine> =
            self.world.iter().chain(ring.into_iter().flatten()).cloned().collect();
        lines.sort_by_key(|line| line.number);
        lines.split_off(lines.len().saturating_sub(count))
    }
}

impl fmt::Debug for Trace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Trace")
            .field("hash", &self.hash)
            .field("events", &self.number)
            .finish_non_exhaustive()
    }
}

#[doc(hidden)]
#[deprecated(note = "renamed to `TraceEvent`")]
pub use TraceEvent as What;

#[doc(hidden)]
#[deprecated(note = "renamed to `TraceLine`")]
pub type Line = TraceLine;

#[doc(hidden)]
#[deprecated(note = "renamed to `TracedMessage`")]
pub use TracedMessage as Message;
