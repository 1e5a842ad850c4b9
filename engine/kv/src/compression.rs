//! Compressed entries, from feature level 7.
//!
//! ```text
//! header   6, 0, 0, time (u64)
//! length   of the entry (u32), at most 8 MiB
//! entry    a transaction, as one LZ4 block; it takes its time from the header
//! ```
//!
//! A script that moves a thousand jobs names each of them five times. Its entry can exceed the limit on a payload, although neither
//! its request nor any of its commands does.

use std::borrow::Cow;

use super::codec::{AnyCommandView, COMPRESSED, TIME_AT, TIMED_STRINGS_AT};

/// It decides which entries take effect, so it never changes.
const EXPANDED_BYTES_MAX: usize = 8 << 20;

/// An encoded transaction in at most `bytes_max`, if that is possible and no single step is longer. Set its limits first.
pub fn compress_entry(payload: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    let Ok(AnyCommandView::Transaction { mut steps, .. }) = AnyCommandView::decode(payload) else {
        return None;
    };
    if payload.len() > EXPANDED_BYTES_MAX || steps.any(|step| step.len() > bytes_max) {
        return None;
    }
    let block = lz4_flex::block::compress_prepend_size(payload);
    Some([&[COMPRESSED, 0, 0], &payload[TIME_AT..TIMED_STRINGS_AT], &block].concat())
        .filter(|entry| entry.len() <= bytes_max)
}

/// The entry that a compressed one stands for. Any other stays as it is, and so does an invalid one, which then fails to decode.
#[inline]
pub(super) fn expanded(payload: &[u8]) -> Cow<'_, [u8]> {
    match payload {
        [COMPRESSED, 0, 0, rest @ ..] => expand(rest).map_or(Cow::Borrowed(payload), Cow::Owned),
        _ => Cow::Borrowed(payload),
    }
}

#[cold]
fn expand(bytes: &[u8]) -> Option<Vec<u8>> {
    let (time, rest) = bytes.split_first_chunk::<8>()?;
    let (len, block) = rest.split_first_chunk()?;
    let len = Some(u32::from_le_bytes(*len) as usize).filter(|len| *len <= EXPANDED_BYTES_MAX)?;
    let mut entry = lz4_flex::block::decompress(block, len).ok().filter(|entry| entry.len() == len)?;
    let Ok(AnyCommandView::Transaction { .. }) = AnyCommandView::decode(&entry) else { return None };
    entry[TIME_AT..TIMED_STRINGS_AT].copy_from_slice(time);
    Some(entry)
}
