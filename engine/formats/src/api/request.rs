//! Requests that find their way to a group's leader, and what can be said when one fails.

use std::fmt;
use std::time::Duration;

use logdrive_shard::{GroupId, LogIndex, MembershipChange, NodeId, ORDERED_FIRST, Term};

use super::session::Special;
use super::{Answer, Error, GroupOperation, ReadPolicy, SessionCall, Wait};

/// Takes requests to one group. `GroupClient` does that in a real cluster, and the simulator's client in a
/// simulated one, so code that is generic over this runs in both.
pub trait Caller: Clone {
    /// A call in progress. Dropping it withdraws the request, unless a node has already begun to execute it.
    type Call: Future<Output = Result<Answer, CallError>> + Unpin;

    /// Sends a request at once, and retries for at most `patience`.
    fn call(&self, request: Request, patience: Duration) -> Self::Call;

    /// A caller of another group.
    fn for_group(&self, group: GroupId) -> Self;
}

/// What a [`Caller`] asks of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    #[doc(hidden)]
    pub action: Action,
    #[doc(hidden)]
    pub payload: Vec<u8>,
}

impl Request {
    /// A write that executes at most once, in whichever group has its data.
    pub fn write(payload: Vec<u8>) -> Request {
        Request { action: Action::Propose, payload }
    }

    /// A write that only the leader of `term` appends. It fails with [`Error::TermEnded`] in a later term, which every split
    /// and merge begins. It does not follow its key to another group.
    pub fn write_in_term(term: Term, payload: Vec<u8>) -> Request {
        Request { action: Action::ProposeInTerm { term }, payload }
    }

    /// A session command, which is retried through the loss of a leader and executes once.
    pub fn in_session(call: SessionCall, payload: Vec<u8>) -> Request {
        Request { action: Action::Command { call }, payload }
    }

    /// Opens a session: see [`Answer::session`].
    pub fn open_session() -> Request {
        Action::OpenSession.into()
    }

    /// Closes a session.
    pub fn close_session(session: u64) -> Request {
        Action::CloseSession { session }.into()
    }

    /// A query of the state machine.
    pub fn read(policy: ReadPolicy, request: Vec<u8>) -> Request {
        Request { action: Action::Read { policy }, payload: request }
    }

    /// Has every replica keep its log from `position` on for the feed consumer `name`, while that takes at most `bytes_max`. Repeat it
    /// as the consumer advances. A child of a split begins with its parent's consumers. A `bytes_max` of 0 ends the hold.
    pub fn hold_changes(name: &str, position: LogIndex, bytes_max: u64) -> Request {
        Request::in_session(Special::Hold { position, bytes_max }.into(), name.into())
    }

    /// Ends a consumer's hold.
    pub fn release_changes(name: &str) -> Request {
        Request::hold_changes(name, LogIndex(0), 0)
    }

    /// Reads the next changes from any replica that has them, and waits up to `wait` for an entry. The answer is a `ChangesReply` of at
    /// most `bytes_max`, which may be too small for any change. With `u32::MAX`, it ends with the entry that reaches 256 KiB.
    #[doc(hidden)]
    pub fn read_changes(from: LogIndex, bytes_max: u32, wait: Duration) -> Request {
        Action::Changes { from, bytes_max, wait }.into()
    }

    /// As the position of a hold, it stands for [`Request::save_bookmark`]. The enums of requests are closed.
    #[doc(hidden)]
    pub const BOOKMARK_POSITION: LogIndex = LogIndex((1 << 62) + 2);
    /// As the size of a read of changes, it stands for [`Request::read_holds`].
    #[doc(hidden)]
    pub const HOLDS_SIZE: u32 = u32::MAX - 1;

    /// Saves bytes with the hold `name`, if that exists and has none with this `serial` or a higher one. Send it only from level 8 on.
    #[doc(hidden)]
    pub fn save_bookmark(name: &str, serial: u64, bytes: &[u8]) -> Request {
        let call = Special::Hold { position: Request::BOOKMARK_POSITION, bytes_max: serial };
        Request::in_session(call.into(), [&[name.len() as u8], name.as_bytes(), bytes].concat())
    }

    /// Reads the consumers from a replica that has applied `index`. See `ChangesReply::decode_holds`.
    #[doc(hidden)]
    pub fn read_holds(index: LogIndex) -> Request {
        Request::read_changes(index.next(), Request::HOLDS_SIZE, Duration::ZERO)
    }

    /// A change of the members. The answer has the index of the final configuration. Unless `change` names the configuration that it
    /// expects, check the members before you repeat it after [`CallOutcome::Unknown`].
    pub fn change_members(change: MembershipChange) -> Request {
        Action::Change { change }.into()
    }

    /// An operation on the whole group.
    pub fn operate(operation: GroupOperation) -> Request {
        Action::Operate { operation }.into()
    }

    /// The command or the query.
    #[doc(hidden)]
    pub fn payload(&self) -> &[u8] {
        &self.payload
    }

    /// The term that a write is bound to.
    #[doc(hidden)]
    pub fn term(&self) -> Option<Term> {
        if let Action::ProposeInTerm { term } = self.action { Some(term) } else { None }
    }

    /// Whether it is a command for the state machine.
    #[doc(hidden)]
    pub fn is_command(&self) -> bool {
        match self.action {
            Action::Command { call } => Special::of(call).is_none(),
            ref action => matches!(action, Action::Propose | Action::ProposeInTerm { .. }),
        }
    }
}

