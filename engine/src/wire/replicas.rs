//! What cores tell each other about replicas, from version 3 of frames on: seldom, and therefore in an area of its own, which most frames
//! do not have. It lies behind all other payloads, and the last word of the header has its length. Records, back to back, little-endian:
//!
//! ```text
//! offset  bytes
//!      0      4  the receiver's slot of the group
//!      4      4  kind: 0 or 1 in the lowest bit; bytes that follow the record's head in the others
//!      8      4  the number of a replica; 0 for none. Of kind 0 the highest bit says that the sender leads the group (version 4 of frames)
//!     12         kind 0, `lives`: nothing more
//!     12      8  kind 1, `members`: the index of a configuration
//!     20      8  the term that the sender keeps for the group, if it has no replica; otherwise 0
//!     28         the configuration, as in the log
//! ```
//!
//! # Whom a message is for
//!
//! Every message names the group's creation and both replicas in one word: `creation ^ (from - 1) ^ (to - 1) << 16`, of each number the lower 16
//! bits. Between first replicas that is the creation alone, as in version 2. Both ends know what the word must be, so it is compared and
//! never taken apart. (Numbers that differ by 65,536 look the same; no message is under way for so long.)

use logdrive_shard::{LogIndex, ReplicaNumber, Term};

use super::bytes::{Put, Reader};

const HEAD_BYTES: usize = 12;
const LIVES: u32 = 0;
const MEMBERS: u32 = 1;
/// Beside the number in `lives`. No number comes as far.
const LEADS: u32 = 1 << 31;

/// See the module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaNews<'a> {
    /// This replica of the group is the sender's at present, from here on in the order of frames. Until something else is said it is the
    /// first one.
    Lives {
        /// The receiver's slot.
        slot: u32,
        /// None if the sender has no replica.
        number: ReplicaNumber,
        /// It leads the group. Said only to nodes without a replica, whose clients ask for the group as well, and to peers that speak
        /// frames of version 4.
        leads: bool,
    },
    /// The newest configuration that the sender knows to be committed.
    Members {
        /// The receiver's slot.
        slot: u32,
        /// The receiver is to be this replica: the sender leads, and its configuration names it.
        wanted: ReplicaNumber,
        /// Of the configuration's entry.
        index: LogIndex,
        /// The sender's term, if no replica lives there and it is not in doubt: what it answers for the one that did. Otherwise 0.
        term: Term,
        /// [`logdrive_shard::Membership::encode`].
        membership: &'a [u8],
    },
}

impl ReplicaNews<'_> {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match *self {
            ReplicaNews::Lives { slot, number, leads } => {
                out.put_u32(slot);
                out.put_u32(LIVES);
                out.put_u32(number.0 | if leads { LEADS } else { 0 });
            }
            ReplicaNews::Members { slot, wanted, index, term, membership } => {
                out.put_u32(slot);
                out.put_u32((16 + membership.len() as u32) << 1 | MEMBERS);
                out.put_u32(wanted.0);
                out.put_u64(index.0);
                out.put_u64(term.0);
                out.extend_from_slice(membership);
            }
        }
    }
}

/// Takes the next record from the front of the area; `None` if there is none that makes sense.
fn take<'a>(area: &mut &'a [u8]) -> Option<ReplicaNews<'a>> {
    let mut head = Reader::new(area.get(..HEAD_BYTES)?);
    let (slot, what, number) = (head.u32()?, head.u32()?, ReplicaNumber(head.u32()?));
    let (rest, kind) = (&area[HEAD_BYTES..], what & 1);
    let (body, rest) = rest.split_at_checked((what >> 1) as usize)?;
    *area = rest;
    match kind {
        LIVES => {
            let (number, leads) = (ReplicaNumber(number.0 & !LEADS), number.0 & LEADS != 0);
            body.is_empty().then_some(ReplicaNews::Lives { slot, number, leads })
        }
        _ => {
            let mut numbers = Reader::new(body);
            let mut next = || numbers.u64().filter(|number| *number < super::records::NUMBER_LIMIT);
            let (index, term) = (LogIndex(next()?), Term(next()?));
            Some(ReplicaNews::Members { slot, wanted: number, index, term, membership: &body[16..] })
        }
    }
}

/// Whether the area consists of whole records.
pub(super) fn is_sound(mut area: &[u8]) -> bool {
    while !area.is_empty() {
        if take(&mut area).is_none() {
            return false;
        }
    }
    true
}

/// The records of an area that [`is_sound`].
pub(super) fn records(mut area: &[u8]) -> impl Iterator<Item = ReplicaNews<'_>> {
    std::iter::from_fn(move || take(&mut area))
}

/// The word that names a group's creation, the sender's replica and the receiver's: see the module.
#[inline]
pub(crate) fn word(creation: u32, from: ReplicaNumber, to: ReplicaNumber) -> u32 {
    creation ^ (from.0.wrapping_sub(1) & 0xffff) ^ (to.0.wrapping_sub(1) << 16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn records_read_back_and_nothing_else_does() {
        let news = [
            ReplicaNews::Lives { slot: 7, number: ReplicaNumber(3), leads: true },
            ReplicaNews::Members {
                slot: 9,
                wanted: ReplicaNumber::NONE,
                index: LogIndex(1 << 40),
                term: Term(5),
                membership: &[2, 0, 1],
            },
            ReplicaNews::Lives { slot: 0, number: ReplicaNumber::NONE, leads: false },
        ];
        let mut area = Vec::new();
        news.iter().for_each(|news| news.encode(&mut area));
        assert!(is_sound(&area));
        assert_eq!(records(&area).collect::<Vec<_>>(), news);
        let whole = [0, 12, 12 + 12 + 16 + 3, area.len()];
        for len in 0..=area.len() {
            assert_eq!(is_sound(&area[..len]), whole.contains(&len), "{len} bytes");
        }
    }

    #[test]
    fn the_word_tells_replicas_and_directions_apart() {
        let number = ReplicaNumber;
        let words = [(1, 1), (1, 2), (2, 1), (2, 2), (0, 1), (1, 0), (3, 7), (7, 3)];
        let mut words = words.map(|(from, to)| word(0xdead_beef, number(from), number(to)));
        assert_eq!(words[0], 0xdead_beef, "as between programs that know no numbers");
        words.sort_unstable();
        assert!(words.windows(2).all(|pair| pair[0] != pair[1]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn any_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if is_sound(&bytes) {
                records(&bytes).for_each(drop);
            }
        }
    }
}
