//! The client side of a session.

use logdrive_shard::{LogIndex, SESSION_WINDOW, Term};

/// Identifies one command of a session. Retry with the same value until the command is answered; it executes
/// only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionCall {
    /// The session.
    pub session: u64,
    /// The command's sequence number, starting at 1.
    pub sequence: u64,
    /// The client has the answers for all lower sequence numbers, so the group may discard those replies.
    pub answered_below: u64,
}

/// A request that travels as a command of a session that no group can have. The enums that carry requests between cores and nodes are
/// public and closed, so they get no variants for these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub enum Special {
    /// The command is a plain proposal, for the leader of this term.
    InTerm(Term),
    /// The command is the name of a feed's consumer.
    Hold { position: LogIndex, bytes_max: u64 },
}

const IN_TERM: u64 = u64::MAX - 0x7e52;
const HOLD: u64 = u64::MAX - 0x401d;

impl Special {
    #[inline]
    pub fn of(SessionCall { session, sequence, answered_below }: SessionCall) -> Option<Special> {
        match session {
            IN_TERM => Some(Special::InTerm(Term(sequence))),
            HOLD => Some(Special::Hold { position: LogIndex(sequence), bytes_max: answered_below }),
            _ => None,
        }
    }
}

impl From<Special> for SessionCall {
    fn from(special: Special) -> SessionCall {
        let (session, sequence, answered_below) = match special {
            Special::InTerm(term) => (IN_TERM, term.0, 0),
            Special::Hold { position, bytes_max } => (HOLD, position.0, bytes_max),
        };
        SessionCall { session, sequence, answered_below }
    }
}

/// The client side of a session with one group. It numbers the commands and tracks which are answered.
///
/// After a split, number the calls to both halves from this one value. A clone would give two commands the same number.
///
/// A session belongs to the client, not to a node, so it survives leader changes. It ends when it has been
/// idle for [`super::CoreSettings::session_expiry`], or when it is evicted because the group has too many
/// ([`logdrive_shard::SESSIONS_MAX`]). Commands then fail with [`super::Error::UnknownSession`].
///
/// A group's sessions share [`logdrive_shard::SESSION_REPLY_BYTES_MAX`] for the replies that retries may need. Beyond that, the session
/// that holds the most loses its largest reply, and a retry of that command fails with [`super::Error::ReplyTooLarge`]. Below cluster
/// level 6, the least recently used sessions are evicted instead.
///
/// ```
/// # use logdrive_formats_impl as logdrive;
/// use logdrive::api::Session;
///
/// let mut session = Session::new(17);
/// let first = session.next_call().unwrap();
/// let second = session.next_call().unwrap();
/// assert_eq!((first.sequence, second.sequence), (1, 2));
/// // Both are in flight; the second one is answered.
/// session.answered(second);
/// assert_eq!(session.next_call().unwrap().answered_below, 1);
/// session.answered(first);
/// assert_eq!(session.next_call().unwrap().answered_below, 3);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    id: u64,
    next: u64,
    /// Bit `n` is set while command `next - 1 - n` is unanswered.
    open: u64,
}

const _: () = assert!(SESSION_WINDOW <= u64::BITS as u64);

impl Session {
    /// Tracks a newly opened session with this id.
    pub fn new(id: u64) -> Session {
        Session { id, next: 1, open: 0 }
    }

    /// The session id.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Identifies the next command. Returns `None` if the window is full: wait for the oldest unanswered
    /// command.
    #[inline]
    pub fn next_call(&mut self) -> Option<SessionCall> {
        let answered_below = self.next - u64::from(u64::BITS - self.open.leading_zeros());
        if self.next - answered_below >= SESSION_WINDOW {
            return None;
        }
        let call = SessionCall { session: self.id, sequence: self.next, answered_below };
        self.open = self.open << 1 | 1;
        self.next += 1;
        Some(call)
    }

    /// Marks a command as answered or abandoned. It must not be retried afterwards.
    #[inline]
    pub fn answered(&mut self, call: SessionCall) {
        if let Some(age @ ..SESSION_WINDOW) = (self.next - 1).checked_sub(call.sequence) {
            self.open &= !(1 << age);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_window_limits_unanswered_commands() {
        let mut session = Session::new(9);
        let calls: Vec<_> = std::iter::from_fn(|| session.next_call()).collect();
        assert_eq!(calls.len() as u64, SESSION_WINDOW);
        session.answered(calls[1]);
        assert_eq!(session.next_call(), None);
        session.answered(calls[0]);
        assert_eq!(
            session.next_call(),
            Some(SessionCall { session: 9, sequence: SESSION_WINDOW + 1, answered_below: 3 })
        );
    }
}
