//! Encoded changes, as a feed gets them from another node and a snapshot carries them.
//!
//! ```text
//! a reply      flags (1: more, held, merged)  if merged: group (8)  position (8)  then its changes
//! or           flags (1, = 8)  a session table with the consumers, if those were asked for
//! per change   kind (1)  index (8), then by kind:
//!              1 write   term (8)  flags (1: time, reply, call, unconfirmed)  time (8)  session (8)  number (8)  answered below (8)
//!                        payload  reply
//!              2 split   child (8)  argument
//!              3 merge   right (8)
//!              4 split   the same as 2, in a reply, of ordered rows at a key of more than 240 bytes
//! ```
//!
//! A payload, a reply and an argument each follow their length (4).

use logdrive_shard::{GroupId, LogIndex, SessionTable, Term};

use crate::api::{Answer, Change, KeyRange, SessionCall};
use crate::wire::bytes::{Put, Reader};

const WRITE: u8 = 1;
const SPLIT: u8 = 2;
const MERGE: u8 = 3;
/// A client without feature level 8 fails at this kind. It would pass over such a `SPLIT`, and miss the child's changes.
const LONG_SPLIT: u8 = 4;
const HOLDS_FLAG: u8 = 8;

/// The answer to [`Request::read_changes`](crate::api::Request::read_changes).
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangesReply {
    /// All changes from the requested index up to `next`.
    pub changes: Vec<Change>,
    pub next: LogIndex,
    /// The replica has applied the entry at `next`.
    pub has_more: bool,
    /// A consumer holds the requested index.
    pub is_held: bool,
    /// The group has no more changes. Its keys go on in this group, at this position.
    pub merged: Option<(GroupId, LogIndex)>,
}

impl ChangesReply {
    /// The reply to [`Request::read_holds`](crate::api::Request::read_holds).
    pub fn encode_holds(table: Option<&SessionTable>) -> Vec<u8> {
        let mut out = vec![HOLDS_FLAG];
        table.map(SessionTable::only_consumers).unwrap_or_default().encode(&mut out);
        out
    }

    /// `None` if it is malformed, or from a build without level 8, which answers with changes.
    pub fn decode_holds(reply: &[u8]) -> Option<SessionTable> {
        SessionTable::decode(reply.strip_prefix(&[HOLDS_FLAG])?).ok()
    }

    /// The index and the reply of the answer. It leaves out the changes that do not fit in `bytes_max`.
    pub fn encode(&self, bytes_max: u32) -> (LogIndex, Vec<u8>) {
        self.encode_for(false, bytes_max)
    }

    /// The same for a machine that may be one over ordered rows, whose arguments are bounds.
    #[doc(hidden)]
    pub fn encode_for(&self, has_rows: bool, bytes_max: u32) -> (LogIndex, Vec<u8>) {
        let (mut out, mut next, mut has_more) = (vec![0], self.next, self.has_more);
        self.merged.iter().flat_map(|(group, position)| [group.0, position.0]).for_each(|it| out.put_u64(it));
        for change in &self.changes {
            let mut bytes = encode_change(change);
            if has_rows
                && matches!(change, Change::Split { argument, .. } if KeyRange::is_long_bound(argument))
            {
                bytes[0] = LONG_SPLIT;
            }
            if out.len() + bytes.len() > bytes_max as usize {
                (next, has_more) = (change.index(), true);
                break;
            }
            out.extend(bytes);
        }
        out[0] = u8::from(has_more) | u8::from(self.is_held) << 1 | u8::from(self.merged.is_some()) << 2;
        (next, out)
    }

    /// `None` if the answer is malformed, or its changes are not in order between `from` and its index.
    pub fn decode(from: LogIndex, answer: &Answer) -> Option<ChangesReply> {
        let mut reader = Reader::new(&answer.reply);
        let flags = reader.u8()?;
        let merged =
            if flags & 4 != 0 { Some((GroupId(reader.u64()?), LogIndex(reader.u64()?))) } else { None };
        let (mut changes, mut lowest, next) = (Vec::new(), from, answer.index);
        while reader.left() > 0 {
            let change = decode_change(&mut reader).filter(|it| (lowest..next).contains(&it.index()))?;
            lowest = change.index().next();
            changes.push(change);
        }
        let (has_more, is_held) = (flags & 1 != 0, flags & 2 != 0);
        (from <= next).then_some(ChangesReply { changes, next, has_more, is_held, merged })
    }
}

