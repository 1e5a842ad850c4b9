//! A caller's own name for a write.

use std::fmt;
use std::str::FromStr;

use crate::Error;

const RANDOM_BITS: u32 = 80;

/// Names a write, so that it runs once however often it is sent, and by whichever process. Save it before sending the write.
///
/// It consists of a time and 80 random bits. As text, it is 32 hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(u128);

impl RequestId {
    /// How long after its time an id is remembered: one hour.
    pub const LIFETIME_MS: u64 = 3_600_000;
    /// An id's time must be less than this far ahead of the cluster's: five seconds.
    pub const AHEAD_MS_MAX: u64 = 5_000;

    /// An id made at `time_ms` since 1970. The low 48 bits of the time and the low 80 bits of `random` count.
    pub fn from_parts(time_ms: u64, random: u128) -> RequestId {
        RequestId(u128::from(time_ms) << RANDOM_BITS | random & ((1 << RANDOM_BITS) - 1))
    }

    /// When the id was made, in milliseconds since 1970.
    pub fn time_ms(self) -> u64 {
        (self.0 >> RANDOM_BITS) as u64
    }

    /// The id as bytes, which sort by its time.
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// The inverse of [`RequestId::to_bytes`].
    pub fn from_bytes(bytes: [u8; 16]) -> RequestId {
        RequestId(u128::from_be_bytes(bytes))
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RequestId({self})")
    }
}

impl FromStr for RequestId {
    type Err = Error;

    fn from_str(text: &str) -> Result<RequestId, Error> {
        let is_whole = text.len() == 32 && !text.starts_with('+');
        let number = u128::from_str_radix(text, 16).ok().filter(|_| is_whole);
        number.map(RequestId).ok_or_else(|| Error::invalid("a request id must be 32 hexadecimal digits"))
    }
}
