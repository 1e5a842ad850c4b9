//! Request kinds. Payloads are passed separately.

use logdrive_shard::SessionOp;

use crate::api::{Action, ReadPolicy, SessionCall, Special};
use crate::core::Event;
use crate::ids::{PortId, Slot};

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A proposal.
    Propose,
    /// A session operation.
    Session(SessionKind),
    /// A read.
    Read(ReadPolicy),
}

impl Kind {
    /// `None` for an action that no port takes.
    pub(crate) fn of(action: &Action) -> Option<Kind> {
        let kind = match *action {
            Action::Propose => return Some(Kind::Propose),
            Action::Read { policy } => return Some(Kind::Read(policy)),
            Action::ProposeInTerm { term } => SessionKind::Command(Special::InTerm(term).into()),
            Action::OpenSession => SessionKind::Open,
            Action::Command { call } => SessionKind::Command(call),
            Action::KeepSession { session } => SessionKind::KeepAlive(session),
            Action::CloseSession { session } => SessionKind::Close(session),
            Action::Change { .. }
            | Action::Changes { .. }
            | Action::Operate { .. }
            | Action::Transfer { .. }
            | Action::Maintain { .. } => return None,
        };
        Some(Kind::Session(kind))
    }

    /// Builds the event for the core that hosts the group.
    pub fn event(self, port: PortId, token: u64, slot: Slot, bytes: &[u8]) -> Event<'_> {
        match self {
            Kind::Propose => Event::Propose { port, token, slot, payload: bytes },
            Kind::Session(kind) => Event::Session { port, token, slot, op: kind.op(bytes) },
            Kind::Read(policy) => Event::Read { port, token, slot, policy, request: bytes },
        }
    }
}

/// A session operation. The payload of [`SessionKind::Command`] is passed separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionKind {
    /// Opens a session.
    Open,
    /// Closes this session.
    Close(u64),
    /// Keeps this session from expiring.
    KeepAlive(u64),
    /// A command.
    Command(SessionCall),
}

impl SessionKind {
    /// Builds the operation for the core.
    pub fn op(self, command: &[u8]) -> SessionOp<'_> {
        match self {
            SessionKind::Open => SessionOp::Open,
            SessionKind::Close(session) => SessionOp::Close { session },
            SessionKind::KeepAlive(session) => SessionOp::KeepAlive { session },
            SessionKind::Command(SessionCall { session, sequence, answered_below }) => {
                SessionOp::Command { session, sequence, answered_below, command }
            }
        }
    }
}
