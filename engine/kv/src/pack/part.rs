//! One part of a pack.

use std::sync::Arc;

/// Some items, back to back.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) items: Arc<Vec<u8>>,
    pub(super) count: u32,
}
