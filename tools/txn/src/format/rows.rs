//! The values of rows. The limits here decide what commands do, so they are part of the format.

use super::codec::{Codec, encoded};
use super::id::TransactionId;

pub(crate) const KEY_BYTES_MAX: usize = 1 << 10;
pub(crate) const VALUE_BYTES_MAX: usize = 256 << 10;
/// A key's rows cannot split.
pub(crate) const HISTORY_BYTES_MAX: u64 = 4 << 20;
/// A head keeps about this many bytes of old versions, so that few commits of small values add a row.
const RECENT_BYTES_MAX: usize = 96;
/// What a domain's deletes may take of the disks' reserve, until a sweep gives it back.
pub(crate) const BORROWED_BYTES_MAX: u64 = 4 << 20;
/// How long a claim holds others up, and a lock at least.
pub(crate) const LIFETIME_MS: u64 = 3_000;
/// How long other nodes leave a sweep to one that has fallen silent.
pub(crate) const SWEEP_LEASE_MS: u64 = 30_000;

encoded! {
    /// The first row of a key. The default is not stored.
    #[derive(Default)]
    pub(crate) struct Head {
        newest: Version,
        /// The old versions that have no row yet.
        recent: History,
        /// The size of the rows of the others.
        history_bytes: u64,
        /// Starts below this are too old for the key.
        floor: u64,
        lock: Option<Lock>,
        claim: Option<Claim>,
    }
}

encoded! {
    /// The default stands for a key that has none.
    #[derive(Default)]
    pub(crate) struct Version {
        number: u64,
        value: Option<Vec<u8>>,
    }
}

encoded! {
    /// Successive versions of a key, oldest first. Most operations only copy them, so they stay encoded.
    #[derive(Default)]
    pub(crate) struct History {
        bytes: Vec<u8>,
    }
}

encoded! {
    pub(crate) struct Lock {
        owner: Owner,
        time_ms: u64,
        write: Write,
        /// Takes the room for the row of old versions, if a commit may add one.
        padding: Vec<u8>,
    }
}

encoded! {
    #[derive(Copy)]
    pub(crate) struct Owner {
        id: TransactionId,
        /// The id of its first attempt. The lower one goes first.
        ticket: TransactionId,
        lifetime_ms: u64,
    }
}

encoded! {
    pub(crate) enum Write {
        Put(value: Vec<u8>) = 0,
        Delete = 1,
        /// A delete on full disks, which drops the old versions too.
        Purge = 2,
    }
}

encoded! {
    /// Refuses the locks of higher tickets. Safety never depends on it.
    #[derive(Copy)]
    pub(crate) struct Claim {
        ticket: TransactionId,
        time_ms: u64,
    }
}

encoded! {
    /// A domain's counter, and its earlier values that sweeps go by.
    #[derive(Copy, Default)]
    pub(crate) struct Counter {
        current: Count,
        /// It becomes the target once it is as old as the retention.
        sample: Count,
        sampled_ms: u64,
        target: Count,
        /// When the sweeper last reported, if there is one.
        leased_ms: Option<u64>,
        /// The target of the last complete sweep.
        swept: Count,
    }
}

encoded! {
    /// Both fields only rise.
    #[derive(Copy, Default, PartialOrd, Ord)]
    pub(crate) struct Count {
        number: u64,
        borrowed_bytes: u64,
    }
}

impl History {
    pub(crate) fn versions(&self) -> impl Iterator<Item = Version> {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || Version::take(&mut rest))
    }

    pub(crate) fn at(&self, start: u64) -> Option<Version> {
        self.versions().take_while(|version| version.number <= start).last()
    }
}

impl Head {
    /// Whether replacing the newest version moves it to a row, along with the recent ones.
    pub(crate) fn is_full(&self) -> bool {
        self.recent.bytes.len() + self.newest.value.as_ref().map_or(0, Vec::len) > RECENT_BYTES_MAX
    }
}

impl Write {
    pub(crate) fn into_value(self) -> Option<Vec<u8>> {
        if let Write::Put(value) = self { Some(value) } else { None }
    }
}
