//! The kinds of records.

/// What a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An entry of a stream.
    Entry,
    /// The state of a stream.
    State,
    /// Entries of the stream up to `index` are not needed any more.
    Compacted,
    /// Segments with ids below `index` are no longer needed. `stream` is 0. The payload lists rewritten
    /// streams that still have superseded records; see [`super::encode_moves`].
    Trim,
    /// Restores the damaged entry `index`, without replacing later entries.
    Repair,
    /// A second copy of a stream's state, in another segment.
    StateCopy,
    /// A stream may have lost data of unknown extent.
    Verdict,
    /// The owner has resolved the stream's earlier verdicts.
    Healed,
    /// All verdicts for a hole have been written. Belongs to no stream.
    Judged,
    /// The directory of the previous batch, which starts `index` bytes before this one (0 if unknown). It is
    /// the first record of every batch and belongs to no stream.
    Directory,
    /// Starts a rewrite of all of a stream's entries: `index ..= tag`, plus any appended meanwhile.
    RewriteBegin,
    /// One entry of a rewrite.
    Copy,
    /// Entry `index`, moved individually. It supersedes the earlier record, which may be gone.
    Moved,
    /// Ends a rewrite of `index ..= tag`. The copies now supersede the stream's earlier entries.
    RewriteEnd,
}

impl Kind {
    pub(super) fn code(self) -> u32 {
        match self {
            Kind::Entry => 1,
            Kind::State => 2,
            Kind::Compacted => 3,
            Kind::Trim => 4,
            Kind::Repair => 5,
            Kind::RewriteBegin => 6,
            Kind::Copy => 7,
            Kind::RewriteEnd => 8,
            Kind::Moved => 9,
            Kind::StateCopy => 10,
            Kind::Verdict => 11,
            Kind::Healed => 12,
            Kind::Judged => 13,
            Kind::Directory => 14,
        }
    }
    pub(super) fn from_code(code: u32) -> Option<Kind> {
        Some(match code {
            1 => Kind::Entry,
            2 => Kind::State,
            3 => Kind::Compacted,
            4 => Kind::Trim,
            5 => Kind::Repair,
            6 => Kind::RewriteBegin,
            7 => Kind::Copy,
            8 => Kind::RewriteEnd,
            9 => Kind::Moved,
            10 => Kind::StateCopy,
            11 => Kind::Verdict,
            12 => Kind::Healed,
            13 => Kind::Judged,
            14 => Kind::Directory,
            _ => return None,
        })
    }
}
