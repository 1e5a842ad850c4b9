//! One request of a generator.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Write {
        bytes: u32,
    },
    Read,
    /// A read that is followed by a write of this size.
    ReadToModify {
        bytes: u32,
    },
    /// A read from the leader of a key whose write was acknowledged.
    Verify,
    Delete,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct LoadRequest {
    pub(super) kind: Operation,
    pub(super) key: u64,
    /// The intended start.
    pub(super) due: u64,
    /// The actual start of the first attempt.
    pub(super) sent: u64,
    pub(super) slot: usize,
    pub(super) redirects: u8,
    /// The index of its operation in a workload file.
    pub(super) step: Option<usize>,
    pub(super) has_failed: bool,
}

impl LoadRequest {
    pub(super) fn new(kind: Operation, key: u64, due: u64, sent: u64) -> LoadRequest {
        LoadRequest { kind, key, due, sent, slot: 0, redirects: 0, step: None, has_failed: false }
    }
}
