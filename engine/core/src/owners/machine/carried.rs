//! The latest changes of a log that has ended in a jump, kept for its feeds. They travel with the group's [outcomes](super::outcomes).
//!
//! ```text
//! the first index that they cover (8)
//! per change   kind (1)  index (8), then by kind:
//!              1 write   term (8)  flags (1: time, reply, call)  time (8)  session (8)  number (8)  answered below (8)  payload  reply
//!              2 split   child (8)  argument
//!              3 merge   right (8)
//! ```
//!
//! A payload, a reply and an argument each follow their length (4).

use logdrive_shard::bytes::Reader;
use logdrive_shard::{GroupId, LogIndex, Term};

use crate::api::{Change, SessionCall};
use crate::wire::bytes::Put;

/// The most bytes that a jump carries. They must fit among a group's outcomes.
pub(crate) const CARRIED_BYTES_MAX: u64 = 6 << 20;

const WRITE: u8 = 1;
const SPLIT: u8 = 2;
const MERGE: u8 = 3;

/// All changes from `from` up to and including `to`, the index of the jump.
#[derive(Clone, Copy)]
pub(crate) struct Carried<'a> {
    pub(crate) from: LogIndex,
    pub(crate) to: LogIndex,
    pub(crate) changes: &'a [u8],
}

impl<'a> Carried<'a> {
    pub(crate) fn new(to: LogIndex, bytes: &'a [u8]) -> Option<Carried<'a>> {
        let (from, changes) = bytes.split_first_chunk()?;
        Some(Carried { from: LogIndex(u64::from_le_bytes(*from)), to, changes })
    }

    /// The changes from `wanted` on, until they have `bytes_max`, and the index after them. `None` if they are malformed.
    pub(crate) fn batch(&self, wanted: LogIndex, bytes_max: usize) -> Option<(Vec<Change>, LogIndex)> {
        let (mut reader, mut changes, mut bytes) = (Reader::new(self.changes), Vec::new(), 0);
        while reader.left() > 0 {
            let (left, change) = (reader.left(), decode_change(&mut reader)?);
            if bytes >= bytes_max {
                return Some((changes, change.index()));
            } else if change.index() >= wanted {
                bytes += left - reader.left();
                changes.push(change);
            }
        }
        Some((changes, self.to.next()))
    }
}

pub(crate) fn encode_change(change: &Change) -> Vec<u8> {
    let begin = |kind: u8, number: u64| {
        [&[kind][..], &change.index().0.to_le_bytes(), &number.to_le_bytes()].concat()
    };
    let with = |mut out: Vec<u8>, field: &[u8]| {
        out.put_u32(field.len() as u32);
        out.extend_from_slice(field);
        out
    };
    match change {
        Change::Write { term, payload, time, reply, call, .. } => {
            let mut out = begin(WRITE, term.0);
            out.push(
                u8::from(time.is_some()) | u8::from(reply.is_some()) << 1 | u8::from(call.is_some()) << 2,
            );
            let call =
                call.map(|call| [call.session, call.sequence, call.answered_below]).unwrap_or_default();
            [time.unwrap_or(0)].into_iter().chain(call).for_each(|number| out.put_u64(number));
            with(with(out, payload), reply.as_deref().unwrap_or_default())
        }
        Change::Split { child, argument, .. } => with(begin(SPLIT, child.0), argument),
        Change::Merge { right, .. } => begin(MERGE, right.0),
        _ => Vec::new(),
    }
}

fn decode_change(reader: &mut Reader<'_>) -> Option<Change> {
    let (kind, index, number) = (reader.u8()?, LogIndex(reader.u64()?), reader.u64()?);
    match kind {
        WRITE => {
            let flags = reader.u8()?;
            let [time, session, sequence, answered_below] = reader.numbers(u64::from_le_bytes)?;
            let (payload, reply) = (reader.prefixed()?.to_vec(), reader.prefixed()?);
            let (time, reply) = ((flags & 1 != 0).then_some(time), (flags & 2 != 0).then(|| reply.to_vec()));
            let call = (flags & 4 != 0).then_some(SessionCall { session, sequence, answered_below });
            Some(Change::write(index, Term(number), payload, time, reply, call, true))
        }
        SPLIT => Some(Change::split(index, GroupId(number), reader.prefixed()?.to_vec())),
        MERGE => Some(Change::merge(index, GroupId(number))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn carried_changes_return_in_batches() {
        let call = SessionCall { session: 7, sequence: 8, answered_below: 6 };
        let changes = [
            Change::write(LogIndex(3), Term(2), vec![1; 90], None, None, None, true),
            Change::write(LogIndex(4), Term(2), Vec::new(), Some(0), Some(Vec::new()), Some(call), true),
            Change::split(LogIndex(6), GroupId(9), vec![5]),
            Change::merge(LogIndex(9), GroupId(9)),
        ];
        let bytes: Vec<u8> = changes.iter().flat_map(encode_change).collect();
        let carried = Carried { from: LogIndex(2), to: LogIndex(99), changes: &bytes };
        assert_eq!(carried.batch(LogIndex(2), 100), Some((changes[..1].to_vec(), LogIndex(4))));
        assert_eq!(carried.batch(LogIndex(4), 100), Some((changes[1..].to_vec(), LogIndex(100))));
        assert_eq!(carried.batch(LogIndex(50), 100), Some((Vec::new(), LogIndex(100))));
        assert_eq!(Carried { changes: &bytes[1..], ..carried }.batch(LogIndex(2), 100), None);
    }
}
