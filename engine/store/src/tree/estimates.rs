//! The size and the middle of a span, from the indexes.

use super::lsm::Table;
use super::reading::FrozenTree;
use crate::StoreError;
use crate::keys::Span;
use crate::runs::Run;

/// The keys that each table and run proposes as the middle of a span.
const SAMPLES: usize = 32;

impl FrozenTree {
    fn tables_in(&self, span: &Span) -> impl Iterator<Item = &Table> {
        self.layers.iter().flat_map(|layer| layer.overlapping(span))
    }

    /// Estimates the size of a span, dead rows included, without reading them. Replicas differ in this.
    pub(crate) fn span_bytes(&self, span: &Span) -> Result<u64, StoreError> {
        let of_run = |run: &Run| {
            let rows = run.rank_of(&span.end).saturating_sub(run.rank_of(&span.start));
            (rows * run.row_bytes() / run.len().max(1)) as u64
        };
        let in_memory: u64 = self.runs.iter().map(of_run).sum();
        let stored: lsm_tree::Result<u64> = self.tables_in(span).map(|table| table.bytes_in(span)).sum();
        Ok(in_memory + stored.map_err(|error| self.origin.failed(error, &span.start, &span.end))?)
    }

    /// A key above the span's start that about halves [`FrozenTree::span_bytes`]. Its row may be dead.
    pub(crate) fn span_middle(&self, span: &Span) -> Result<Option<Vec<u8>>, StoreError> {
        let mut keys = Vec::new();
        for run in &self.runs {
            let ranks = run.rank_of(&span.start)..run.rank_of(&span.end);
            let places =
                ranks.clone().step_by(1 + ranks.len() / SAMPLES).filter_map(|rank| run.key_place(rank));
            keys.extend(places.map(|place| run.key(&place).to_vec()));
        }
        for table in self.tables_in(span) {
            let samples = table.samples(span, SAMPLES);
            keys.extend(samples.map_err(|error| self.origin.failed(error, table.first(), table.last()))?);
        }
        keys.retain(|key| *key > span.start);
        keys.sort_unstable();
        let (half, mut keys) = (self.span_bytes(span)? / 2, &keys[..]);
        while let (lower @ [.., key], upper) = keys.split_at(keys.len() / 2) {
            keys = if self.span_bytes(&(span.start.clone()..key.clone()))? < half { upper } else { lower };
        }
        Ok(keys.first().cloned())
    }
}
