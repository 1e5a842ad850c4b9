//! Replica updates, sent in frame version 3 and later.
//!
//! They are rare, so they have their own area, which is usually empty. It follows all other payloads, and the
//! header's last word gives its length. Records are little-endian and stored back to back:
//!
//! ```text
//! offset  bytes
//!      0      4  the receiver's slot for the group
//!      4      4  lowest bit: the kind; other bits: the length of the data after these 12 bytes
//!      8      4  a replica number, or 0 for none. Kind 0, frame version 4: the top bit means the sender leads
//!     12         kind 0, `Lives`: no data
//!     12      8  kind 1, `Members`: the configuration's index
//!     20      8  the sender's stored term for the group if it has no replica; otherwise 0
//!     28         the configuration, encoded as in the log
//! ```
//!
//! From version 5, a record of kind 0 with data holds a message about a dynamic group (`groups.rs`). Its slot is 2^32 - 1.
//! From version 6, such a record without data is `Idle`: the number is 1 if the sender does not need the link, and otherwise 0.
//! From version 7 (commit 5ad0fa5), a record of kind 1 with that slot is `Clock`. The number is the generation, and the data is the
//! system clock's distance (i64) and a byte that is 1 while the sender is starting. A pulse without it has the default state.
//! One with eight bytes of data is `Credit`. The number is the round trip in microseconds, with the top bit asking for an echo, and the
//! data is the grant (u32) and its reserve (u32). One with sixteen is `Vitals`.
//!
//! # Addressing
//!
//! Every message identifies the group's creation and both replicas in one word,
//! `creation ^ (from - 1) ^ (to - 1) << 16`, using the low 16 bits of each replica number. Between first
//! replicas this equals the creation id, as in version 2. Both ends know the expected value, so they compare
//! the word and never decode it. Replica numbers 65,536 apart collide, but no message stays in flight that
//! long.

use std::time::Duration;

use logdrive_shard::{LogIndex, ReplicaNumber, Term};

use super::bytes::{Put, Reader};

const HEAD_BYTES: usize = 12;
const LIVES: u32 = 0;
const MEMBERS: u32 = 1;
/// The slot of a record that names its group by id.
const NO_SLOT: u32 = u32::MAX;
/// A flag in the replica number of `Lives`. Real numbers never get this high.
const LEADS: u32 = 1 << 31;
/// A flag in the number of `Credit`.
const WANTS_ECHO: u32 = 1 << 31;
const CREDIT_BYTES: usize = 8;
const VITALS_BYTES: usize = 16;

/// What a pulse says about the sender's clock, besides its time. Only a state other than the default takes space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockState {
    /// Counts the corrections that the running nodes know of.
    pub generation: u32,
    /// The sender has only its system clock to go by so far.
    pub is_starting: bool,
    /// How far its system clock is ahead of the time in the pulse; 0 if they agree.
    pub system_ahead_ms: i64,
}

/// What the receiver of a pulse may send after the pulse that it echoes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Grant {
    /// Appends are held back beyond this many bytes of frames.
    pub bytes: u32,
    /// Further bytes for small appends.
    pub reserve: u32,
}

/// What a pulse says about flow control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    #[doc(hidden)]
    pub grant: Grant,
    /// The sender's estimate, which the grants to it must cover.
    #[doc(hidden)]
    pub round_trip: Duration,
    /// The pulse should be echoed at once.
    #[doc(hidden)]
    pub wants_echo: bool,
}

impl Credit {
    /// What holds without one.
    #[doc(hidden)]
    pub const UNLIMITED: Credit = Credit {
        grant: Grant { bytes: u32::MAX, reserve: u32::MAX },
        round_trip: Duration::ZERO,
        wants_echo: false,
    };
}

/// A core's mean delays in the last second; `None` if it had nothing to measure.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delays {
    pub cpu: Option<Duration>,
    pub disk: Option<Duration>,
    pub network: Option<Duration>,
}

