//! What the log has acknowledged, and the checks of a recovery against it.

use std::collections::{BTreeMap, VecDeque};

use logdrive_wal::{EntryHeader, SimDisk, StreamId, Ticket, Wal};

use crate::common::{Entry, Told, header};

/// Only this stream has large entries.
pub(super) const BULK: u64 = 1;

/// An entry depends only on its stream, index and term, so it can be checked and repaired without a copy.
pub(super) fn entry(stream: u64, index: u64, term: u64) -> (EntryHeader, Vec<u8>) {
    let words = if stream == BULK { (index + term) as usize * 157 % 750 } else { 1 };
    let header = EntryHeader { tag: header(index).tag + term, ..header(index) };
    (header, (stream ^ index ^ term << 32).to_le_bytes().repeat(words))
}

fn term_of(index: u64, (tag, ..): &Entry) -> u64 {
    tag - header(index).tag
}

/// Every state starts with these bytes, followed by its version number.
pub(super) const STATE_PREFIX: [u8; 4] = *b"vote";

pub(super) enum Write {
    /// Replaces the stream from `index` on.
    Entry {
        index: u64,
        term: u64,
    },
    Compact {
        index: u64,
    },
    /// Versions only grow.
    State {
        version: u64,
    },
}

/// The entries of one stream.
#[derive(Clone, Debug, Default)]
struct Entries {
    compacted: u64,
    /// By index.
    terms: BTreeMap<u64, u64>,
}

impl Entries {
    fn apply(&mut self, write: &Write) {
        match *write {
            Write::Entry { index, term } => {
                while self.terms.last_key_value().is_some_and(|(&last, _)| last >= index) {
                    self.terms.pop_last();
                }
                self.terms.insert(index, term);
            }
            Write::Compact { index } => {
                self.compacted = self.compacted.max(index);
                self.terms.retain(|&other, _| other > index);
            }
            Write::State { .. } => {}
        }
    }

    /// The first index at which a recovery differs from these entries without reporting it.
    fn first_difference(&self, found: &Found<'_>) -> Option<u64> {
        let last = self.terms.keys().next_back().map_or(self.compacted, |&last| last);
        // An opaque hole may hide a compaction, which loses nothing.
        if found.compacted > self.compacted || (found.compacted < self.compacted && !found.has_opaque_hole) {
            return Some(found.compacted);
        }
        let mut indexes = self.compacted + 1..(last.max(found.last) + 1).min(found.tainted_from);
        indexes.find(|&index| match found.term(index) {
            Some(term) => self.terms.get(&index) != Some(&term),
            None => index > last || !found.damaged.contains(&index),
        })
    }
}

/// What a recovery says about the entries of one stream.
struct Found<'a> {
    entries: &'a BTreeMap<u64, Entry>,
    compacted: u64,
    last: u64,
    /// Entries that were reported as damaged, and not replaced or repaired by a later record.
    damaged: Vec<u64>,
    /// Entries from here on may be missing or stale.
    tainted_from: u64,
    has_opaque_hole: bool,
}

impl<'a> Found<'a> {
    fn new(wal: &mut Wal<SimDisk>, recovered: &'a Told, id: u64) -> Found<'a> {
        static NONE: BTreeMap<u64, Entry> = BTreeMap::new();
        let slot = wal.stream(StreamId(id));
        let entries = recovered.streams.entries.get(&id);
        let is_unknown = recovered.unknown && entries.is_none() && version(recovered, id) == 0;
        let reports = || recovered.damaged.iter().filter(|report| report.0 == id);
        let taint = reports().find(|report| report.2 == u64::MAX).map_or(u64::MAX, |report| report.1);
        let damaged = wal.damaged_ranges(slot).iter().flat_map(|&(first, last)| first..=last);
        Found {
            entries: entries.unwrap_or(&NONE),
            compacted: wal.compacted(slot),
            damaged: damaged.filter(|index| reports().any(|r| (r.1..=r.2).contains(index))).collect(),
            last: last_index(wal, id),
            tainted_from: if is_unknown { 0 } else { taint },
            has_opaque_hole: recovered.unknown,
        }
    }

    fn term(&self, index: u64) -> Option<u64> {
        self.entries.get(&index).map(|entry| term_of(index, entry))
    }
}

#[derive(Default)]
struct Acknowledged {
    entries: Entries,
    version: u64,
    /// The first record of the state ends at or before this position.
    state_end: u64,
}

#[derive(Default)]
pub(super) struct Model {
    streams: BTreeMap<u64, Acknowledged>,
    pending: VecDeque<(Ticket, u64, Write)>,
    /// Other contents that a stream may have until the next write is acknowledged. An open on a full disk cannot
    /// make its end final, and a hole may become readable before its verdicts are durable.
    late: Vec<(u64, Entries)>,
}

fn version(recovered: &Told, stream: u64) -> u64 {
    let state = recovered.streams.states.get(&stream);
    state.map_or(0, |state| u64::from_le_bytes(state[STATE_PREFIX.len()..].try_into().unwrap()))
}

pub(super) fn last_index(wal: &mut Wal<SimDisk>, stream: u64) -> u64 {
    let slot = wal.stream(StreamId(stream));
    wal.entries(slot).map_or(wal.compacted(slot), |(_, last)| last)
}

impl Model {
    pub(super) fn on_write(&mut self, ticket: Ticket, stream: u64, write: Write) {
        self.pending.push_back((ticket, stream, write));
    }

