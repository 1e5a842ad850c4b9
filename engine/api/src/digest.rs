//! How a state machine takes part in comparisons of replicas.

use std::cell::Cell;
use std::fmt;

use xxhash_rust::xxh3::Xxh3Default;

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
    /// Equal states give equal snapshots. The engine hashes one in slices, while the group goes on.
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

/// The function behind the digests that logdrive computes itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestHash {
    /// Snapshots store it, and every release computes it. It is the same for all values of one length that end with their own CRC-32C.
    Crc32c,
    /// For comparisons.
    Xxh3,
}

thread_local! {
    /// An argument or a new trait method would not pass through the machines that programs have wrapped around ours.
    static WANTED: Cell<DigestHash> = const { Cell::new(DigestHash::Crc32c) };
}

impl DigestHash {
    /// The one that compares replicas at a feature level.
    pub fn at_level(level: u16) -> DigestHash {
        if level >= crate::levels::HASHED_DIGESTS { DigestHash::Xxh3 } else { DigestHash::Crc32c }
    }

    /// The one that the caller of `digest`, `freeze` or `snapshot` wants.
    pub fn wanted() -> DigestHash {
        WANTED.get()
    }

    /// Makes this the wanted one during such a call. A snapshot that it begins is only for comparing, and must not be stored.
    pub fn during<T>(self, call: impl FnOnce() -> T) -> T {
        struct Restore(DigestHash);
        impl Drop for Restore {
            fn drop(&mut self) {
                WANTED.set(self.0);
            }
        }
        let _also_after_a_panic = Restore(WANTED.replace(self));
        call()
    }

    /// Begins a digest of bytes that come in pieces.
    pub fn begin(self) -> DigestSum {
        DigestSum { crc: 0, xxh3: (self == DigestHash::Xxh3).then(|| Box::new(Xxh3Default::new())) }
    }

    /// The digest of `bytes`.
    pub fn of(self, bytes: &[u8]) -> u64 {
        let mut sum = self.begin();
        sum.add(bytes);
        sum.finish()
    }
}

/// A digest in progress.
#[derive(Clone)]
pub struct DigestSum {
    crc: u32,
    xxh3: Option<Box<Xxh3Default>>,
}

impl DigestSum {
    /// Takes the next bytes.
    pub fn add(&mut self, bytes: &[u8]) {
        match &mut self.xxh3 {
            Some(xxh3) => xxh3.update(bytes),
            None => self.crc = crc32c::crc32c_append(self.crc, bytes),
        }
    }

    /// The digest of all bytes so far.
    pub fn finish(&self) -> u64 {
        self.xxh3.as_ref().map_or(self.crc.into(), |xxh3| xxh3.digest())
    }
}

impl fmt::Debug for DigestSum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DigestSum").field(&self.finish()).finish()
    }
}
