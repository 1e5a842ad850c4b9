//! Why the directories on other drives are refused.

use std::io;
use std::path::PathBuf;

/// A drive that a node cannot start with. Nothing was written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DriveError {
    /// A drive does not have what the node left there.
    #[error(
        "the drive at {} is missing, or is another one: {} leads to {}, which does not exist. Mount the right drive there, or name \
         its new place in the settings. If it is lost for good, {}", drive.display(), link.display(), target.display(), match is_log {
            true => "replace the node",
            false => "check that each of the node's groups is healthy on other nodes, which will send the data. Only then remove the links to it",
        }
    )]
    Missing {
        /// The directory that the settings have named.
        drive: PathBuf,
        /// The link in the data directory.
        link: PathBuf,
        /// Where it leads.
        target: PathBuf,
        /// A log is missing, and not only snapshots or the store.
        is_log: bool,
    },
    /// A directory does not exist, or may not be written.
    #[error(
        "cannot write to {}: {error}. Mount its drive, create the directory there, and give it to the node's user. Under systemd, add \
         it to ReadWritePaths=", drive.display()
    )]
    Unusable {
        /// The directory.
        drive: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A directory is below the data directory.
    #[error("{} is inside the data directory: mount the drive somewhere else", drive.display())]
    Inside {
        /// The directory.
        drive: PathBuf,
    },
    /// A directory is, or is below, one that the operator has linked into the data directory.
    #[error("{} is among the files that {} leads to: name an empty directory beside them", drive.display(), link.display())]
    BehindLink {
        /// The directory.
        drive: PathBuf,
        /// The link.
        link: PathBuf,
    },
    /// A start from copies would take files off a drive.
    #[error(
        "this copy of a data directory has its files on {}, where the original may have them too: mount the copies of the drives at \
         their old paths, and change the directories or the cores only after the recovery", drive.display()
    )]
    CopyMoves {
        /// The directory that its links lead to.
        drive: PathBuf,
        /// The copy's number of cores, if the start has another.
        cores: Option<u16>,
    },
    /// A drive has the data of another node.
    #[error(
        "the drive at {} belongs to node {node} of cluster {cluster}: mount this node's drive there, or name another directory. Empty \
         it only if that node is gone for good", drive.display()
    )]
    OtherNode {
        /// The directory.
        drive: PathBuf,
        /// The cluster of its data.
        cluster: u64,
        /// Their node.
        node: u32,
    },
    /// A drive is an older copy.
    #[error(
        "the drive at {} is an older copy, from start {found} of this node instead of start {expected}: mount the current one, or \
         replace the node", drive.display()
    )]
    Older {
        /// The directory.
        drive: PathBuf,
        /// The last boot that it has seen.
        found: u64,
        /// The last boot that all drives have seen.
        expected: u64,
    },
    /// The data directory is an older copy, or was emptied.
    #[error(
        "the drive at {} has seen start {found} of this node, but the data directory only {expected}, so that was emptied or is an \
         older copy: mount the current data directory, or replace the node", drive.display()
    )]
    Newer {
        /// The directory.
        drive: PathBuf,
        /// The last boot that it has seen.
        found: u64,
        /// The data directory's.
        expected: u64,
    },
    /// The data directory is a copy, and its links lead to files that the original still uses.
    #[error(
        "the drive at {} was last used by {}, another copy of this data directory: start that one, or copy it with its drives and name \
         those in the settings. If this copy replaces it, rename the other, and keep it until this one has started", drive.display(), original.display()
    )]
    Shared {
        /// The directory.
        drive: PathBuf,
        /// The data directory that has last used it.
        original: PathBuf,
    },
    /// The data directory is a copy, but a drive is not, and does not record the original's place.
    #[error(
        "this data directory was copied, moved or restored without the drive at {}, so an original may still need it: copy the drive too, and name the \
         copy in the settings. If this directory replaces the original for good, run `touch {:?} {:?}`", drive.display(), records[0], records[1]
    )]
    NotCopied {
        /// The directory.
        drive: PathBuf,
        /// The files whose times show that the data directory is a copy.
        records: [PathBuf; 2],
    },
}
