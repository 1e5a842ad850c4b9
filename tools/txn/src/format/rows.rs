//! The values of rows. The limits here decide what commands do, so they are part of the format.

use super::codec::{Codec, encoded};
use super::id::TransactionId;

pub(crate) const KEY_BYTES_MAX: usize = 1 << 10;
pub(crate) const VALUE_BYTES_MAX: usize = 256 << 10;
/// A key's rows cannot split.
pub(crate) const HISTORY_BYTES_MAX: u64 = 4 << 20;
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
        /// The size of the old versions, with their rows.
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
    pub(crate) struct Lock {
        owner: Owner,
        time_ms: u64,
        write: Write,
        /// Takes the room for the row of the version that a commit replaces.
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

impl Write {
    pub(crate) fn into_value(self) -> Option<Vec<u8>> {
        if let Write::Put(value) = self { Some(value) } else { None }
    }
}
