//! The one error type that users see.

use std::fmt;
use std::sync::Arc;

/// Why a request has failed. Its [kind](Error::kind) says what to do next.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    source: Option<Arc<dyn std::error::Error + Send + Sync>>,
}

/// The classes of [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The machine has rejected the request. It changed nothing.
    Rejected,
    /// The request did not run. Try again.
    Unavailable,
    /// The request may or may not have run.
    Unknown,
    /// The account lacks a right, or the login has failed.
    Denied,
    /// There is no room for more data. Delete some, or add room.
    Full,
    /// The request is malformed, or exceeds a limit. It changed nothing, and would fail again.
    Invalid,
    /// The changes that a feed needs are gone, or a recovery may have lost what a position has seen.
    Lost,
    /// Something else has failed, such as a disk.
    Failed,
}

impl Error {
    /// Rejects a command or query. The command's writes are undone, and the caller gets this text. It must be the same on every replica.
    pub fn rejected(reason: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Rejected, reason)
    }

    #[doc(hidden)]
    pub fn new(kind: ErrorKind, message: impl fmt::Display) -> Error {
        Error { kind, message: message.to_string(), source: None }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn with_source(self, source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        Error { source: Some(source.into().into()), ..self }
    }

    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Error {
        Error::new(ErrorKind::Invalid, message)
    }

    pub(crate) fn check_size(what: &str, bytes: usize, bytes_max: usize) -> Result<(), Error> {
        if bytes <= bytes_max {
            return Ok(());
        }
        Err(Error::invalid(format_args!(
            "{what} of {bytes} bytes is over the limit of {bytes_max}; divide it"
        )))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.source.as_deref().map(|source| source as _)
    }
}
