//! Sharing, damage and pruning, on runs of entries. The tests of restores cover snapshots.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use logdrive_shard::{GroupId, LogEnd, LogIndex, Term};

use super::*;
use crate::wire::EntryKind;

const KEY: GroupKey = GroupKey { group: GroupId(1), origin: Vec::new() };

/// The last digit of `run` is the id of the data directory.
fn open(dir: &Path, run: u64) -> Result<Writer, ArchiveError> {
    let source =
        Source { cluster: 7, incarnations: vec![run % 10], runs: vec![run], level: 7, configured_groups: 1 };
    Writer::open(dir, source).map(Writer::without_syncs)
}

/// Backs up a log of `last` entries. Returns how many of them the directory lacked.
fn take(dir: &Path, run: u64, last: u64) -> u64 {
    let mut writer = open(dir, run).unwrap();
    let mut pieces = writer.held(&KEY, LogEnd { index: LogIndex(last), term: Term(1) });
    let after = pieces.last().map_or_else(LogEnd::default, |piece| piece.end);
    if after.index.0 < last {
        let mut run = writer.begin_entries(&KEY, after).unwrap();
        (after.index.0..last).for_each(|n| run.push(EntryKind::Payload, Term(1), &[n as u8]).unwrap());
        pieces.push(writer.end_entries(run).unwrap());
    }
    writer.add_group(KEY, pieces).unwrap();
    writer.finish(0).unwrap();
    last - after.index.0
}

fn last_file(dir: &Path, number: u64) -> PathBuf {
    let reader = Reader::open(dir, Some(number)).unwrap();
    reader.path(&KEY, reader.groups()[0].pieces.last().unwrap())
}

fn intact(dir: &Path) -> Vec<u64> {
    verify(dir, None, &mut |_, _| ()).unwrap().intact.iter().map(|backup| backup.number).collect()
}

fn keep_one(dir: &Path) -> Result<Pruned, ArchiveError> {
    prune(dir, NonZeroUsize::MIN, &mut |_, _| ())
}

#[test]
fn backups_share_files_only_within_one_history() {
    let dir = tempfile::tempdir().unwrap();
    let copied =
        [(1, 3), (1, 5), (1, 5), (2, 5)].map(|(incarnation, last)| take(dir.path(), incarnation, last));
    assert_eq!(copied, [3, 2, 0, 5], "a wiped cluster with the same id has other entries");
    assert_eq!(intact(dir.path()), [1, 2, 3, 4]);
}

#[test]
fn files_are_not_shared_once_all_nodes_have_restarted() {
    let dir = tempfile::tempdir().unwrap();
    assert_eq!([1, 11].map(|run| take(dir.path(), run, 3)), [3, 3], "they may have gone back to copies");
    assert_eq!(Reader::open(dir.path(), None).unwrap().info().number, 2);
}

#[test]
fn cluster_that_was_created_again_does_not_displace_the_old_backups() {
    let dir = tempfile::tempdir().unwrap();
    for run in [1, 2, 12] {
        take(dir.path(), run, 2);
    }
    keep_one(dir.path()).unwrap();
    assert_eq!(intact(dir.path()), [1, 3]);
    assert!(matches!(Reader::open(dir.path(), None), Err(ArchiveError::SeveralClusters { .. })));
}

#[test]
fn prune_spares_the_files_of_an_interrupted_backup() {
    let dir = tempfile::tempdir().unwrap();
    take(dir.path(), 1, 2);
    take(dir.path(), 1, 4);
    std::fs::remove_file(dir.path().join("backup-000002.manifest")).unwrap();
    let first = std::fs::File::open(dir.path().join("backup-000001.manifest")).unwrap();
    first.set_modified(std::time::UNIX_EPOCH).unwrap();
    keep_one(dir.path()).unwrap();
    assert_eq!(take(dir.path(), 1, 4), 0);
}

