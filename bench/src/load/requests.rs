//! Which request a generator sends next.

use std::collections::BTreeSet;

use super::request::Operation;
use super::{KeyDistribution, Sampler, Workload, WriteKind};

pub(crate) struct RequestMix {
    pub(crate) sampler: Sampler,
    writes: WriteKind,
    reads_latest: bool,
    loaded: u64,
    /// Generators interleave their new keys: this one has number `offset` out of `stride`.
    offset: u64,
    stride: u64,
    inserts: u64,
    /// New keys that may not exist yet, by their position among this generator's.
    pending: BTreeSet<u64>,
}

impl RequestMix {
    /// `workload` is the share of generator `number`.
    pub(crate) fn new(workload: &Workload, number: u32, generators: u32) -> RequestMix {
        RequestMix {
            sampler: Sampler::new(workload),
            writes: workload.writes,
            reads_latest: workload.keys == KeyDistribution::Latest,
            loaded: workload.key_count,
            offset: number.into(),
            stride: generators.into(),
            inserts: 0,
            pending: BTreeSet::new(),
        }
    }

    pub(crate) fn next(&mut self) -> (Operation, u64) {
        if self.sampler.is_read() {
            return (Operation::Read, self.existing_key());
        }
        let bytes = self.sampler.value_bytes();
        match self.writes {
            WriteKind::Update => (Operation::Write { bytes }, self.existing_key()),
            WriteKind::ReadModifyWrite => (Operation::ReadToModify { bytes }, self.existing_key()),
            WriteKind::Insert => (Operation::Write { bytes }, self.insert()),
        }
    }

    /// The number of a new key.
    pub(super) fn insert(&mut self) -> u64 {
        self.pending.insert(self.inserts);
        self.inserts += 1;
        self.new_key(self.inserts - 1)
    }

    pub(crate) fn on_done(&mut self, kind: Operation, key: u64) {
        if key >= self.loaded && matches!(kind, Operation::Write { .. }) {
            self.pending.remove(&((key - self.loaded) / self.stride));
        }
    }

    /// No key that was written has this number or a higher one.
    pub(crate) fn keys_end(&self) -> u64 {
        self.loaded + self.inserts * self.stride
    }

    fn new_key(&self, position: u64) -> u64 {
        self.loaded + position * self.stride + self.offset
    }

    pub(super) fn existing_key(&mut self) -> u64 {
        let drawn = self.sampler.key();
        if !self.reads_latest {
            return drawn;
        }
        let inserted = self.pending.first().copied().unwrap_or(self.inserts);
        match drawn.checked_sub(inserted) {
            Some(older) => self.loaded - 1 - older,
            None => self.new_key(inserted - 1 - drawn),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{RunArgs, words};

    #[test]
    fn latest_reads_only_keys_whose_insert_was_acknowledged() {
        let arguments = RunArgs::from_options(&words("--ycsb d --key-count 100")).unwrap();
        let mut mix = RequestMix::new(&arguments.workload(), 1, 2);
        let (mut stored, mut in_flight, mut of_newest) = (Vec::from_iter(0..100), None, 0);
        for _ in 0..10_000 {
            let (kind, key) = mix.next();
            if kind == Operation::Read {
                assert!(stored.contains(&key), "{key}");
                of_newest += u32::from(stored.last() == Some(&key));
            } else if let Some(done) = in_flight.replace(key) {
                assert!(!stored.contains(&key) && key % 2 == 1 && key < mix.keys_end());
                mix.on_done(kind, done);
                stored.push(done);
            }
        }
        assert!((500..700).contains(&stored.len()) && of_newest > 1_500, "{} {of_newest}", stored.len());
    }
}