impl From<Action> for Request {
    fn from(action: Action) -> Request {
        Request { action, payload: Vec::new() }
    }
}

/// A request without its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Action {
    Propose,
    ProposeInTerm { term: Term },
    Read { policy: ReadPolicy },
    OpenSession,
    Command { call: SessionCall },
    KeepSession { session: u64 },
    CloseSession { session: u64 },
    Change { change: MembershipChange },
    Operate { operation: GroupOperation },
    Transfer { to: NodeId },
    Maintain { node: NodeId },
    Changes { from: LogIndex, bytes_max: u32, wait: Duration },
}

/// The first feature level at which nodes read each other's changes, and a move takes held changes along.
#[doc(hidden)]
pub const LEVEL_WITH_REMOTE_FEEDS: u16 = 7;

impl Action {
    /// The lowest feature level at which it may be sent to a node that takes forwarded requests.
    pub fn level(&self) -> u16 {
        match self {
            Action::Changes { .. } => LEVEL_WITH_REMOTE_FEEDS,
            Action::Operate { operation: GroupOperation::SetCopies { .. } } => crate::levels::REGIONS,
            _ if self.is_new() => crate::levels::FORWARDED_ACTIONS,
            _ => 0,
        }
    }

    /// Whether it changes nothing, so that any attempt may be repeated.
    pub fn is_read(&self) -> bool {
        matches!(self, Action::Read { .. } | Action::Changes { .. })
    }

    /// Whether it is a read that any replica may serve.
    pub fn is_replica_read(&self) -> bool {
        use ReadPolicy::{Bounded, Follower, Local};
        matches!(self, Action::Read { policy: Follower | Local { .. } | Bounded { .. } })
    }

    /// Whether a build of feature level 5 would not understand it.
    pub fn is_new(&self) -> bool {
        if let Action::Command { call } = *self {
            return call.sequence >= ORDERED_FIRST || Special::of(call).is_some();
        }
        matches!(
            self,
            Action::ProposeInTerm { .. }
                | Action::Change { .. }
                | Action::Changes { .. }
                | Action::Read { policy: ReadPolicy::Bounded { .. } }
                | Action::Operate {
                    operation: GroupOperation::PreferLeader { .. }
                        | GroupOperation::Merge { .. }
                        | GroupOperation::SetCopies { .. }
                }
        )
    }
}

/// Whether a failed request has had its effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CallOutcome {
    /// It has not, and never will.
    NeverRan,
    /// It may have, or may still.
    Unknown,
    /// It has, but its reply is lost.
    Ran,
}

impl Error {
    /// What this error says about the one attempt that it answers. A [`CallError`] covers all attempts of a call.
    pub fn outcome(&self) -> CallOutcome {
        match self {
            Error::Indeterminate
            | Error::Timeout
            | Error::MoveSuperseded
            | Error::SplitCancelled { .. }
            | Error::GroupContested { .. } => CallOutcome::Unknown,
            Error::ReplyTooLarge { .. } => CallOutcome::Ran,
            _ => CallOutcome::NeverRan,
        }
    }
}

/// Why a call failed, where, and whether it has had its effect.
#[derive(Clone, Copy, Debug, Eq, thiserror::Error)]
#[non_exhaustive]
pub struct CallError {
    /// The group that was asked last. After a split, that may be a child of the caller's.
    pub group: GroupId,
    /// The reason.
    pub error: Error,
    /// What became of the request, in all attempts of this call.
    pub outcome: CallOutcome,
    /// What the call was waiting for, if it has given up. Comparisons ignore this.
    pub waited_for: Option<Wait>,
}

impl PartialEq for CallError {
    fn eq(&self, other: &CallError) -> bool {
        (self.group, self.error, self.outcome) == (other.group, other.error, other.outcome)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CallError { group, error, outcome, waited_for } = self;
        match (waited_for, outcome) {
            (Some(wait), CallOutcome::NeverRan) => {
                write!(f, "group {group}: the request did not run. It {wait}")
            }
            (Some(wait), _) => write!(f, "group {group}: the request may or may not commit. It {wait}"),
            (None, CallOutcome::Unknown) if error.outcome() != CallOutcome::Unknown => {
                write!(f, "group {group}: {error}. An earlier attempt may have run")
            }
            (None, _) => write!(f, "group {group}: {error}"),
        }
    }
}

#[doc(hidden)]
impl CallError {
    #[inline]
    pub fn with_outcome(group: GroupId, error: Error, outcome: CallOutcome) -> CallError {
        CallError { group, error, outcome, waited_for: None }
    }

    #[must_use]
    pub fn after(self, wait: Wait) -> CallError {
        CallError { waited_for: Some(wait), ..self }
    }
}

impl CallError {
    /// The failure of a single attempt.
    pub fn new(group: GroupId, error: Error) -> CallError {
        CallError::with_outcome(group, error, error.outcome())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_only_looks_like_a_session_command_is_not_for_older_leaders() {
        let command = |sequence| {
            Request::in_session(SessionCall { session: 1, sequence, answered_below: 1 }, Vec::new())
        };
        let requests = [command(1), command(ORDERED_FIRST), Request::release_changes("mirror")];
        assert_eq!(requests.map(|request| request.action.is_new()), [false, true, true]);
        assert_eq!(Request::read_changes(LogIndex(1), 0, Duration::ZERO).action.level(), 7);
    }
}
