//! Which neighbouring layers to compact into one.
//!
//! Levels would rewrite a large layer for each small one. Here many layers of about the same size go together, so a byte is written
//! again only when its layer grows several times larger. The price is more layers to read, and more dead rows while there is room.
//!
//! So reads ask for compactions too. Once they have spent as much on some layers as it costs to make one of them, that is done.

use std::ops::Range;

/// A compaction is due from this many layers on. A large store with room to spare waits for more.
pub(super) const LAYERS_DUE: usize = 10;
const LAYERS_DUE_MAX: usize = 18;
const INPUTS_MAX: usize = 24;
/// Beside a running compaction, fewer layers are not worth another.
const INPUTS_BESIDE_MIN: usize = 4;
/// Without room to spare, all layers are compacted once the newer ones reach the oldest one's size divided by this.
const TIGHT_DIVISOR: u64 = 4;
/// Deletions bring that forward, but not below this divisor: their rows may be far smaller than the average.
const DELETIONS_DIVISOR: u64 = 16;

/// What the choice needs to know of a layer.
#[derive(Clone, Copy)]
pub(super) struct Candidate {
    pub(super) bytes: u64,
    pub(super) entries: u64,
    pub(super) deletions: u64,
    /// What reads have spent on it, in bytes of a compaction.
    pub(super) read_cost: u64,
    /// It is neither damaged nor a part of a running compaction.
    pub(super) is_free: bool,
}

/// When a compaction is due, if there is room and the largest layer has this many `memtables`. More flushes than that would be mostly dead.
pub(super) fn layers_due(memtables: u64) -> usize {
    (memtables as usize).clamp(LAYERS_DUE, LAYERS_DUE_MAX)
}

/// Chooses among `layers`, newest first, some whose compaction `fits` the disk.
pub(super) fn choose(
    layers: &[Candidate],
    is_alone: bool,
    is_roomy: bool,
    fits: impl Fn(Range<usize>) -> bool,
) -> Option<Range<usize>> {
    let is_possible = |inputs: &Range<usize>| {
        inputs.len() <= INPUTS_MAX
            && layers[inputs.clone()].iter().all(|layer| layer.is_free)
            && fits(inputs.clone())
    };
    let ((oldest, newer), all) = (layers.split_last()?, 0..layers.len());
    // A deletion is small, but stands for a dead row.
    let weight =
        |layer: &Candidate| layer.bytes + 2 * layer.deletions * (oldest.bytes / oldest.entries.max(1));
    let limit = oldest.bytes / if is_roomy { 1 } else { TIGHT_DIVISOR };
    let is_paid = newer.iter().map(|layer| layer.bytes).sum::<u64>() >= oldest.bytes / DELETIONS_DIVISOR;
    if is_paid && newer.iter().map(weight).sum::<u64>() >= limit && is_possible(&all) {
        return Some(all);
    }
    let inputs_min = if is_alone { 2 } else { INPUTS_BESIDE_MIN };
    let choices = all.flat_map(|first| (first + inputs_min..=layers.len()).map(move |end| first..end));
    let rated = choices.filter(is_possible).map(|inputs| (gain(&layers[inputs.clone()]), inputs));
    rated.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, inputs)| inputs)
}

/// Chooses the most layers whose compaction reads have paid for. Each compaction costs `fixed_bytes` beside its size.
pub(super) fn choose_for_reads(
    layers: &[Candidate],
    fixed_bytes: u64,
    fits: impl Fn(Range<usize>) -> bool,
) -> Option<Range<usize>> {
    let is_paid = |inputs: &[Candidate]| {
        let costs = || inputs.iter().map(|layer| layer.read_cost);
        // Reads would still visit one layer.
        let saved = costs().sum::<u64>() - costs().max().unwrap_or(0);
        inputs.iter().all(|layer| layer.is_free)
            && saved >= fixed_bytes + inputs.iter().map(|layer| layer.bytes).sum::<u64>()
    };
    let of_length = |count| (count..=layers.len()).map(move |end| end - count..end);
    let mut choices = (2..=layers.len().min(INPUTS_MAX)).rev().flat_map(of_length);
    choices.find(|inputs| is_paid(&layers[inputs.clone()]) && fits(inputs.clone()))
}

/// How many times the layer of an average byte doubles.
fn gain(inputs: &[Candidate]) -> f64 {
    let sizes = || inputs.iter().map(|layer| layer.bytes.max(1) as f64);
    let total: f64 = sizes().sum();
    sizes().map(|bytes| bytes / total * (total / bytes).log2()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_deletions_do_not_keep_rewriting_large_values() {
        let queue =
            Candidate { bytes: 1 << 20, entries: 30_000, deletions: 15_000, read_cost: 0, is_free: true };
        for (values, inputs) in [(1000, 0..9), (100, 0..10)] {
            let mut layers = vec![queue; 9];
            layers.push(Candidate {
                bytes: values << 20,
                entries: values,
                deletions: 0,
                read_cost: 0,
                is_free: true,
            });
            assert_eq!(choose(&layers, true, true, |_| true), Some(inputs));
        }
    }

    #[test]
    fn uniform_overwrites_are_rewritten_a_few_times_at_any_size() {
        const FLUSH: u64 = 1 << 20;
        let layer = |bytes| Candidate { bytes, entries: bytes, deletions: 0, read_cost: 0, is_free: true };
        for (flushes_of_data, rewrites_max) in [(20, 1.1), (200, 2.4), (2000, 3.8)] {
            let (data, flushes) = (flushes_of_data * FLUSH, 6 * flushes_of_data);
            let (mut layers, mut written) = (vec![layer(data)], 0);
            for _ in 0..flushes {
                layers.insert(0, layer(FLUSH));
                if layers.len() >= layers_due(flushes_of_data) {
                    let inputs = choose(&layers, true, true, |_| true).unwrap();
                    let missed = layers[inputs.clone()].iter().map(|it| 1.0 - it.bytes as f64 / data as f64);
                    let bytes = (data as f64 * (1.0 - missed.product::<f64>())) as u64;
                    layers.splice(inputs, [layer(bytes)]);
                    written += bytes;
                }
                assert!(
                    layers.iter().map(|it| it.bytes).sum::<u64>() <= 2 * data + LAYERS_DUE_MAX as u64 * FLUSH
                );
            }
            let rewrites = written as f64 / (flushes * FLUSH) as f64;
            assert!(rewrites < rewrites_max, "{flushes_of_data}: {rewrites}");
        }
    }
}
