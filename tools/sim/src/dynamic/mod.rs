//! Runs in which groups are created, moved, split and removed.
//!
//! `operator` requests the operations, `directory` records what became of each group, and `range` is the state that splits.
//! `settle` says when the groups have come to rest. The checks are `oracle/group_lifecycle.rs` and `oracle/durable_groups.rs`.

#[path = "../cluster/directory.rs"]
pub(crate) mod directory;
#[path = "../workload/group_operator.rs"]
pub(crate) mod operator;
#[path = "../machine/range.rs"]
pub(crate) mod range;
#[path = "../oracle/remains.rs"]
mod settle;

use logdrive::api::TimingPreset;
use logdrive_shard::Random;

use crate::clock::MILLISECOND;
use crate::shape::Shape;

/// Adapts a run's parameters. Short timeouts fit whole lives of groups into a few seconds.
pub(crate) fn reshape(shape: &mut Shape, random: &mut Random) {
    let mut pick = |choices: &[u64]| choices[random.below(choices.len() as u64) as usize];
    shape.preset = TimingPreset::Lan;
    shape.patience = 10 * shape.election_base();
    shape.calm = pick(&[60, 150, 150, 400]) * MILLISECOND;
    shape.think = pick(&[100, 300, 600]) * MILLISECOND;
    shape.filler_bytes = shape.filler_bytes.min(9_000);
    shape.has_small_groups = pick(&[0, 0, 0, 1]) == 1;
}
