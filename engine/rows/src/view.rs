//! Reading a range, with its staged changes.

use std::collections::BTreeMap;

use logdrive_api::DiskResult;
use logdrive_api::stopwatch::Work;

use crate::bounds::Bounds;
use crate::layout::{Extents, Lane, PREFIX_BYTES, Span};
use crate::store::Store;

/// Changes by their key in the store. `None` deletes.
pub(crate) type Staged = BTreeMap<Vec<u8>, Option<Vec<u8>>>;
pub(crate) type Row = (Vec<u8>, Vec<u8>);
type Iter<'a> = Box<dyn Iterator<Item = DiskResult<Row>> + 'a>;

#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub(crate) store: &'a dyn Store,
    pub(crate) extents: &'a Extents,
    pub(crate) staged: &'a Staged,
}

impl<'a> View<'a> {
    /// Where the store has a row of the range.
    pub(crate) fn stored_key(self, key: &[u8]) -> Vec<u8> {
        Lane::Rows.stored_key(self.extents.space_of(key), key)
    }

    pub(crate) fn get(self, stored_key: &[u8]) -> DiskResult<Option<Vec<u8>>> {
        let stored = || Work::Reading.time(|| self.store.get(stored_key));
        self.staged.get(stored_key).map_or_else(stored, |value| Ok(value.clone()))
    }

    /// The rows within `bounds`, ascending.
    pub(crate) fn rows(self, bounds: Bounds<'_>) -> impl Iterator<Item = DiskResult<Row>> + use<'a> {
        self.scan(bounds.from.to_vec(), bounds.end.map(<[u8]>::to_vec), false, None)
    }

    /// The rows between two keys, as far as the range has them, with `newer` changes on top. Their keys lack the prefix.
    pub(crate) fn scan(
        self,
        from: Vec<u8>,
        end: Option<Vec<u8>>,
        is_descending: bool,
        newer: Option<&'a Staged>,
    ) -> impl Iterator<Item = DiskResult<Row>> + use<'a> {
        let extents = directed(self.extents.starting_at(&from).iter(), is_descending);
        let read = move |span: Span| -> Iter<'a> {
            let stored = if is_descending {
                self.store.range_rev(span.clone())
            } else {
                self.store.range(span.clone())
            };
            let stored: Iter<'a> = match stored {
                Ok(rows) => rows,
                Err(error) => Box::new(std::iter::once(Err(error))),
            };
            [self.staged]
                .into_iter()
                .chain(newer)
                .fold(stored, |rows, changes| overlay(rows, changes, &span, is_descending))
        };
        let spans = extents.filter_map(move |extent| extent.part(Lane::Rows, &from, end.as_deref()));
        spans.flat_map(read).map(|row| {
            let (mut key, value) = row?;
            key.drain(..PREFIX_BYTES);
            Ok((key, value))
        })
    }

    /// Lends the committed rows between two keys to `take`, until it returns false.
    pub(crate) fn visit(
        self,
        from: &[u8],
        end: Option<&[u8]>,
        is_descending: bool,
        mut take: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> DiskResult<()> {
        let mut spans = self.extents.starting_at(from).iter().filter_map(|it| it.part(Lane::Rows, from, end));
        while let Some(span) = if is_descending { spans.next_back() } else { spans.next() } {
            let mut cursor = self.store.cursor(span, is_descending)?;
            while cursor.advance()? {
                let (key, value) = cursor.row();
                if !take(&key[PREFIX_BYTES..], value) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

fn directed<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    is_descending: bool,
) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || if is_descending { items.next_back() } else { items.next() })
}

fn overlay<'a>(rows: Iter<'a>, changes: &'a Staged, span: &Span, is_descending: bool) -> Iter<'a> {
    let mut changes = directed(changes.range::<Vec<u8>, _>(&span.start..&span.end), is_descending).peekable();
    if changes.peek().is_none() {
        return rows;
    }
    let mut rows = rows.peekable();
    Box::new(std::iter::from_fn(move || {
        loop {
            let is_due = |(changed, _): &(&Vec<u8>, _)| match rows.peek() {
                Some(row) => row
                    .as_ref()
                    .is_ok_and(|(key, _)| if is_descending { *changed >= key } else { *changed <= key }),
                None => true,
            };
            let Some((key, value)) = changes.next_if(is_due) else { return rows.next() };
            rows.next_if(|row| row.as_ref().is_ok_and(|row| row.0 == *key));
            if let Some(value) = value {
                return Some(Ok((key.clone(), value.clone())));
            }
        }
    }))
}
