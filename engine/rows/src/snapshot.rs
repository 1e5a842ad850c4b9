//! A range's state as bytes. Equal states give equal bytes: there are no spaces, sizes or expired ids in them.
//!
//! ```text
//! "LDRW"  version (1)  length (4) and header  { lane (1)  key  value }  255
//!                                         or  254  the group that has taken over its rows (8)
//!                                         or  253, only in a merge: the rows are those that each node has at this header
//! ```

use logdrive_api::{BadSnapshot, DiskResult, RecordWrite, SnapshotStream};
use logdrive_shard::GroupId;
use logdrive_shard::bytes::Reader;

use crate::layout::{Extents, Lane, PREFIX_BYTES, Span, id_time};
use crate::rows::Partitions;
use crate::sizes::{Correction, Count, Sizes, is_large, row_bytes};
use crate::store::Store;
use crate::summary::Header;
use crate::wire::{KEY_BYTES_MAX, VALUE_BYTES_MAX, put_prefixed, put_row};

const MAGIC: [u8; 4] = *b"LDRW";
const VERSION: u8 = 1;
const END: u8 = u8::MAX;
const ABSORBED: u8 = END - 1;
const IN_PLACE: u8 = END - 2;
/// A piece covers about this many stored bytes.
const PIECE_BYTES: u64 = 128 << 10;
/// The longest key of an id.
const LANE_KEY_BYTES_MAX: usize = 2 * KEY_BYTES_MAX + 18;
const ITEM_BYTES_MAX: usize = 9 + LANE_KEY_BYTES_MAX + VALUE_BYTES_MAX;

/// The committed state of a range. At its end, it corrects the size that is `assumed`.
pub(crate) fn stream(
    store: &dyn Store,
    header: &Header,
    extents: &Extents,
    (assumed, assumes_large, correction): (u64, bool, Correction),
) -> DiskResult<SnapshotStream> {
    let mut parts = Vec::new();
    for lane in Lane::ALL {
        for extent in extents.of(lane) {
            parts.push(store.range(extent.span(lane))?.map(move |row| (lane, row)));
        }
    }
    let (mut rows, expired_below) = (Some(parts.into_iter().flatten()), header.expired_below);
    let (mut counted, mut has_large) = (0, false);
    let pieces = std::iter::from_fn(move || {
        let (mut left, mut piece, mut read_bytes) = (rows.take()?, Vec::new(), 0);
        while read_bytes < PIECE_BYTES {
            let (lane, key, value) = match left.next() {
                Some((lane, Ok((key, value)))) => (lane, key, value),
                Some((_, Err(error))) => return Some(Err(error)),
                None => {
                    if counted != assumed || has_large != assumes_large {
                        correction.get_or_init(|| (counted as i64 - assumed as i64, has_large));
                    }
                    return Some(Ok([piece, vec![END]].concat()));
                }
            };
            read_bytes += row_bytes(&key, &value);
            counted += if lane == Lane::Rows { row_bytes(&key[PREFIX_BYTES..], &value) } else { 0 };
            has_large |= lane == Lane::Rows && is_large(&value);
            if lane == Lane::Rows || id_time(&key) >= expired_below {
                piece.push(lane as u8);
                put_row(&mut piece, &key[PREFIX_BYTES..], &value);
            }
        }
        rows = Some(left);
        Some(Ok(piece))
    });
    Ok(Box::new(std::iter::once(Ok(start(header))).chain(pieces)))
}

/// All that is left of a range whose rows `left` has taken over.
pub(crate) fn of_absorbed(header: &Header, left: GroupId) -> Vec<u8> {
    [&start(header)[..], &[ABSORBED], &left.0.to_le_bytes()].concat()
}

/// Names the state of a range for a merge. It is no snapshot.
pub(crate) fn in_place(header: &Header) -> Vec<u8> {
    [start(header), vec![IN_PLACE]].concat()
}

/// Whether the bytes after a header are those of [`in_place`].
pub(crate) fn is_in_place(rest: &[u8]) -> bool {
    rest == [IN_PLACE]
}

fn start(header: &Header) -> Vec<u8> {
    let (mut start, mut encoded) = ([&MAGIC[..], &[VERSION]].concat(), Vec::new());
    header.encode(&mut encoded);
    put_prefixed(&mut start, &encoded);
    start
}

