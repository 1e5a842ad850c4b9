//! How a state machine takes part in comparisons of replicas.

/// How the engine gets the digest of a group's state when it compares the replicas, and what it may conclude from a difference.
///
/// A `version` is a promise: all builds that report it give equal digests for equal states. Raise it whenever a new build computes the
/// digest differently, or saves other bytes. A replica is quarantined only if all compared replicas report the same scheme.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum DigestScheme {
    /// Like [`DigestScheme::Blocking`], but a difference is only reported.
    #[default]
    Unversioned,
    /// The engine calls `digest`, and the group waits. Groups above 4 MiB are therefore compared only on request.
    Blocking {
        /// See the enum.
        version: u16,
    },
    /// Equal states give equal snapshots. The engine checksums one in slices, while the group goes on.
    SnapshotBytes {
        /// See the enum.
        version: u16,
    },
    /// A snapshot ends with the `digest` of its state, little-endian. The engine reads one in slices, while the group goes on.
    SnapshotTrailer {
        /// See the enum.
        version: u16,
    },
}

impl DigestScheme {
    /// The scheme of a machine that has only `digest`.
    pub(crate) fn blocking(version: Option<u16>) -> DigestScheme {
        version.map_or(DigestScheme::Unversioned, |version| DigestScheme::Blocking { version })
    }
}
