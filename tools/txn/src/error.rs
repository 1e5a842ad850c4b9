//! The one error type.

use std::fmt;

use crate::format::id::TransactionId;

/// Why a transaction has failed. Unless its [kind](Error::kind) is `Unknown`, the transaction has not committed, and never will.
#[derive(Clone, Debug)]
pub struct Error {
    pub(crate) kind: ErrorKind,
    message: String,
    transaction: Option<TransactionId>,
}

/// The classes of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Another transaction was in the way. Run the whole transaction again.
    Conflict,
    /// Versions that the transaction needs are gone. Begin a new one.
    TooOld,
    /// It may or may not commit. [Settle](crate::Database::settle) it before you run it again.
    Unknown,
    /// There was a restore or recovery. An operator must [reopen](crate::Database::reopen) the domain.
    InDoubt,
    /// The program's own [rejection](Error::rejected).
    Rejected,
    /// A range or a locked key was not available in time. Try again.
    Unavailable,
    /// The account lacks a right, or the login has failed.
    Denied,
    /// There is no room for more data. Delete some, or add room.
    Full,
    /// The call is wrong, or exceeds a limit. It would fail again.
    Invalid,
    /// Something else has failed, such as a disk.
    Failed,
}

impl Error {
    /// For a closure to return: it ends the transaction without a commit.
    pub fn rejected(reason: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Rejected, reason)
    }

    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// The transaction to settle after [`ErrorKind::Unknown`].
    pub fn transaction(&self) -> Option<TransactionId> {
        self.transaction
    }

    pub(crate) fn new(kind: ErrorKind, message: impl fmt::Display) -> Error {
        Error { kind, message: message.to_string(), transaction: None }
    }

    pub(crate) fn unknown(id: TransactionId, cause: impl fmt::Display) -> Error {
        let message =
            format!("transaction {id} may have committed; settle it before you run it again: {cause}");
        Error { kind: ErrorKind::Unknown, message, transaction: Some(id) }
    }

    pub(crate) fn bad_reply() -> Error {
        Error::new(
            ErrorKind::Failed,
            "cannot read a node's reply: check that it runs logdrive-txn, or upgrade this client",
        )
    }

    pub(crate) fn check_limit(what: &str, count: usize, count_max: usize) -> Result<(), Error> {
        match count <= count_max {
            true => Ok(()),
            false => Err(Error::new(
                ErrorKind::Invalid,
                format!("over the limit of {count_max} {what}; divide it"),
            )),
        }
    }
}

impl From<logdrive_db::Error> for Error {
    fn from(error: logdrive_db::Error) -> Error {
        let kind = match error.kind() {
            // Whether a request has run says nothing about a transaction, except in the step that commits.
            logdrive_db::ErrorKind::Unavailable | logdrive_db::ErrorKind::Unknown => ErrorKind::Unavailable,
            logdrive_db::ErrorKind::Denied => ErrorKind::Denied,
            logdrive_db::ErrorKind::Full => ErrorKind::Full,
            logdrive_db::ErrorKind::Invalid => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        };
        Error::new(kind, error)
    }
}

impl std::str::FromStr for TransactionId {
    type Err = Error;

    fn from_str(text: &str) -> Result<TransactionId, Error> {
        let invalid = || Error::new(ErrorKind::Invalid, format!("{text:?} is not the id of a transaction"));
        TransactionId::parse(text).ok_or_else(invalid)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}