/// The header at the start of a snapshot, and the bytes that it takes. `None` if more bytes are needed.
pub(crate) fn read_header(bytes: &[u8]) -> Result<Option<(Header, usize)>, BadSnapshot> {
    let mut reader = Reader::new(bytes);
    let (Some(magic), Some(version)) = (reader.array(), reader.u8()) else { return Ok(None) };
    if magic != MAGIC {
        return Err(malformed(0, "the mark of another state machine,", u32::from_be_bytes(magic).into()));
    }
    if version != VERSION {
        return Err(BadSnapshot::Version { found: version.into(), known: VERSION.into() });
    }
    let Some(encoded) = reader.prefixed() else { return await_more(0, bytes).map(|()| None) };
    match Header::decode(encoded) {
        Some((header, [])) => Ok(Some((header, bytes.len() - reader.left()))),
        _ => Err(malformed(0, "an invalid header of length", encoded.len() as u64)),
    }
}

/// Turns the bytes after a header into the rows of a new space.
#[derive(Debug)]
pub(crate) struct Loader {
    space: u64,
    /// By lane.
    spans: [Span; 2],
    /// The key in the store of the last row.
    last: Vec<u8>,
    at: u64,
    count: Count,
    id_bytes: u64,
    has_ended: bool,
    /// The snapshot has no rows, but names the group that has them.
    pub(crate) absorbed_by: Option<u64>,
}

impl Loader {
    /// `extents` are [fresh](Extents::fresh), and the header has taken `at` bytes.
    pub(crate) fn new(extents: &Extents, at: usize) -> Loader {
        Loader {
            space: extents.space_of(&[]),
            spans: Lane::ALL.map(|lane| extents.live[0].span(lane)),
            last: Vec::new(),
            at: at as u64,
            count: Count::default(),
            id_bytes: 0,
            has_ended: false,
            absorbed_by: None,
        }
    }

    /// Appends the whole rows in `bytes` to `out`, and returns how many bytes they take.
    pub(crate) fn push(
        &mut self,
        partitions: Partitions<'_>,
        bytes: &[u8],
        out: &mut Vec<RecordWrite>,
    ) -> Result<usize, BadSnapshot> {
        let mut rest = bytes;
        while let Some((&kind, item)) = rest.split_first() {
            if self.has_ended {
                return Err(BadSnapshot::Trailing { at: self.at });
            }
            let mut reader = Reader::new(item);
            if kind == ABSORBED && self.last.is_empty() {
                let Some(left) = reader.u64() else { break };
                self.absorbed_by = Some(left).filter(|left| *left > 0);
                self.absorbed_by.ok_or(malformed(self.at, "the absorbing group", left))?;
            }
            self.has_ended = kind == END || self.absorbed_by.is_some();
            if !self.has_ended {
                let lane =
                    Lane::ALL.get(usize::from(kind)).ok_or(malformed(self.at, "the lane", kind.into()))?;
                let Some((key, value)) = reader.prefixed().and_then(|key| Some((key, reader.prefixed()?)))
                else {
                    await_more(self.at, rest)?;
                    break;
                };
                out.push((self.admit(partitions, *lane, key, value)?, Some(value.to_vec())));
            }
            self.at += (rest.len() - reader.left()) as u64;
            rest = reader.rest();
        }
        Ok(bytes.len() - rest.len())
    }

    /// Checks and counts a row, and returns its key in the store.
    fn admit(
        &mut self,
        partitions: Partitions<'_>,
        lane: Lane,
        key: &[u8],
        value: &[u8],
    ) -> Result<Vec<u8>, BadSnapshot> {
        let stored_key = lane.stored_key(self.space, key);
        if key.len() > LANE_KEY_BYTES_MAX
            || stored_key <= self.last
            || !self.spans[lane as usize].contains(&stored_key)
        {
            return Err(malformed(self.at, "a key out of place, of length", key.len() as u64));
        }
        self.last.clone_from(&stored_key);
        match lane {
            Lane::Rows => self.count.add(partitions, key, value),
            Lane::Ids => self.id_bytes += row_bytes(key, value),
        }
        Ok(stored_key)
    }

    pub(crate) fn finish(self) -> Result<Sizes, BadSnapshot> {
        if !self.has_ended || self.absorbed_by.is_some() {
            return Err(BadSnapshot::Truncated { bytes: self.at });
        }
        let sweep_at = if self.id_bytes > 0 { 0 } else { u64::MAX };
        let mut sizes = Sizes { id_bytes: self.id_bytes, sweep_at, ..Sizes::default() };
        sizes.set_counted(&self.count);
        Ok(sizes)
    }
}

/// Fails if the incomplete item in `bytes` is too long already.
fn await_more(at: u64, bytes: &[u8]) -> Result<(), BadSnapshot> {
    if bytes.len() <= ITEM_BYTES_MAX {
        return Ok(());
    }
    Err(BadSnapshot::TooLarge { at, bytes: bytes.len() as u64, bytes_max: ITEM_BYTES_MAX as u64 })
}

fn malformed(at: u64, what: &'static str, found: u64) -> BadSnapshot {
    BadSnapshot::Malformed { at, what, found }
}
