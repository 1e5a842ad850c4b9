//! Why a frame is refused.

/// Why bytes of a peer were refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// Not the start of a frame.
    #[error("bad magic {found:#010x}: not a logdrive frame")]
    Magic {
        /// What was there.
        found: u32,
    },
    /// Longer than the limit.
    #[error("a frame of {len} bytes is over the limit of {limit}")]
    TooLong {
        /// Announced length.
        len: u64,
        /// The limit.
        limit: u64,
    },
    /// A version outside the negotiated range.
    #[error("frame version {found}, expected {expected}")]
    Version {
        /// Found.
        found: u16,
        /// Negotiated.
        expected: u16,
    },
    /// Checksum mismatch.
    #[error("frame checksum {found:#010x}, expected {expected:#010x}")]
    Crc {
        /// Computed.
        found: u32,
        /// Stored.
        expected: u32,
    },
    /// The archive does not validate, or its arrays do not fit each other.
    #[error("frame body is malformed: {what}")]
    Malformed {
        /// Which check failed.
        what: &'static str,
    },
}
