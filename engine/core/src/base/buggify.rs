//! Points at which a simulator can force the worst case; see [`logdrive_wal::Buggify`]. Settings or load could cause each of these cases too.

use logdrive_wal::Point;

/// A snapshot slice handles one byte, or the smallest possible amount.
pub(crate) const TINY_SLICE: Point = Point("slices of snapshots of one byte");
/// Snapshots share bundles as if many groups were taking them.
pub(crate) const CROWDED: Point = Point("snapshots in bundles");
/// The cache evicts its oldest chunk although it has room.
pub(crate) const CACHE_EMPTIED: Point = Point("cached entries given up");
/// A turn applies only one entry.
pub(crate) const APPLY_ONE: Point = Point("one entry applied in a turn");
/// A turn sends one part of a snapshot at most.
pub(crate) const ONE_PART: Point = Point("one part of a snapshot in a turn");
/// A merge jumps to the other group's index although that is close.
pub(crate) const EARLY_JUMP: Point = Point("jumps over short distances");
/// A member answers a fetch as if it had compacted the first entry.
pub(crate) const FETCH_MISSED: Point = Point("snapshots in place of fetched entries");
