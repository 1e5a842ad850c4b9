//! What a stream stores besides its entries, and the encoding of that.

use super::id::Id;

/// The state of a whole stream.
#[derive(Clone, Copy, Default)]
pub(crate) struct Header {
    /// No entry has a higher id.
    pub(crate) last: Id,
    /// The highest id that XDEL has removed.
    pub(crate) deleted_max: Id,
    /// How many entries were ever added.
    pub(crate) added: i64,
    pub(crate) len: u64,
    pub(crate) groups: u64,
    /// The number of the next group.
    pub(super) next_group: u64,
}

/// A consumer group.
#[derive(Clone, Copy)]
pub(crate) struct Group {
    /// Stands for its name in the names of its consumers and pending entries.
    pub(super) number: u64,
    /// The last id delivered.
    pub(crate) last: Id,
    /// How many of all entries ever added come up to `last`, if that is known.
    pub(crate) read: Option<i64>,
    pub(crate) pending: u64,
    pub(crate) consumers: u64,
}

#[derive(Clone, Copy)]
pub(crate) struct Consumer {
    /// What the group's clock showed when it last received or claimed entries.
    pub(crate) seen: u64,
    pub(crate) pending: u64,
}

/// When an entry was last delivered, on the group's clock, and how often it was.
#[derive(Clone, Copy)]
pub(crate) struct Delivery {
    pub(crate) time: u64,
    pub(crate) count: u64,
}

impl Header {
    pub(super) const BYTES: usize = 64;

    pub(super) fn encode(&self) -> Vec<u8> {
        let counts = words([self.added.cast_unsigned(), self.len, self.groups, self.next_group]);
        [&self.last.to_bytes(), &self.deleted_max.to_bytes(), counts.as_flattened()].concat()
    }

    pub(super) fn decode(value: &[u8]) -> Header {
        let [millis, sequence, deleted_millis, deleted_sequence, added, len, groups, next_group] =
            read(value);
        let (last, deleted_max) = (Id::new(millis, sequence), Id::new(deleted_millis, deleted_sequence));
        Header { last, deleted_max, added: added.cast_signed(), len, groups, next_group }
    }
}

impl Group {
    pub(super) const BYTES: usize = 48;

    pub(super) fn encode(&self) -> [[u8; 8]; 6] {
        let read = self.read.unwrap_or(-1).cast_unsigned();
        words([self.number, self.last.millis(), self.last.sequence(), read, self.pending, self.consumers])
    }

    pub(super) fn decode(value: &[u8]) -> Group {
        let [number, millis, sequence, count, pending, consumers] = read(value);
        Group { number, last: Id::new(millis, sequence), read: i64::try_from(count).ok(), pending, consumers }
    }
}

impl Consumer {
    pub(super) const BYTES: usize = 16;

    pub(super) fn encode(&self) -> [[u8; 8]; 2] {
        words([self.seen, self.pending])
    }

    pub(super) fn decode(value: &[u8]) -> Consumer {
        let [seen, pending] = read(value);
        Consumer { seen, pending }
    }
}

impl Delivery {
    pub(super) const BYTES: usize = 16;

    /// The milliseconds since then.
    pub(crate) fn idle(&self, now: u64) -> u64 {
        now.saturating_sub(self.time)
    }

    pub(super) fn encode(&self) -> [[u8; 8]; 2] {
        words([self.time, self.count])
    }

    pub(super) fn decode(value: &[u8]) -> Delivery {
        let [time, count] = read(value);
        Delivery { time, count }
    }
}

fn words<const N: usize>(numbers: [u64; N]) -> [[u8; 8]; N] {
    numbers.map(u64::to_be_bytes)
}

/// The leading numbers of a value. Missing ones are 0.
fn read<const N: usize>(value: &[u8]) -> [u64; N] {
    let (words, _) = value.as_chunks();
    std::array::from_fn(|n| words.get(n).copied().map_or(0, u64::from_be_bytes))
}
