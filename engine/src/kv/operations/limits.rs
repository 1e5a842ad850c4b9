//! Limits on the size and work of one operation.

/// What a key may hold, in its packed form, beside a string.
pub const OBJECT_BYTES_MAX: usize = 64 << 20;

/// What the keys of one operation may hold together: it looks at all of that in one go.
pub(super) const KEYS_BYTES_MAX: usize = 4 * OBJECT_BYTES_MAX;

/// Members that one operation looks up in other keys: some seconds of them would stop the core.
pub(super) const LOOKUPS_MAX: usize = 8 << 20;
