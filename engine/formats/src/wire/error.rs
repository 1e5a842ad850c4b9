//! Why a frame is refused.

/// Why a frame from a peer was refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// Not the start of a frame.
    #[error("bad magic {found:#010x}: not a logdrive frame")]
    Magic {
        /// The value found.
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
    /// The archive is invalid, or its arrays are inconsistent.
    #[error("frame body is malformed: {what}")]
    Malformed {
        /// Which check failed.
        what: &'static str,
    },
}
