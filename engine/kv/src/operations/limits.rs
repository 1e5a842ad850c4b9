//! Limits on the size and work of one operation.

/// The maximum packed size of a collection, unless the entry [carries another](crate::limit_collections). It always applies to the
/// result of combining sets.
pub const OBJECT_BYTES_MAX: usize = 64 << 20;

/// The maximum total size of the collections in one operation.
pub(crate) const KEYS_BYTES_MAX: usize = 4 * OBJECT_BYTES_MAX;

/// In an entry that is not limited, the most that an operation's members times its other keys may come to.
pub(super) const LOOKUPS_MAX: usize = 8 << 20;
