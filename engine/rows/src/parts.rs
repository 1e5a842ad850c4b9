//! Answering a query for one part of a span.

use logdrive_api::DiskResult;

use crate::Error;
use crate::bounds::{Bounds, end_of};
use crate::rows::{Partitions, count_read};
use crate::view::View;
use crate::wire::spans::{Ask, PART_ROWS_MAX, Part, SpanQuery};
use crate::wire::{QUERY_REPLY_BYTES_MAX, put_prefixed, put_row};

/// A part ends once this much was read.
const PART_BYTES: usize = 1 << 20;

/// The outer error is the node's own, and the inner one is the reply.
pub(crate) type Outcome = DiskResult<Result<Vec<u8>, Error>>;

/// The query's bounds lie in the range, which is at `index`. `machine` answers for a part.
pub(crate) fn answer(
    (view, index): (View<'_>, u64),
    partitions: Partitions<'_>,
    SpanQuery { ask, bounds, rows_max, .. }: SpanQuery<'_>,
    machine: impl FnOnce(Bounds<'_>) -> Outcome,
) -> Outcome {
    let rows_max = rows_max.clamp(1, PART_ROWS_MAX);
    let end = match ask {
        Ask::Keys | Ask::LastKeys | Ask::LastRows => {
            return page(view, ask, bounds, rows_max).map(Ok);
        }
        Ask::RangeBounds | Ask::FeedBounds => None,
        Ask::PartBounds | Ask::Machine | Ask::Partitions => early_end(view, partitions, bounds, rows_max)?,
    };
    let bounds = Bounds { end: end.as_deref().into_iter().chain(bounds.end).min(), ..bounds };
    let data = match ask {
        Ask::Machine => machine(bounds)?,
        Ask::Partitions => all_rows(view, bounds)?,
        _ => Ok(Vec::new()),
    };
    Ok(data.map(|data| Part::encode(index, bounds, &data)))
}

/// The part that has all keys whose commands may write within `bounds`.
pub(crate) fn widened(partitions: Partitions<'_>, Bounds { from, end }: Bounds<'_>) -> Vec<u8> {
    let end =
        end.and_then(|end| partitions.shared(end).filter(|it| *it != end).map_or(Some(end.to_vec()), end_of));
    Part::encode(0, Bounds { from: partitions.shared(from).unwrap_or(from), end: end.as_deref() }, &[])
}

/// A bound between two partitions, if the span is too large for one part.
fn early_end(
    view: View<'_>,
    partitions: Partitions<'_>,
    bounds: Bounds<'_>,
    rows_max: u32,
) -> DiskResult<Option<Vec<u8>>> {
    let (mut first, mut end, mut rows, mut bytes) = (None, None, 0, 0);
    view.visit(bounds.from, bounds.end, false, |key, value| {
        let (first, has_room) =
            (first.get_or_insert_with(|| key.to_vec()), rows < rows_max && bytes < PART_BYTES);
        if !has_room {
            let start = partitions.shared(key).unwrap_or(key);
            end = if *start > **first { Some(start.to_vec()) } else { end_of(start) };
        }
        (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
        has_room
    })?;
    Ok(end)
}

fn all_rows(view: View<'_>, bounds: Bounds<'_>) -> Outcome {
    // A partition may have any size.
    if let Err(error) = count_read(usize::MAX) {
        return Ok(Err(error));
    }
    let mut data = Vec::new();
    view.visit(bounds.from, bounds.end, false, |key, value| {
        put_row(&mut data, key, value);
        data.len() <= QUERY_REPLY_BYTES_MAX
    })?;
    Ok(Some(data).filter(|data| data.len() <= QUERY_REPLY_BYTES_MAX).ok_or_else(|| {
        Error::invalid(format_args!(
            "the first partition from \"{}\" on has over {QUERY_REPLY_BYTES_MAX} bytes, too many to copy at one instant; copy the spans around it",
            bounds.from.escape_ascii()
        ))
    }))
}

fn page(view: View<'_>, ask: Ask, bounds: Bounds<'_>, rows_max: u32) -> DiskResult<Vec<u8>> {
    let (mut data, mut cut, mut rows, mut bytes, is_descending) = (Vec::new(), None, 0, 0, ask != Ask::Keys);
    view.visit(bounds.from, bounds.end, is_descending, |key, value| {
        put_row(&mut data, key, if ask == Ask::LastRows { value } else { &[] });
        (rows, bytes) = (rows + 1, bytes + key.len() + value.len());
        if rows >= rows_max || bytes >= PART_BYTES {
            cut = Some([key, if is_descending { &[] } else { &[0] }].concat());
        }
        cut.is_none()
    })?;
    let bound = if is_descending { Some(bounds.from) } else { bounds.end };
    put_prefixed(&mut data, cut.as_deref().or(bound).unwrap_or_default());
    Ok(data)
}
