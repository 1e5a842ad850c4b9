//! The key-value state machine on disk.
