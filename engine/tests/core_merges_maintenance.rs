//! Backups and forced recoveries before, during and after a merge. The groups are those of `core_merges`.

use std::ops::ControlFlow;

use logdrive::api::{Error, MergeRefusal};
use logdrive::core::Event;
use logdrive::maintenance::archive::Reader;
use logdrive::maintenance::{BackupOptions, RecoverOptions, RecoveryPlan, backup, plan_recovery, recover};
use logdrive::wire::EntryKind;
use logdrive_shard::{GroupId, Intent, Membership, NodeId, SessionOp};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, ms};

use crate::core_merges::{
    MOVED, assert_apart, assert_merged, halves, hide_from_3, in_memory, reach, settle, setups,
};

#[test]
fn backup_at_any_step_has_each_key_in_one_group() {
    for (group, step) in [(10, "PrepareMerge"), (11, "Freeze"), (10, "Absorb"), (11, "Merged")] {
        let ([setup, _], dir) = (setups(3), tempfile::tempdir().unwrap());
        let mut cluster = halves(setup);
        // This keeps the merge from getting past its preparation during the backup.
        let is_early = step == "PrepareMerge" || step == "Freeze";
        cluster.begin(1, 10, merge(11));
        reach(&mut cluster, 2, group, step);
        if is_early {
            cluster.set_delay(2, 1, ms(60));
            cluster.set_delay(3, 1, ms(60));
        }
        let mut options = BackupOptions::default();
        (options.patience, options.skips_syncs) = (ms(5_000), true);
        backup(&mut cluster.transport(), dir.path(), &options, &mut |_| ControlFlow::Continue(())).unwrap();

        let reader = Reader::open(dir.path(), None).unwrap();
        let of = |id| reader.groups().iter().find(|backup| backup.key.group == GroupId(id));
        let (left, mut has_absorbed) = (of(10).unwrap(), false);
        for run in left.pieces.iter().filter(|piece| piece.after.is_some()) {
            let mut entries = reader.entries(&left.key, run).unwrap();
            while let Some(entry) = entries.next_entry().unwrap() {
                has_absorbed |= entry.kind == EntryKind::Config
                    && matches!(
                        Membership::decode(entry.payload).unwrap().intent(),
                        Some(Intent::Absorb { .. })
                    );
            }
        }
        assert_ne!(has_absorbed, of(11).is_some(), "{step}");
        assert!(has_absorbed || is_early, "{step}");
    }
}

/// Destroys nodes 1 and 2, and recovers from node 3.
fn recover_from_3(cluster: &mut Cluster) -> RecoveryPlan {
    cluster.kill_each([1, 2]);
    if !cluster.is_up(3) {
        cluster.start(3);
    }
    cluster.run_for(ms(3_000));
    let options = RecoverOptions::new(&[NodeId(1), NodeId(2)]);
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    recover(&mut cluster.transport(), &options, &plan).unwrap()
}

#[test]
fn recovery_before_the_absorbing_entry_keeps_both_groups() {
    for ((group, step), setup) in [(11, "Freeze"), (10, "CommitMerge")].into_iter().zip(setups(3)) {
        let mut cluster = halves(setup);
        cluster.begin(1, 10, merge(11));
        reach(&mut cluster, 3, group, step);
        assert_eq!(recover_from_3(&mut cluster).without_survivor, []);
        assert_apart(&mut cluster);
        cluster.must_operate(10, merge(11));
        assert_merged(&mut cluster, 2);
    }
}

#[test]
fn recovery_after_the_absorbing_entry_ends_the_right_group() {
    for mut cluster in setups(3).map(halves) {
        cluster.begin(1, 10, merge(11));
        reach(&mut cluster, 3, 10, "Absorb");
        assert_eq!(recover_from_3(&mut cluster).without_survivor, []);
        assert_merged(&mut cluster, 2);
    }
}