/// What a periodic pulse says about its sender's timing and speed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vitals {
    /// The sender wants five pulses within this time; `None` if its timing is fixed.
    #[doc(hidden)]
    pub timeout: Option<Duration>,
    /// Its next pulse follows within this time, unless the link is quiet.
    #[doc(hidden)]
    pub interval: Duration,
    #[doc(hidden)]
    pub delays: Delays,
}

/// Microseconds, with all ones for `None`.
fn to_micros(time: Option<Duration>) -> u32 {
    time.map_or(u32::MAX, |time| time.as_micros().min((u32::MAX - 1).into()) as u32)
}

fn from_micros(micros: u32) -> Option<Duration> {
    (micros != u32::MAX).then(|| Duration::from_micros(micros.into()))
}

/// An update about a group's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaNews<'a> {
    /// The sender's current replica of the group, effective from this frame. The default is the first
    /// replica.
    Lives {
        /// The receiver's slot.
        slot: u32,
        /// None if the sender has no replica.
        number: ReplicaNumber,
        /// The sender leads the group. Sent from frame version 4 on, and only to nodes without a replica,
        /// which need it to redirect their clients.
        leads: bool,
    },
    /// The newest configuration that the sender knows to be committed.
    Members {
        /// The receiver's slot.
        slot: u32,
        /// The replica that the receiver should be, if the sender leads and its configuration includes the
        /// receiver.
        wanted: ReplicaNumber,
        /// The index of the configuration's entry.
        index: LogIndex,
        /// The term that the sender keeps on behalf of its former replica, if it has no replica now and the
        /// term is not in doubt. Otherwise 0.
        term: Term,
        /// [`logdrive_shard::Membership::encode`].
        membership: &'a [u8],
    },
    /// An encoded message about a dynamic group. Sent only in frame version 5 or later.
    Group(&'a [u8]),
    /// Whether the sender can do without the link from now on. Sent only in frame version 6 or later.
    Idle(bool),
    /// Belongs to the frame's pulse. Sent only in frame version 7 or later.
    Clock(ClockState),
    /// Belongs to the frame's pulse. Sent only in frame version 7 or later.
    Credit(Credit),
    /// Belongs to the frame's pulse. Sent only in frame version 7 or later.
    Vitals(Vitals),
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
            ReplicaNews::Idle(is_idle) => {
                out.put_u32(NO_SLOT);
                out.put_u32(LIVES);
                out.put_u32(is_idle.into());
            }
            ReplicaNews::Clock(ClockState { generation, is_starting, system_ahead_ms }) => {
                out.put_u32(NO_SLOT);
                out.put_u32(9 << 1 | MEMBERS);
                out.put_u32(generation);
                out.put_u64(system_ahead_ms as u64);
                out.push(is_starting.into());
            }
            ReplicaNews::Credit(Credit { grant, round_trip, wants_echo }) => {
                let micros = round_trip.as_micros().min((WANTS_ECHO - 1).into()) as u32;
                out.put_u32(NO_SLOT);
                out.put_u32((CREDIT_BYTES as u32) << 1 | MEMBERS);
                out.put_u32(micros | if wants_echo { WANTS_ECHO } else { 0 });
                out.put_u32(grant.bytes);
                out.put_u32(grant.reserve);
            }
            ReplicaNews::Vitals(Vitals { timeout, interval, delays: Delays { cpu, disk, network } }) => {
                out.put_u32(NO_SLOT);
                out.put_u32((VITALS_BYTES as u32) << 1 | MEMBERS);
                [timeout, Some(interval), cpu, disk, network]
                    .into_iter()
                    .for_each(|time| out.put_u32(to_micros(time)));
            }
            ReplicaNews::Group(message) => {
                out.put_u32(NO_SLOT);
                out.put_u32((message.len() as u32) << 1 | LIVES);
                out.put_u32(0);
                out.extend_from_slice(message);
            }
        }
    }
}