    /// The term of an entry that was acknowledged and not replaced since.
    pub(super) fn term(&self, stream: u64, index: u64) -> Option<u64> {
        self.streams[&stream].entries.terms.get(&index).copied()
    }

    pub(super) fn on_durable(&mut self, durable: Ticket, end: u64) {
        while let Some((_, stream, write)) = self.pending.pop_front_if(|write| write.0 <= durable) {
            let stream = self.streams.entry(stream).or_default();
            self.late.clear();
            match write {
                Write::State { version } => (stream.version, stream.state_end) = (version, end),
                _ => stream.entries.apply(&write),
            }
        }
    }

    /// Checks a recovery. From then on, everything that it returned counts as acknowledged.
    pub(super) fn on_open(&mut self, wal: &mut Wal<SimDisk>, recovered: &Told, streams: &[u64]) {
        for &id in streams {
            self.streams.entry(id).or_default();
            let found = Found::new(wal, recovered, id);
            let mut entries = self.check_stream(id, &found, recovered);
            if wal.is_disk_full() {
                let outcomes: Vec<_> = self.outcomes(id).map(|entries| (id, entries)).collect();
                self.late.extend(outcomes);
            }
            if found.tainted_from < u64::MAX {
                self.late.push((id, entries.clone()));
            }
            entries.compacted = found.compacted;
            entries.terms.retain(|&index, _| index <= found.last);
            entries.terms.extend(found.entries.iter().map(|(&index, entry)| (index, term_of(index, entry))));
            let stream = self.streams.entry(id).or_default();
            stream.entries = entries;
            if stream.version != version(recovered, id) {
                (stream.version, stream.state_end) = (version(recovered, id), wal.durable_end());
            }
        }
        self.pending.clear();
        if !wal.is_disk_full() && recovered.is_calm() {
            self.late.clear();
        }
    }

    /// Every acknowledged entry and state is either returned intact or reported as lost, and no replaced entry
    /// comes back.
    pub(super) fn check_no_silent_loss(&self, wal: &mut Wal<SimDisk>, recovered: &Told) {
        for &id in self.streams.keys() {
            self.check_stream(id, &Found::new(wal, recovered, id), recovered);
        }
    }

    /// A stream must be the result of its acknowledged writes and a prefix of the others. Returns that result.
    fn check_stream(&self, id: u64, found: &Found<'_>, recovered: &Told) -> Entries {
        let (stream, version) = (&self.streams[&id], version(recovered, id));
        let is_unknown = recovered.unknown && !recovered.streams.entries.contains_key(&id) && version == 0;
        let is_reported = is_unknown || recovered.in_doubt.contains(&id);
        assert!(version >= stream.version || is_reported, "silent loss: the state of stream {id}");
        for (&index, returned) in found.entries {
            let (header, bytes) = entry(id, index, term_of(index, returned));
            assert!(
                *returned == (header.tag, header.note, bytes),
                "wrong bytes: entry {index} of stream {id}"
            );
            assert!(index <= found.last, "entry {index} of stream {id} was returned but is not in the log");
        }
        let late = self.late.iter().filter(|late| late.0 == id).map(|late| late.1.clone());
        let mut allowed = std::iter::once(stream.entries.clone()).chain(self.outcomes(id)).chain(late);
        allowed.find(|entries| entries.first_difference(found).is_none()).unwrap_or_else(|| {
            let terms: Vec<_> =
                found.entries.iter().map(|(&index, entry)| (index, term_of(index, entry))).collect();
            let Found { compacted, last, damaged, tainted_from, .. } = found;
            panic!(
                "silent loss or stale entry: stream {id} at {:?}\nacknowledged: {:?}\nrecovered: {terms:?}, \
                 compacted {compacted}, last {last}, damaged {damaged:?}, tainted from {tainted_from}",
                stream.entries.first_difference(found),
                stream.entries,
            )
        })
    }

    /// A stream's entries after each of its unacknowledged writes.
    fn outcomes(&self, id: u64) -> impl Iterator<Item = Entries> {
        let mut entries = None;
        self.pending.iter().filter(move |write| write.1 == id).map(move |(.., write)| {
            let entries = entries.get_or_insert_with(|| self.streams[&id].entries.clone());
            entries.apply(write);
            entries.clone()
        })
    }

    /// A state first written before `log_start` has two copies, so it survives one damaged block.
    pub(super) fn check_old_states(&self, recovered: &Told, log_start: u64) {
        for (&id, stream) in self.streams.iter().filter(|(_, stream)| stream.state_end <= log_start) {
            assert!(version(recovered, id) >= stream.version, "one block destroyed the state of stream {id}");
        }
    }
}
