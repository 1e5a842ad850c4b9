//! Backups: each is a consistent cut, has every group, and has every key in exactly one of them.

use std::collections::BTreeMap;

use logdrive::maintenance::archive::ArchiveError;
use logdrive_shard::{GroupId, LogIndex};

use super::log_agreement::{AgreedLog, EntryDigest};
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::Nanos;
use crate::cluster::node::CoreAt;
use crate::machine::commands::Applied;
use crate::world::state::{Observer, TakenBackup, World};

/// Checks the cuts at the end of the run, when all their entries have been applied.
#[derive(Default)]
pub(super) struct BackupCuts {
    /// Where each operation was applied.
    places: BTreeMap<u64, (GroupId, LogIndex)>,
    cuts: Vec<BackupCut>,
}

struct BackupCut {
    number: u64,
    began: Nanos,
    ends: BTreeMap<GroupId, LogIndex>,
    removed: Vec<GroupId>,
}

impl BackupCuts {
    fn check_order(&self, world: &World, cut: &BackupCut) -> CheckResult {
        let (mut last_begun, mut first_left_out) = (None, None);
        for (&number, &(group, index)) in &self.places {
            let op = &world.client_history().ops[number as usize];
            let acknowledged = op.ended.filter(|_| op.answer.is_some_and(|answer| answer.is_ok()));
            match (cut.ends.get(&group), acknowledged) {
                (Some(end), _) if index <= *end => {
                    last_begun = last_begun.max(Some((op.begun, group, index)))
                }
                (None, _) if cut.removed.contains(&group) => {}
                (_, Some(at)) if first_left_out.is_none_or(|(first, _, _)| at < first) => {
                    first_left_out = Some((at, group, index));
                }
                _ => {}
            }
        }
        let Some((acknowledged, group, index)) = first_left_out else { return Ok(()) };
        let lacks = format!("backup {} lacks index {index}, acknowledged at {acknowledged:?}", cut.number);
        ensure(acknowledged.0 >= cut.began, "a backup has what was acknowledged before it", || lacks.clone())
            .and_then(|()| {
                let is_consistent = last_begun.is_none_or(|(begun, _, _)| begun <= acknowledged);
                ensure(is_consistent, "a backup is a consistent cut", || {
                    format!("{lacks}, but has {last_begun:?}")
                })
            })
            .map_err(|broken| broken.in_group(group))
    }
}

/// A child is in the backup if its parent has given up the keys, and only if no ancestor still has them. A merged group is in it
/// unless its successor has absorbed it.
fn check_owners(world: &World, cut: &BackupCut) -> CheckResult {
    let directory = &world.cluster.directory;
    // Whether the parent of a group has split it off; `None` if the parent is not in the backup.
    let is_split_off = |child: GroupId| {
        let end = cut.ends.get(&directory[child].parent?)?;
        Some(directory[child].cut_at.is_some_and(|split| split <= *end))
    };
    for group in directory.ids() {
        let mut line = std::iter::successors(Some(group), |group| directory[*group].parent);
        let has_one_owner = match cut.ends.contains_key(&group) {
            true => line.all(|group| is_split_off(group) != Some(false)),
            false => is_split_off(group) != Some(true) || cut.removed.contains(&group),
        };
        let is_absorbed = directory[group].successor.and_then(|(left, at)| Some(at <= *cut.ends.get(&left)?));
        let is_in_both = is_absorbed == Some(true) && cut.ends.contains_key(&group);
        let is_in_neither =
            is_absorbed == Some(false) && !cut.ends.contains_key(&group) && is_split_off(group) == Some(true);
        ensure(
            has_one_owner && !is_in_both && !is_in_neither,
            "a backup has each key in exactly one group",
            || format!("backup {} ends at {:?}; {:?}", cut.number, cut.ends, directory[group]),
        )
        .map_err(|broken| broken.in_group(group))?;
    }
    Ok(())
}

/// Checks that a backup's snapshots and entries are the committed ones, as far as those were seen on an undamaged disk.
pub(super) fn check_entries(logs: &BTreeMap<GroupId, AgreedLog>, backup: &TakenBackup) -> CheckResult {
    let unreadable =
        |error: ArchiveError| Violation::new("a backup can be stored and read", error.to_string());
    for group in backup.reader.groups() {
        let committed = |index| logs.get(&group.key.group).and_then(|log| log.committed(index));
        let differs =
            |what| Violation::new("a backup has the committed entries", what).in_group(group.key.group);
        for piece in &group.pieces {
            if committed(piece.end.index).is_some_and(|entry| entry.term != piece.end.term) {
                return Err(differs(format!("{piece:?}; committed: {:?}", committed(piece.end.index))));
            }
            let Some(entries) = piece.after.map(|_| backup.reader.entries(&group.key, piece)) else {
                continue;
            };
            let mut entries = entries.map_err(unreadable)?;
            while let Some(entry) = entries.next_entry().map_err(unreadable)? {
                let (index, term) = (entry.position.index, entry.position.term);
                let found = EntryDigest { term, kind: entry.kind, crc: crc32c::crc32c(entry.payload) };
                if committed(index).is_some_and(|committed| committed != found) {
                    return Err(differs(format!("{found:?} at {index}; committed: {:?}", committed(index))));
                }
            }
        }
    }
    Ok(())
}

impl Observer for BackupCuts {
    fn name(&self) -> &'static str {
        "backup cuts"
    }

    fn outlasts_recovery(&self) -> bool {
        true
    }

    fn interrupted(&mut self, world: &World) -> CheckResult {
        self.finished(world)
    }

    fn applied(&mut self, world: &World, _: CoreAt, applied: &Applied) -> CheckResult {
        if let Some(attempt) = applied.attempt.and_then(|at| world.client_history().attempts.get(at as usize))
        {
            self.places.entry(attempt.op).or_insert((applied.group, applied.index));
        }
        Ok(())
    }

    fn backed_up(&mut self, world: &World, backup: &TakenBackup) -> CheckResult {
        let (number, groups) = (backup.reader.info().number, backup.reader.groups());
        let ends: BTreeMap<_, _> = groups.iter().map(|group| (group.key.group, group.cut().index)).collect();
        let lacking =
            backup.expected.iter().find(|group| !ends.contains_key(group) && !backup.removed.contains(group));
        ensure(lacking.is_none(), "a backup has every group", || {
            format!("backup {number} lacks {lacking:?}")
        })?;
        // A recovery has given up writes, and may have undone splits and merges.
        if !world.cluster.disaster.has_struck {
            self.cuts.push(BackupCut { number, began: backup.began, ends, removed: backup.removed.clone() });
        }
        Ok(())
    }

    fn finished(&mut self, world: &World) -> CheckResult {
        std::mem::take(&mut self.cuts)
            .iter()
            .try_for_each(|cut| check_owners(world, cut).and_then(|()| self.check_order(world, cut)))
    }
}