#[test]
fn every_changed_or_missing_byte_is_found() {
    let dir = tempfile::tempdir().unwrap();
    take(dir.path(), 1, 2);
    take(dir.path(), 1, 4);
    for path in [last_file(dir.path(), 2), dir.path().join("backup-000002.manifest")] {
        let bytes = std::fs::read(&path).unwrap();
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1 << (at % 8);
            for damaged in [&changed, &bytes[..at]] {
                std::fs::write(&path, damaged).unwrap();
                assert_eq!(intact(dir.path()), [1], "byte {at} of {}", path.display());
            }
        }
        std::fs::write(&path, bytes).unwrap();
    }
}

#[test]
fn next_backup_does_not_build_on_a_damaged_file() {
    let dir = tempfile::tempdir().unwrap();
    take(dir.path(), 1, 2);
    std::fs::write(last_file(dir.path(), 1), "damaged").unwrap();
    assert_eq!(take(dir.path(), 1, 3), 3);
    assert_eq!(intact(dir.path()), [2]);
}

#[test]
fn prune_keeps_shared_files_and_refuses_to_keep_only_damage() {
    let dir = tempfile::tempdir().unwrap();
    for (incarnation, last) in [(1, 2), (11, 2), (11, 4)] {
        take(dir.path(), incarnation, last);
    }
    let path = last_file(dir.path(), 3);
    let bytes = std::fs::read(&path).unwrap();
    std::fs::remove_file(&path).unwrap();
    assert!(matches!(keep_one(dir.path()), Err(ArchiveError::BadFile { flaw: Flaw::Missing, .. })));
    assert_eq!(intact(dir.path()), [1, 2]);
    std::fs::write(&path, bytes).unwrap();
    let pruned = keep_one(dir.path()).unwrap();
    assert_eq!((pruned.removed.len(), pruned.files), (2, 1));
    assert_eq!(intact(dir.path()), [3]);
}

#[test]
fn prune_and_second_writer_are_locked_out() {
    let dir = tempfile::tempdir().unwrap();
    take(dir.path(), 1, 1);
    let reader = Reader::open(dir.path(), None).unwrap();
    assert!(matches!(keep_one(dir.path()), Err(ArchiveError::Locked { .. })));
    drop(reader);
    let _writer = open(dir.path(), 1).unwrap();
    assert!(matches!(open(dir.path(), 1), Err(ArchiveError::Locked { .. })));
    assert!(matches!(keep_one(dir.path()), Err(ArchiveError::Locked { .. })));
}

/// Adds a backup of an empty group.
fn take_with(
    dir: &Path,
    completeness: Completeness,
    recoveries: &[u64],
    end: Option<&[u8]>,
) -> Result<BackupInfo, ArchiveError> {
    let span =
        crate::wire::maintenance::common::Span { end: end.map(Into::into), next: 2, ..Default::default() };
    let mut writer = open(dir, 1)?;
    writer.add_group(KEY, Vec::new())?;
    writer.describe_cut(
        7,
        Proof {
            completeness,
            recoveries: recoveries.into(),
            spans: [(KEY.group, span)].into(),
            ..Proof::default()
        },
    );
    writer.finish(0)
}

#[test]
fn prune_keeps_the_last_complete_backup_of_each_history_until_it_is_named() {
    use Completeness::{Keys, Partial};
    let dir = tempfile::tempdir().unwrap();
    let is_doubtful = || matches!(Reader::open(dir.path(), None), Err(ArchiveError::NewestIsDoubtful { .. }));
    for (completeness, recoveries) in
        [(Keys, &[][..]), (Keys, &[]), (Partial, &[5]), (Keys, &[5]), (Keys, &[5]), (Partial, &[5])]
    {
        take_with(dir.path(), completeness, recoveries, None).unwrap();
        assert_eq!(is_doubtful(), completeness == Partial);
    }
    keep_one(dir.path()).unwrap();
    assert_eq!(intact(dir.path()), [2, 5, 6]);
    // A node that was left out continues the first history.
    take_with(dir.path(), Keys, &[], None).unwrap();
    keep_one(dir.path()).unwrap();
    assert!(is_doubtful() && intact(dir.path()) == [5, 6, 7]);
    prune_with(dir.path(), &PruneOptions { drop: vec![6, 7], ..PruneOptions::default() }, &mut |_, _| ())
        .unwrap();
    assert_eq!(Reader::open(dir.path(), None).unwrap().info().recoveries, [5]);
}