/// Node 3 misses the right group's log, so only its replica of the left group says what has happened.
#[test]
fn recovery_ends_a_right_group_whose_survivor_has_missed_the_merge() {
    for mut cluster in setups(3).map(halves) {
        hide_from_3(&mut cluster, 11);
        cluster.must_operate(10, merge(11));
        cluster.put(10, 9);
        cluster.run_for(ms(100));
        assert_eq!((cluster.intent(3, 10), cluster.intent(3, 11)), (None, None));
        recover_from_3(&mut cluster);
        assert_merged(&mut cluster, 3);
    }
}

#[test]
fn recovery_revives_a_merged_group_whose_state_no_survivor_has_absorbed() {
    let mut cluster = halves(in_memory(3));
    hide_from_3(&mut cluster, 10);
    cluster.must_operate(10, merge(11));
    reach(&mut cluster, 3, 11, "Merged");
    assert_eq!(cluster.count(11, 9), Err(MOVED));
    assert_eq!(recover_from_3(&mut cluster).without_survivor, []);
    assert_apart(&mut cluster);
}

#[test]
fn recovery_reports_a_removed_group_whose_state_no_survivor_has_absorbed() {
    let mut cluster = halves(in_memory(3));
    hide_from_3(&mut cluster, 10);
    cluster.must_operate(10, merge(11));
    cluster.run_until(ms(10_000), |cluster| cluster.hosts(11).is_empty());
    assert_eq!(recover_from_3(&mut cluster).without_survivor, [GroupId(11)]);
    settle(&mut cluster, 10);
    assert_eq!(cluster.count(10, 9), Err(Error::Moved { group: GroupId(11) }));
}

#[test]
fn recovery_reports_a_merged_group_of_which_only_a_later_child_has_a_part() {
    let mut cluster = halves(in_memory(4));
    cluster.kill(3);
    cluster.must_operate(10, merge(11));
    cluster.must_operate(10, split(12, 20));
    cluster.must_operate(12, move_to(&[4]));
    cluster.kill_each([1, 2]);
    cluster.start(3);
    cluster.run_for(ms(3_000));
    let mut options = RecoverOptions::new(&[NodeId(1), NodeId(2)]);
    options.split_argument = Box::new(|_, _, _| Some(vec![20]));
    let plan = plan_recovery(&mut cluster.transport(), &options).unwrap();
    assert_eq!(plan.without_survivor, [GroupId(11)]);
    recover(&mut cluster.transport(), &options, &plan).unwrap();
    cluster.run_until(ms(10_000), |cluster| cluster.hosts(11).is_empty());
    let token = cluster.begin_put(3, 11, 9);
    assert_eq!(cluster.wait(3, token).result, Err(Error::NoSuchGroup), "no group has the key");
}

#[test]
fn group_that_alone_has_a_new_history_is_not_absorbed_at_level_6() {
    let mut cluster = halves(in_memory(3));
    cluster.must_operate(10, move_to(&[3]));
    recover_from_3(&mut cluster);
    settle(&mut cluster, 11);
    let result = cluster.operate(3, 10, merge(11));
    assert_eq!(result, Err(Error::MergeRefused { why: MergeRefusal::OtherHistory }));
    assert_apart(&mut cluster);
}

#[test]
fn session_that_a_recovery_has_ended_does_not_return_with_a_merge() {
    let mut cluster = Cluster::with_group(in_memory(3));
    let session = cluster.in_session(10, SessionOp::Open).unwrap();
    cluster.must_operate(10, split(11, 5));
    let command = SessionOp::Command { session, sequence: 1, answered_below: 1, command: b"#\x02" };
    let run = |cluster: &mut Cluster| {
        let call = |port, token| Event::Session { port, token, slot: by_id(10), op: command };
        cluster.call_leader(10, call).result
    };
    run(&mut cluster).unwrap();
    cluster.must_operate(11, move_to(&[3]));
    recover_from_3(&mut cluster);
    cluster.must_operate(10, merge(11));
    assert!(matches!(run(&mut cluster), Err(Error::UnknownSession { .. })));
    assert_eq!(cluster.count(10, 2), Ok(1));
}
