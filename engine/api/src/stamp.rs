//! Timestamps that follow a payload, so that a program's commands need no field for them.

use logdrive_shard::Term;

use super::GroupClock;

/// Follows an appended timestamp. Entries and snapshots from before a machine used the time lack it.
const TIME_MARK: [u8; 8] = *b"\xf5ldtime\x01";
/// The same in the engine's own entries, which no command can therefore imitate.
const OWN_MARK: [u8; 8] = *b"\xf5ldtime\x02";
/// The payloads of the engine's own entries in a machine that keeps a clock for its groups.
pub(crate) const TIME_ENTRY: &[u8] = b"\xf5logdrive: time";
pub(crate) const CORRECTION_ENTRY: &[u8] = b"\xf5logdrive: correct the time";

/// What is known of an entry besides its [`ApplyEntry`](super::ApplyEntry). It is the same on every replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stamp {
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// The [group's clock](GroupClock), in milliseconds since 1970. It never goes back. 0 unless the machine uses the time.
    pub time: u64,
}

impl Stamp {
    /// A stamp for a test that calls a state directly.
    pub fn new(term: Term, time: u64) -> Stamp {
        Stamp { term, time }
    }
}

/// Separates a payload from the timestamp that the leader has appended, if it has. See
/// [`StateMachine::time_at`](super::StateMachine::time_at).
#[inline]
pub fn split_time(payload: &[u8]) -> (&[u8], Option<u64>) {
    let marked = payload.strip_suffix(&TIME_MARK).or_else(|| payload.strip_suffix(&OWN_MARK));
    match marked.and_then(<[u8]>::split_last_chunk) {
        Some((command, time)) => (command, Some(u64::from_le_bytes(*time))),
        None => (payload, None),
    }
}

/// Writes a timestamp at `place`, or appends it if that is the end.
#[inline]
pub fn write_time(entry: &mut Vec<u8>, place: usize, time: u64) {
    if place == entry.len() {
        entry.extend_from_slice([time.to_le_bytes(), TIME_MARK].as_flattened());
    } else {
        entry[place..place + 8].copy_from_slice(&time.to_le_bytes());
    }
}

/// [`write_time`] for an entry of the engine.
pub fn write_own_time(entry: &mut Vec<u8>, place: usize, time: u64) {
    let is_appended = place == entry.len();
    write_time(entry, place, time);
    if is_appended {
        entry[place + 8..].copy_from_slice(&OWN_MARK);
    }
}

/// Whether a payload with an appended timestamp is the engine's, and only concerns the time.
pub fn is_time_entry(payload: &[u8]) -> bool {
    payload.ends_with(&OWN_MARK)
}

/// A payload's command, unless it only concerns the time.
pub(crate) fn command_of(payload: &[u8]) -> Option<&[u8]> {
    (!is_time_entry(payload)).then(|| split_time(payload).0)
}

/// Advances a clock to an entry's timestamp, and returns the entry's command if it has one.
pub(crate) fn advance_clock<'a>(clock: &mut GroupClock, payload: &'a [u8]) -> Option<&'a [u8]> {
    if let (command, Some(time)) = split_time(payload) {
        let is_correction = command == CORRECTION_ENTRY && is_time_entry(payload);
        *clock = if is_correction { clock.corrected(time) } else { clock.advanced(time) };
    }
    command_of(payload)
}

/// Appends a clock to a saved state.
pub(crate) fn save_clock(clock: GroupClock, out: &mut Vec<u8>) {
    out.extend_from_slice(&clock.offset().to_le_bytes());
    write_time(out, out.len(), clock.now());
}

/// Separates a saved state from its clock.
pub(crate) fn load_clock(saved: &[u8]) -> (&[u8], GroupClock) {
    let (rest, now) = split_time(saved);
    match rest.split_last_chunk().zip(now) {
        Some(((state, offset), now)) => (state, GroupClock::new(now, u64::from_le_bytes(*offset))),
        None => (saved, GroupClock::default()),
    }
}