/// Reads the next record from the area, or returns `None` if there is no valid one.
fn take<'a>(area: &mut &'a [u8]) -> Option<ReplicaNews<'a>> {
    let mut head = Reader::new(area.get(..HEAD_BYTES)?);
    let (slot, what, number) = (head.u32()?, head.u32()?, ReplicaNumber(head.u32()?));
    let (rest, kind) = (&area[HEAD_BYTES..], what & 1);
    let (body, rest) = rest.split_at_checked((what >> 1) as usize)?;
    *area = rest;
    match kind {
        LIVES if slot == NO_SLOT && !body.is_empty() => Some(ReplicaNews::Group(body)),
        LIVES if slot == NO_SLOT && number.0 <= 1 => Some(ReplicaNews::Idle(number.is_some())),
        LIVES => {
            let (number, leads) = (ReplicaNumber(number.0 & !LEADS), number.0 & LEADS != 0);
            body.is_empty().then_some(ReplicaNews::Lives { slot, number, leads })
        }
        _ if slot == NO_SLOT && body.len() == CREDIT_BYTES => {
            let mut words = Reader::new(body);
            let grant = Grant { bytes: words.u32()?, reserve: words.u32()? };
            let round_trip = Duration::from_micros((number.0 & !WANTS_ECHO).into());
            Some(ReplicaNews::Credit(Credit { grant, round_trip, wants_echo: number.0 & WANTS_ECHO != 0 }))
        }
        _ if slot == NO_SLOT && body.len() == VITALS_BYTES => {
            let mut words = Reader::new(body);
            let mut next = || words.u32().map(from_micros);
            let (interval, delays) = (next()??, Delays { cpu: next()?, disk: next()?, network: next()? });
            Some(ReplicaNews::Vitals(Vitals { timeout: from_micros(number.0), interval, delays }))
        }
        _ if slot == NO_SLOT => {
            let (distance, &[is_starting @ (0 | 1)]) = body.split_first_chunk()? else { return None };
            let (generation, system_ahead_ms) = (number.0, i64::from_le_bytes(*distance));
            Some(ReplicaNews::Clock(ClockState {
                generation,
                is_starting: is_starting == 1,
                system_ahead_ms,
            }))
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

/// Combines a group's creation id with the sender's and receiver's replica numbers, as the module docs
/// describe.
#[inline]
pub fn word(creation: u32, from: ReplicaNumber, to: ReplicaNumber) -> u32 {
    creation ^ (from.0.wrapping_sub(1) & 0xffff) ^ (to.0.wrapping_sub(1) << 16)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn records_round_trip_and_malformed_ones_are_rejected() {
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
            ReplicaNews::Clock(ClockState { generation: 3, is_starting: true, system_ahead_ms: -7 }),
            ReplicaNews::Credit(Credit {
                grant: Grant { bytes: 70_000, reserve: 9 },
                round_trip: Duration::from_micros(1_500),
                wants_echo: true,
            }),
            ReplicaNews::Vitals(Vitals {
                timeout: Some(Duration::from_millis(200)),
                interval: Duration::from_millis(40),
                delays: Delays {
                    cpu: Some(Duration::ZERO),
                    disk: None,
                    network: Some(Duration::from_micros(7)),
                },
            }),
        ];
        let mut area = Vec::new();
        news.iter().for_each(|news| news.encode(&mut area));
        assert!(is_sound(&area));
        assert_eq!(records(&area).collect::<Vec<_>>(), news);
        let whole = [0, 12, 12 + 12 + 16 + 3, area.len() - 69, area.len() - 48, area.len() - 28, area.len()];
        for len in 0..=area.len() {
            assert_eq!(is_sound(&area[..len]), whole.contains(&len), "{len} bytes");
        }
    }

    #[test]
    fn address_tag_distinguishes_replicas_and_directions() {
        let number = ReplicaNumber;
        let words = [(1, 1), (1, 2), (2, 1), (2, 2), (0, 1), (1, 0), (3, 7), (7, 3)];
        let mut words = words.map(|(from, to)| word(0xdead_beef, number(from), number(to)));
        assert_eq!(words[0], 0xdead_beef, "the same as between builds without replica numbers");
        words.sort_unstable();
        assert!(words.windows(2).all(|pair| pair[0] != pair[1]));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn decode_never_panics(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            if is_sound(&bytes) {
                records(&bytes).for_each(drop);
            }
        }
    }
}
