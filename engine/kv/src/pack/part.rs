//! One part of a pack.

use std::sync::Arc;

use super::{Unpacked, read, unpack};

/// Some items, back to back.
#[derive(Clone, Debug, Default)]
pub(super) struct Part {
    pub(super) items: Arc<Vec<u8>>,
    pub(super) count: u32,
}

impl Part {
    /// `None` unless the bytes are items whose names are long enough.
    pub(super) fn checked(items: Vec<u8>, name_bytes_min: usize) -> Option<Part> {
        let (mut rest, mut count) = (&items[..], 0);
        while count == 0 || !rest.is_empty() {
            match unpack(rest) {
                Unpacked::Item(item, len) if item.name.len() >= name_bytes_min => rest = &rest[len..],
                _ => return None,
            }
            count += 1;
        }
        Some(Part { items: Arc::new(items), count })
    }

    pub(super) fn first_name(&self) -> &[u8] {
        read(&self.items).0.name
    }
}
