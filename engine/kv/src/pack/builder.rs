//! Building a pack from items that are already in order.

use std::sync::Arc;

use super::part::Part;
use super::{PART_BYTES_MAX, Pack, header};

/// Fills one part after the other, which is several times faster than [`Pack::push_back`].
#[derive(Default)]
pub(crate) struct PackBuilder {
    pack: Pack,
    /// The part that is being filled.
    items: Vec<u8>,
    count: u32,
}

impl PackBuilder {
    /// Appends an item. Its name is given in two pieces.
    #[inline]
    pub(crate) fn push(&mut self, name: [&[u8]; 2], value: &[u8]) {
        let (header, header_len) = header(name[0].len() + name[1].len(), value.len());
        let pieces = [&header[..header_len], name[0], name[1], value];
        let added: usize = pieces.iter().map(|piece| piece.len()).sum();
        if self.items.len() + added > PART_BYTES_MAX {
            self.end_part();
            self.items.reserve_exact(added.max(PART_BYTES_MAX));
        }
        pieces.iter().for_each(|piece| self.items.extend_from_slice(piece));
        self.count += 1;
        self.pack.len += 1;
        self.pack.bytes += added;
    }

    /// The packed size of the items so far.
    pub(crate) fn bytes(&self) -> usize {
        self.pack.bytes
    }

    pub(crate) fn finish(mut self) -> Pack {
        self.items.shrink_to_fit();
        self.end_part();
        self.pack
    }

    fn end_part(&mut self) {
        if self.count > 0 {
            let (mut items, count) = (std::mem::take(&mut self.items), std::mem::take(&mut self.count));
            if items.capacity() > PART_BYTES_MAX || items.len() < PART_BYTES_MAX / 8 * 7 {
                items.shrink_to_fit();
            }
            self.pack.parts.insert(self.pack.parts.len(), Part { items: Arc::new(items), count });
            self.pack.parts.adapt_to(self.pack.bytes);
        }
    }
}
