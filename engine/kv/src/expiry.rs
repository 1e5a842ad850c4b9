//! Key expiry. Times are in milliseconds, and absolute times count from 1970.

use logdrive_api::GroupClock;

use super::encoding::{Malformed, number, put_string};

/// The expiry time of a persistent key.
pub(super) const NEVER: u64 = u64::MAX;

const KEEP: u8 = 1;
const AFTER: u8 = 2;
const AT: u8 = 3;

/// The expiry that a command requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    /// The key does not expire.
    Never,
    /// The key keeps its current expiry.
    Keep,
    /// The key expires this many milliseconds after the command takes effect, by the group's clock.
    After(i64),
    /// The key expires at this time.
    At(i64),
}

impl Expiry {
    /// Converts a time of day to a reading of the group's clock.
    pub(super) fn on(self, clock: GroupClock) -> Expiry {
        match self {
            Expiry::At(millis) => Expiry::At(millis.saturating_add_unsigned(clock.offset())),
            relative => relative,
        }
    }

    /// The new expiry time, given the group's `clock` and the old expiry `before`. A result at or before
    /// `clock` means that the key has expired.
    pub(super) fn end(self, clock: u64, before: u64) -> u64 {
        // Even `i64::MAX` stays distinct from `NEVER`.
        let moment = |millis: i64| u64::try_from(millis).unwrap_or(0);
        match self {
            Expiry::Never => NEVER,
            Expiry::Keep => before,
            Expiry::After(millis) => moment(i64::try_from(clock).unwrap_or(i64::MAX).saturating_add(millis)),
            Expiry::At(millis) => moment(millis),
        }
    }

    /// Encodes it as a string: empty, or a kind and a number.
    pub(super) fn put(self, out: &mut Vec<u8>) {
        let (kind, millis) = match self {
            Expiry::Never => return put_string(out, &[]),
            Expiry::Keep => (KEEP, 0),
            Expiry::After(millis) => (AFTER, millis),
            Expiry::At(millis) => (AT, millis),
        };
        let mut bytes = [kind; 9];
        bytes[1..].copy_from_slice(&millis.to_le_bytes());
        put_string(out, &bytes);
    }

    pub(super) fn read(bytes: &[u8]) -> Result<Expiry, Malformed> {
        let Some((kind, millis)) = bytes.split_first() else { return Ok(Expiry::Never) };
        let millis = i64::from_le_bytes(number(millis)?);
        match (*kind, millis) {
            (KEEP, 0) => Ok(Expiry::Keep),
            (AFTER, _) => Ok(Expiry::After(millis)),
            (AT, _) => Ok(Expiry::At(millis)),
            _ => Err(Malformed),
        }
    }
}

/// The conditions for changing a key's expiry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpireIf {
    /// NX: only if the key has no expiry.
    pub endless: bool,
    /// XX: only if the key has an expiry.
    pub ends: bool,
    /// GT: only if the new expiry is later. No expiry counts as the latest.
    pub later: bool,
    /// LT: only if the new expiry is earlier.
    pub earlier: bool,
}

impl ExpireIf {
    /// Whether the expiry may change from `before` to `after`.
    pub(super) fn allows(self, before: u64, after: u64) -> bool {
        !(self.endless && before != NEVER
            || self.ends && before == NEVER
            || self.later && after <= before
            || self.earlier && after >= before)
    }

    pub(super) fn to_flags(self) -> u8 {
        let ExpireIf { endless, ends, later, earlier } = self;
        u8::from(endless) | u8::from(ends) << 1 | u8::from(later) << 2 | u8::from(earlier) << 3
    }

    pub(super) fn from_flags(flags: u8) -> Result<ExpireIf, Malformed> {
        let has = |bit: u8| flags >> bit & 1 != 0;
        let condition = ExpireIf { endless: has(0), ends: has(1), later: has(2), earlier: has(3) };
        if flags < 16 { Ok(condition) } else { Err(Malformed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowing_expiry_times_saturate() {
        assert_eq!(Expiry::After(i64::MAX).end(5, NEVER), i64::MAX as u64);
        assert_eq!(Expiry::After(i64::MIN).end(5, NEVER), 0);
        assert_eq!(Expiry::After(-3).end(5, NEVER), 2);
        assert_eq!(Expiry::At(-1).end(5, NEVER), 0);
        assert_eq!((Expiry::Keep.end(5, 9), Expiry::Never.end(5, 9)), (9, NEVER));
        assert_eq!(Expiry::After(1).end(u64::MAX, NEVER), i64::MAX as u64);
    }

    #[test]
    fn expire_conditions_treat_no_ttl_as_infinite() {
        let (later, earlier) = (
            ExpireIf { later: true, ..ExpireIf::default() },
            ExpireIf { earlier: true, ..ExpireIf::default() },
        );
        assert!(!later.allows(NEVER, 7) && earlier.allows(NEVER, 7));
        assert!(later.allows(6, 7) && !later.allows(7, 7) && !earlier.allows(7, 7) && earlier.allows(8, 7));
    }
}