/// Empty for a mark.
pub fn encode_change(change: &Change) -> Vec<u8> {
    let begin = |kind: u8, number: u64| {
        [&[kind][..], &change.index().0.to_le_bytes(), &number.to_le_bytes()].concat()
    };
    let with = |mut out: Vec<u8>, field: &[u8]| {
        out.put_u32(field.len() as u32);
        out.extend_from_slice(field);
        out
    };
    match change {
        Change::Write { term, payload, time, reply, call, is_confirmed, .. } => {
            let mut out = begin(WRITE, term.0);
            out.push(
                u8::from(time.is_some())
                    | u8::from(reply.is_some()) << 1
                    | u8::from(call.is_some()) << 2
                    | u8::from(!is_confirmed) << 3,
            );
            let call =
                call.map(|call| [call.session, call.sequence, call.answered_below]).unwrap_or_default();
            [time.unwrap_or(0)].into_iter().chain(call).for_each(|number| out.put_u64(number));
            with(with(out, payload), reply.as_deref().unwrap_or_default())
        }
        Change::Split { child, argument, .. } => with(begin(SPLIT, child.0), argument),
        Change::Merge { right, .. } => begin(MERGE, right.0),
        Change::CaughtUp { .. } => Vec::new(),
    }
}

/// `None` if it is malformed.
pub fn decode_change(reader: &mut Reader<'_>) -> Option<Change> {
    let (kind, index, number) = (reader.u8()?, LogIndex(reader.u64()?), reader.u64()?);
    match kind {
        WRITE => {
            let flags = reader.u8()?;
            let [time, session, sequence, answered_below] = reader.numbers(u64::from_le_bytes)?;
            let (payload, reply) = (reader.prefixed()?.to_vec(), reader.prefixed()?);
            let (time, reply) = ((flags & 1 != 0).then_some(time), (flags & 2 != 0).then(|| reply.to_vec()));
            let call = (flags & 4 != 0).then_some(SessionCall { session, sequence, answered_below });
            Some(Change::write(index, Term(number), payload, time, reply, call, flags & 8 == 0))
        }
        SPLIT | LONG_SPLIT => Some(Change::split(index, GroupId(number), reader.prefixed()?.to_vec())),
        MERGE => Some(Change::merge(index, GroupId(number))),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use logdrive_shard::NodeId;

    use super::*;

    #[test]
    fn only_long_bounds_of_rows_have_their_own_kind() {
        for (has_rows, len, kind) in [(false, 256, SPLIT), (true, 240, SPLIT), (true, 241, LONG_SPLIT)] {
            let changes = vec![Change::split(LogIndex(6), GroupId(9), vec![5; len])];
            let reply = ChangesReply { changes, ..ChangesReply::default() };
            assert_eq!(reply.encode_for(has_rows, u32::MAX).1[1], kind);
        }
    }

    #[test]
    fn reply_has_the_changes_that_fit_and_refuses_others_than_requested() {
        let call = SessionCall { session: 7, sequence: 8, answered_below: 6 };
        let changes = vec![
            Change::write(LogIndex(3), Term(2), vec![1; 90], None, None, None, false),
            Change::write(LogIndex(4), Term(2), Vec::new(), Some(0), Some(Vec::new()), Some(call), true),
            Change::split(LogIndex(6), GroupId(9), vec![5]),
            Change::merge(LogIndex(9), GroupId(9)),
        ];
        let whole = ChangesReply { changes, next: LogIndex(12), is_held: true, ..ChangesReply::default() };
        let decoded = |from, (index, reply)| {
            let answer = Answer::from_parts(GroupId(1), NodeId(1), index, reply, Duration::ZERO);
            ChangesReply::decode(LogIndex(from), &answer)
        };
        assert_eq!(decoded(2, whole.encode(u32::MAX)).as_ref(), Some(&whole));
        for (bytes_max, count, next) in [(0, 0, 3), (160, 1, 4)] {
            let part = decoded(2, whole.encode(bytes_max)).unwrap();
            assert_eq!(
                (&part.changes[..], part.next.0, part.has_more),
                (&whole.changes[..count], next, true)
            );
        }
        let (next, bytes) = whole.encode(u32::MAX);
        assert_eq!(decoded(4, (next, bytes.clone())), None);
        assert_eq!(decoded(2, (LogIndex(9), bytes.clone())), None);
        assert_eq!(decoded(2, (next, bytes[..bytes.len() - 1].to_vec())), None);
    }
}
