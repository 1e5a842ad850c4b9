//! Points at which a simulator can force the worst case; see [`logdrive_wal::Buggify`]. Settings or load could cause each of these cases too.

use logdrive_wal::Point;

/// A slice of a snapshot has one byte, or as little as there can be.
pub(crate) const TINY_SLICE: Point = Point("slices of snapshots of one byte");
/// The cache gives up its oldest chunk although there is room.
pub(crate) const CACHE_EMPTIED: Point = Point("cached entries given up");
/// A turn applies one entry, whatever waits.
pub(crate) const APPLY_ONE: Point = Point("one entry applied in a turn");
/// A turn sends one part of a snapshot at most.
pub(crate) const ONE_PART: Point = Point("one part of a snapshot in a turn");
