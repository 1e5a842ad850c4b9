//! Snapshot errors of a state machine, and helpers for machines with small groups.

/// The bytes passed to [`load_part`](super::StateMachine::load_part) are not a valid state. The group keeps
/// its current state, and the engine falls back to an older snapshot or asks the leader for another.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BadSnapshot {
    /// The state is truncated.
    #[error("the state is truncated after {bytes} bytes: read the snapshot again, or use another")]
    Truncated {
        /// The number of bytes received.
        bytes: u64,
    },
    /// Data follows the end of the state.
    #[error("unexpected data after the end of the state at byte {at}: use another snapshot")]
    Trailing {
        /// Where the state ends, counted from its first byte.
        at: u64,
    },
    /// A field has an invalid value.
    #[error("the state has {what} {found:#x} at byte {at}: use another snapshot")]
    Malformed {
        /// Where, counted from the first byte of the state.
        at: u64,
        /// What is wrong there.
        what: &'static str,
        /// What was read there.
        found: u64,
    },
    /// The format version is unsupported.
    #[error(
        "the state has format version {found}, but this build reads up to {known}: run the build that wrote it"
    )]
    Version {
        /// The version found.
        found: u32,
        /// The newest that this build reads.
        known: u32,
    },
    /// The state, or an item in it, exceeds the machine's size limit.
    #[error(
        "the state has an item of {bytes} bytes at byte {at}, over the state machine's limit of {bytes_max}: raise that limit, or \
         use another snapshot"
    )]
    TooLarge {
        /// Where, counted from the first byte of the state.
        at: u64,
        /// The size found.
        bytes: u64,
        /// The machine's bound.
        bytes_max: u64,
    },
    /// The state parsed, but its digest does not match.
    #[error("the loaded state has digest {found:#018x}, expected {expected:#018x}: use another snapshot")]
    Digest {
        /// The digest stored in the snapshot.
        expected: u64,
        /// The digest of the loaded state.
        found: u64,
    },
}

pub(crate) fn cannot_merge(right: logdrive_shard::GroupId) -> BadSnapshot {
    BadSnapshot::Malformed {
        at: 0,
        what: "data that this state machine cannot merge, of group",
        found: right.0,
    }
}

/// A [`View`](super::StateMachine::View) that holds the serialised state. It suits groups small enough to
/// copy in microseconds.
#[derive(Clone, Debug, Default)]
pub struct BytesView {
    bytes: Vec<u8>,
    written: usize,
}

impl BytesView {
    /// Wraps a serialised state.
    pub fn new(bytes: Vec<u8>) -> BytesView {
        BytesView { bytes, written: 0 }
    }

    /// The whole serialised state.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Implements [`write_view`](super::StateMachine::write_view).
    pub fn write(&mut self, bytes_max: usize, out: &mut Vec<u8>) -> bool {
        let rest = &self.bytes[self.written..];
        let part = &rest[..rest.len().min(bytes_max)];
        out.extend_from_slice(part);
        self.written += part.len();
        self.written == self.bytes.len()
    }
}

/// A [`Loading`](super::StateMachine::Loading) that collects the bytes up to a bound.
#[derive(Clone, Debug)]
pub struct BytesLoading {
    bytes: Vec<u8>,
    bytes_max: usize,
}

impl BytesLoading {
    /// Creates an empty buffer that accepts up to `bytes_max` bytes. A state that outgrows them is saved but cannot be loaded, so
    /// pass `usize::MAX` unless `apply` enforces the same bound.
    pub fn new(bytes_max: usize) -> BytesLoading {
        BytesLoading { bytes: Vec::new(), bytes_max }
    }

    /// Implements [`load_part`](super::StateMachine::load_part).
    pub fn push(&mut self, part: &[u8]) -> Result<(), BadSnapshot> {
        if part.len() > self.bytes_max - self.bytes.len() {
            return Err(BadSnapshot::TooLarge {
                at: self.bytes.len() as u64,
                bytes: (self.bytes.len() + part.len()) as u64,
                bytes_max: self.bytes_max as u64,
            });
        }
        self.bytes.extend_from_slice(part);
        Ok(())
    }

    /// The bytes received so far.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The bytes received, if there are exactly `N`.
    pub fn exactly<const N: usize>(&self) -> Result<[u8; N], BadSnapshot> {
        exactly(&self.bytes)
    }
}

/// Converts `bytes` to an array, if its length is exactly `N`.
pub fn exactly<const N: usize>(bytes: &[u8]) -> Result<[u8; N], BadSnapshot> {
    match bytes.split_first_chunk::<N>() {
        Some((all, [])) => Ok(*all),
        Some(_) => Err(BadSnapshot::Trailing { at: N as u64 }),
        None => Err(BadSnapshot::Truncated { bytes: bytes.len() as u64 }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_view_writes_in_chunks_of_any_size() {
        let state: Vec<u8> = (0..100).collect();
        for bytes_max in [1, 7, 99, 100, 1000] {
            let (mut view, mut out) = (BytesView::new(state.clone()), vec![0xEE]);
            while !view.write(bytes_max, &mut out) {}
            assert_eq!(out[1..], state);
            assert!(view.write(bytes_max, &mut out), "it stays at its end");
            assert_eq!(out.len(), 101);
        }
        assert!(BytesView::default().write(1, &mut Vec::new()), "nothing is written at once");
    }

    #[test]
    fn bytes_loading_enforces_limit_and_reports_errors() {
        let mut loading = BytesLoading::new(8);
        loading.push(&[1, 2, 3]).unwrap();
        assert_eq!(loading.exactly::<4>(), Err(BadSnapshot::Truncated { bytes: 3 }));
        assert_eq!(loading.exactly::<2>(), Err(BadSnapshot::Trailing { at: 2 }));
        assert_eq!(loading.exactly(), Ok([1, 2, 3]));
        assert_eq!(loading.push(&[0; 6]), Err(BadSnapshot::TooLarge { at: 3, bytes: 9, bytes_max: 8 }));
        loading.push(&[0; 5]).unwrap();
        assert_eq!(loading.bytes().len(), 8);
    }
}
