//! Session requests from other threads.

use crate::mesh::SessionKind;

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
