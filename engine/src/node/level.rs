//! The feature level, which determines the formats that nodes may write and send.
//!
//! - Level 1 is the format of the first release.
//! - Level 2 adds replica numbers in configurations, and the entry timestamps that some key-value operations
//!   need.
//! - Level 3 adds value types other than strings ([`LEVEL_WITH_TYPES`]) and node removal.
//! - Level 4 adds groups that are created, moved, split and removed at run time.
//! - Level 5 ([`LEVEL_WITH_FORWARDING`]) ensures that every node takes requests that others forward to it. It also adds
//!   bulletins, the catalog, and lists of more than 64 added nodes.
//! - Level 6 ([`LEVEL_WITH_LIMITS`]) bounds what replicas spend. It adds limited key-value entries,
//!   collections as trees on disk, a pool for the replies of sessions, room for splits and moves, an end for stalled operations,
//!   corrections of a group's clock, bundles of small snapshots, and snapshots on request for a store that is damaged or full.
//!   It also adds backups, ordered sessions, preferred leaders, and the saved outcomes and consumers of change feeds.
//! - Level 7 ensures that every start keeps the data directory's manifest, so that a missing one is damage. It adds comparisons of
//!   replicas, and the entry that records their result. It also adds key-value entries whose cost is measured, that carry the size
//!   limit of a collection, that are compressed, or that drop the marks of watched keys. A recovery begins a new history, and a merge
//!   may let an index jump, or leave the data in place. Nodes read each other's changes for feeds, and a move takes held changes along.
//!   Preferred leaders are spread over the cores, and replicas move between those.
//! - Level 8 adds the agreed program and version, and comparisons by XXH3. Every node says which keys its replicas hold, and
//!   agrees with the others before it founds the catalog. Transactions read parts of strings. Quiet feeds save bookmarks.
//!
//! Each data directory stores a level. It only increases, for the whole cluster at once, through
//! `logdrive cluster upgrade`. A node adopts the highest level it hears of and saves it before passing it on.
//! A build therefore never sees data from a level it does not support: the frame version keeps it from
//! connecting, and the version of `identity` keeps it from opening the directory.

use crate::wire::{VERSION_MAX, VERSION_MIN, Versions};

/// The level of a directory that does not store one.
pub const LEVEL_MIN: u16 = 1;
/// The highest level that this build supports. A new cluster starts at this level: immediately with a single
/// founder, otherwise as soon as two founders connect.
pub const LEVEL_MAX: u16 = VERSION_MAX - 1;

/// The first level with collection types and transactions.
pub const LEVEL_WITH_TYPES: u16 = 3;
/// The first level at which every node takes forwarded requests.
pub const LEVEL_WITH_FORWARDING: u16 = logdrive_net::routing::route::LEVEL_WITH_FORWARDING;
/// The first level whose entries carry limits on the work and memory that applying them takes.
pub const LEVEL_WITH_LIMITS: u16 = logdrive_api::LEVEL_WITH_LIMITS;
/// The level from which leaders compare their replicas.
pub const LEVEL_WITH_COMPARISONS: u16 = logdrive_api::levels::COMPARISONS;
/// The first level at which no build runs that ignores the manifest.
pub(super) const LEVEL_WITH_MANIFEST: u16 = 7;

/// The frame versions allowed at a level. Each level requires its own minimum version.
pub fn versions_at(level: u16) -> Versions {
    Versions { min: VERSION_MIN.max(level + 1), max: VERSION_MAX }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn level_excludes_peers_with_older_frame_versions() {
        // The range that the level-1 release advertises.
        let released = Versions { min: 2, max: 2 };
        assert_eq!(versions_at(1).highest_common(released), Some(2));
        assert_eq!(Versions { min: 3, max: 3 }.highest_common(released), None);
        for level in LEVEL_MIN..=LEVEL_MAX {
            assert_eq!(versions_at(level).highest_common(Versions::OURS), Some(VERSION_MAX), "level {level}");
        }
        assert_eq!(versions_at(LEVEL_MAX).min, VERSION_MAX);
    }
}