#[test]
fn backup_of_nodes_that_were_left_out_displaces_only_its_like() {
    let dir = tempfile::tempdir().unwrap();
    for is_left_out in [false, true, true] {
        let mut writer = open(dir.path(), 1).unwrap();
        writer.add_group(KEY, Vec::new()).unwrap();
        writer.describe_cut(7, Proof { is_left_out, ..Proof::default() });
        writer.finish(0).unwrap();
    }
    keep_one(dir.path()).unwrap();
    assert_eq!(intact(dir.path()), [1, 3]);
    assert!(matches!(Reader::open(dir.path(), None), Err(ArchiveError::NewestIsDoubtful { .. })));
}

#[test]
fn manifest_with_a_gap_cannot_claim_to_be_complete() {
    let dir = tempfile::tempdir().unwrap();
    assert!(matches!(
        take_with(dir.path(), Completeness::Keys, &[], Some(b"m")),
        Err(ArchiveError::BadPieces { .. })
    ));
    take_with(dir.path(), Completeness::Partial, &[], Some(b"m")).unwrap();
    let path = dir.path().join("backup-000001.manifest");
    let body = std::fs::read_to_string(&path).unwrap().split_once('\n').unwrap().1.replace("partial", "keys");
    std::fs::write(&path, format!("logdrive-backup 2 {:08x}\n{body}", crc32c::crc32c(body.as_bytes())))
        .unwrap();
    let verified = verify(dir.path(), None, &mut |_, _| ()).unwrap();
    assert!(
        verified.bad_files[0].flaw.to_string().contains("group 2: no group has its keys"),
        "{verified:?}"
    );
}

#[test]
fn gap_before_the_first_key_must_be_on_purpose() {
    let dir = tempfile::tempdir().unwrap();
    let span = crate::wire::maintenance::common::Span { start: b"m".into(), ..Default::default() };
    let mut writer = open(dir.path(), 1).unwrap();
    writer.add_group(KEY, Vec::new()).unwrap();
    let (completeness, spans) = (Completeness::Keys, [(KEY.group, span)].into());
    writer.describe_cut(7, Proof { completeness, spans, without_first_keys: vec![1], ..Proof::default() });
    writer.finish(0).unwrap();
    assert_eq!(intact(dir.path()), [1]);
    let path = dir.path().join("backup-000001.manifest");
    let text = std::fs::read_to_string(&path).unwrap();
    let body = text.split_once('\n').unwrap().1.replace(r#""without_first_keys":[1],"#, "");
    std::fs::write(&path, format!("logdrive-backup 2 {:08x}\n{body}", crc32c::crc32c(body.as_bytes())))
        .unwrap();
    let verified = verify(dir.path(), None, &mut |_, _| ()).unwrap();
    assert!(
        verified.bad_files[0].flaw.to_string().contains("group 1: no group has its keys"),
        "{verified:?}"
    );
}

#[test]
fn leftovers_go_on_request_even_without_any_backup() {
    let dir = tempfile::tempdir().unwrap();
    take(dir.path(), 1, 2);
    std::fs::remove_file(dir.path().join("backup-000001.manifest")).unwrap();
    let options = PruneOptions { removes_leftovers: true, ..PruneOptions::default() };
    assert_eq!(prune_with(dir.path(), &options, &mut |_, _| ()).unwrap().files, 1);
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2, "only the locks are left");
}
