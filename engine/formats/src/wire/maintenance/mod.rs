//! The questions that the coordinator of a backup or a recovery asks a core, from feature level 6.
//!
//! A request is its version (1 byte), kind (1) and core (2, little-endian), followed by the question as an rkyv archive. The reply is
//! an archive of the answer. Whatever carries them treats them as opaque bytes, and checks them.

pub mod backup;
mod codec;
pub mod common;
pub mod copies;
pub mod recovery;

pub use self::codec::{Question, Request, decode, encode};

/// The first feature level at which nodes take these requests.
pub const LEVEL_WITH_MAINTENANCE: u16 = 6;
/// The feature level from which a recovery begins a new history.
pub const LEVEL_WITH_HISTORIES: u16 = crate::levels::HISTORIES;
