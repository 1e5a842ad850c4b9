//! A directory of backups. FORMAT.md, in this directory, specifies its files.
//!
//! [`list`], [`verify`] and [`prune`] need no cluster. All calls block on the file system.
//!
//! # Writing a backup
//!
//! Open a `Writer`. For each group, start from the pieces that `Writer::held` returns, or from a snapshot, or from nothing. Add runs of
//! entries until the cut is reached, and pass the pieces to `Writer::add_group`. The backup exists once `Writer::finish` returns.
//!
//! # Modules
//!
//! | module | job |
//! |---|---|
//! | `piece` | the names of the data files, and how they form a group's chain |
//! | `entries` | the encoding of a run of entries |
//! | `state` | reading a snapshot |
//! | `manifest` | the description of one backup |
//! | `coverage` | whether groups hold each key exactly once |
//! | `directory` | paths, locks and syncs |
//! | `check` | verifying one data file |
//! | `writer` | adding a backup |
//! | `upkeep` | listing and verifying |
//! | `prune` | removing backups and leftovers |
//! | `reader` | reading one backup |
//!
//! # What is deliberately absent
//!
//! Object stores and encryption. Files never change, so any tool that copies directories can carry them.

mod check;
mod coverage;
mod directory;
mod entries;
mod error;
mod manifest;
mod piece;
mod prune;
mod reader;
mod state;
#[cfg(test)]
mod tests;
mod upkeep;
mod writer;

pub use self::error::{ArchiveError, Flaw};
pub use self::manifest::{BackupInfo, Completeness};
pub use self::prune::{PruneOptions, Pruned, prune, prune_with};
pub use self::upkeep::{BadFile, Listing, Verified, list, verify};

pub(crate) use self::coverage::{Misfit, Spans, misfits};
pub(crate) use self::manifest::Proof;
pub(crate) use self::prune::free_leftovers;

#[doc(hidden)]
pub use self::entries::{EntriesReader, Entry};
#[doc(hidden)]
pub use self::manifest::GroupBackup;
#[doc(hidden)]
pub use self::piece::{GroupKey, Piece};
#[doc(hidden)]
pub use self::reader::Reader;
#[doc(hidden)]
pub use self::writer::{EntriesFile, SnapshotFile, Source, Writer};
