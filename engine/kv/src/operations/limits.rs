//! Limits on the size and work of one operation.

/// The maximum packed size of a collection.
pub const OBJECT_BYTES_MAX: usize = 64 << 20;

/// The maximum total size of the collections in one operation, which processes them without a pause.
pub(crate) const KEYS_BYTES_MAX: usize = 4 * OBJECT_BYTES_MAX;

/// The maximum number of member lookups in one operation. More could stall the core for seconds.
pub(super) const LOOKUPS_MAX: usize = 8 << 20;
