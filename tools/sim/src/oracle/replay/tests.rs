use logdrive::kv::{AnyCommand, Operation};

use super::*;
use crate::plan::inputs::{MachineKind, Profile};
use crate::workload::slots::{name, split_argument};

const LEFT: GroupId = GroupId(1);
const RIGHT: GroupId = GroupId(2);

fn state_of_right(replay: &mut Replay) -> Vec<u8> {
    let (mut view, mut state) = (replay.reference.freeze(1), Vec::new());
    while !replay.reference.write_view(&mut view, 1 << 20, &mut state) {}
    replay.reference.release(view);
    state
}

/// Splits, writes to the child, and merges it as it was before or after that write.
fn split_and_merge(is_stale: bool) -> CheckResult {
    let plan = Plan::with_dynamic_groups(Profile::Default, 1).with_machine(MachineKind::Kv);
    let mut replay = Replay::of_builtin(&Plan { groups: 1, ..plan }).expect("the plan has hash slots");
    replay.check_step(LEFT, 0, Step::Split(RIGHT, split_argument(0..16, 8)))?;
    let (stale, key, mut payload) = (state_of_right(&mut replay), name(8, "T0"), Vec::new());
    AnyCommand::Call { operation: Operation::SAdd, arguments: &[key.as_bytes(), b"a"] }.encode(&mut payload);
    replay.check_step(RIGHT, 0, Step::Command(LogIndex(5), Term(2), payload))?;
    let state = if is_stale { stale } else { state_of_right(&mut replay) };
    replay.check_step(LEFT, 0, Step::Merge(RIGHT, state))
}

#[test]
fn merge_that_loses_a_value_is_caught() {
    split_and_merge(false).unwrap();
    assert_eq!(split_and_merge(true).unwrap_err().assertion, "splits and merges keep every value");
}
