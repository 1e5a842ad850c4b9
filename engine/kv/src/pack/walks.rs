//! Walks over a pack that streams need: backwards from a place, and through one part to remove items.

use std::sync::Arc;

use super::part::Part;
use super::{Item, Pack, Place, header, read};

impl Pack {
    /// The items before `place`, last first.
    pub(crate) fn iter_before(&self, place: Place) -> impl Iterator<Item = Item<'_>> {
        let first = self.parts.get(place.part).map(|part| &part.items[..place.at]);
        let earlier = (0..place.part).rev().map(|index| &self.parts[index].items[..]);
        first.into_iter().chain(earlier).flat_map(|piece| {
            let items: Vec<_> = items_of(piece).map(|(item, _)| item).collect();
            items.into_iter().rev()
        })
    }

    /// Removes the items that satisfy `is_gone` from the part that `place` is in. Returns their number.
    pub(crate) fn remove_in_part(&mut self, place: Place, is_gone: impl Fn(Item<'_>) -> bool) -> usize {
        let Some(part) = self.parts.get(place.part) else { return 0 };
        let (mut items, mut count) = (Vec::new(), 0);
        for (_, packed) in items_of(&part.items).filter(|(item, _)| !is_gone(*item)) {
            items.extend_from_slice(packed);
            count += 1;
        }
        let removed = (part.count - count) as usize;
        self.len -= removed;
        self.bytes -= part.items.len() - items.len();
        match count {
            0 => self.parts.remove(place.part),
            _ => self.parts.update(place.part, |part| *part = Part { items: Arc::new(items), count }),
        }
        self.join(place.part);
        removed
    }
}

/// Appends a name and a value in the encoding of an item.
pub(crate) fn put_item(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
    let (header, len) = header(name.len(), value.len());
    [&header[..len], name, value].into_iter().for_each(|piece| out.extend_from_slice(piece));
}

/// The items of a piece, each with its packed form.
fn items_of(mut piece: &[u8]) -> impl Iterator<Item = (Item<'_>, &[u8])> {
    std::iter::from_fn(move || {
        let (item, len) = (!piece.is_empty()).then(|| read(piece))?;
        Some((item, piece.split_off(..len)?))
    })
}
