//! Simulates a power loss on each core at the end of the run, and compares the result of real recovery with
//! the durability model.

use std::collections::BTreeMap;

use logdrive_shard::GroupId;
use logdrive_wal::{EntryHeader, Recovery, StreamId, Wal};

use super::durable_core::DurableCore;
use super::durable_member::{DurableMember, life_of, stream_of};
use crate::check::{CheckResult, Violation, ensure};
use crate::cluster::disk::WatchedDisk;
use crate::cluster::node::CoreAt;
use crate::machine::journal::lock;
use crate::world::state::World;

/// The records that recovery reports.
#[derive(Default)]
struct RecoveredRecords {
    /// By stream and index: term and checksum.
    entries: BTreeMap<(u64, u64), (u64, u32)>,
    /// The compacted index of each stream.
    compacted: BTreeMap<u64, u64>,
    damaged: bool,
}

impl Recovery for RecoveredRecords {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        let from = (stream.0, header.index);
        let behind = self.entries.range(from..=(stream.0, u64::MAX)).map(|(at, _)| *at);
        for at in behind.collect::<Vec<_>>() {
            self.entries.remove(&at);
        }
        self.entries.insert(from, (header.tag, crc32c::crc32c(payload)));
    }

    fn state(&mut self, _: StreamId, _: &[u8]) {}

    fn compacted(&mut self, stream: StreamId, index: u64) {
        let given_up = (stream.0, 0)..=(stream.0, index);
        let old: Vec<_> = self.entries.range(given_up).map(|(at, _)| *at).collect();
        for at in old {
            self.entries.remove(&at);
        }
        let compacted = self.compacted.entry(stream.0).or_default();
        *compacted = index.max(*compacted);
    }

    fn damaged(&mut self, _: StreamId, _: u64, _: u64) {
        self.damaged = true;
    }
}

/// Checks a core whose disk can be trusted.
pub(super) fn check(core: &DurableCore, world: &World, at: CoreAt) -> CheckResult {
    let device = world.device(at).copy(1);
    device.calm();
    device.power_loss();
    let unreadable = |error: String| Violation::new("the log opens after a power loss", error);
    let disk = device.open().map_err(|error| unreadable(error.to_string()))?;
    let mut recovered = RecoveredRecords::default();
    let options = logdrive_wal::Options { log_id: 0, ..world.settings().wal.clone() };
    // This disk type is the cores', so the log is compiled only once.
    let log = Wal::open(WatchedDisk::new(disk, None), options, world.now(), &mut recovered);
    drop(log.map_err(|error| unreadable(error.to_string()))?);
    let registry = &world.cluster.nodes[world.node_of(at)].registry;
    for (group, member) in &core.members {
        let replica = world.core(at).and_then(|core| Some((core, core.slot_of(*group)?)));
        // With rows, the entries stay until their space is wanted, so that a repaired store can replay them.
        if replica.is_none() && !lock(&world.cluster.nodes[world.node_of(at)].journal).forks_in_place {
            let left = recovered.entries.keys().find(|(stream, _)| life_of(*stream).0 == *group);
            ensure(left.is_none(), "the log keeps no entry of a group that left", || format!("{left:x?}"))
                .map_err(|broken| broken.in_group(*group))?;
        }
        if !member.has_replica && registry.has_ended(*group) {
            // Its records may go.
            continue;
        }
        // A compaction may be durable before the log sees its completion.
        let cut = replica.map_or(0, |(core, slot)| core.snapshot_status(slot).log_first.0.saturating_sub(1));
        compare(*group, member, &recovered, cut).map_err(|broken| broken.in_group(*group))?;
    }
    Ok(())
}

/// `cut` is the index up to which the core considers the log compacted.
fn compare(group: GroupId, member: &DurableMember, recovered: &RecoveredRecords, cut: u64) -> CheckResult {
    let stream = stream_of(group, member.life());
    let cut = cut.min(recovered.compacted.get(&stream).copied().unwrap_or(0));
    for (index, entry) in member.entries().filter(|(index, _)| index.0 > cut) {
        let found = recovered.entries.get(&(stream, index.0)).copied();
        let same = found == Some((entry.term.0, entry.crc)) || recovered.damaged;
        ensure(same, "durable entries survive a power loss", || {
            let there: Vec<u64> =
                recovered.entries.range((stream, 0)..=(stream, u64::MAX)).map(|(at, _)| at.1).collect();
            let given_up = recovered.compacted.get(&stream);
            format!(
                "{entry:?} at {index} was durable, recovered {found:?}; compacted to {given_up:?}, log holds {:?} to {:?}",
                there.first(),
                there.last()
            )
        })?;
    }
    // In an empty log, only the compaction record gives the next index.
    let (last, given_up) = (member.log_last().0, recovered.compacted.get(&stream).copied().unwrap_or(0));
    let is_known = member.entries().next().is_some() || given_up == last || recovered.damaged;
    ensure(is_known, "the compacted index survives a power loss", || {
        format!("compacted to {last}, recovered {given_up}")
    })?;
    let before = recovered.entries.range((stream, 0)..=(stream, member.compacted())).next();
    ensure(before.is_none() || recovered.damaged, "compacted entries do not reappear", || {
        format!("{before:?} at or before {}", member.compacted())
    })?;
    let behind = (stream, member.log_last().next().0)..=(stream, u64::MAX);
    let more = recovered.entries.range(behind).next();
    ensure(more.is_none(), "only durable entries are recovered", || {
        format!("{more:?} after {}", member.log_last())
    })
}

#[cfg(test)]
mod tests {
    use super::super::durable_member::tests::member;
    use super::super::log_agreement::AgreedLog;
    use super::*;

    #[test]
    fn detects_missing_or_extra_data_after_crash() {
        let member = member(&mut AgreedLog::default(), &[1, 1, 2]);
        let mut recovered = RecoveredRecords::default();
        for (index, term) in [(1, 1), (2, 1), (3, 2)] {
            recovered.entries.insert((5, index), (term, index as u32));
        }
        compare(GroupId(5), &member, &recovered, 0).unwrap();
        recovered.entries.insert((5, 4), (2, 4));
        let broken = compare(GroupId(5), &member, &recovered, 0).unwrap_err();
        assert_eq!(broken.assertion, "only durable entries are recovered");
        recovered.entries.remove(&(5, 4));
        recovered.entries.remove(&(5, 2));
        let broken = compare(GroupId(5), &member, &recovered, 0).unwrap_err();
        assert_eq!(broken.assertion, "durable entries survive a power loss");
        recovered.entries.remove(&(5, 1));
        recovered.compacted(StreamId(5), 2);
        compare(GroupId(5), &member, &recovered, 0).unwrap_err();
        compare(GroupId(5), &member, &recovered, 2).unwrap();
    }

    #[test]
    fn detects_resurrected_entries_and_lost_compaction() {
        let mut agreed = AgreedLog::default();
        let mut member = member(&mut agreed, &[1, 1]);
        let compacted = |index| logdrive_wal::offline::Record {
            lsn: 900,
            kind: logdrive_wal::offline::RecordKind::Compacted,
            stream: 5,
            index,
            tag: 0,
            note: 0,
            payload: &[],
        };
        member.take(&mut agreed, 0, &compacted(1)).unwrap();
        let mut recovered = RecoveredRecords::default();
        recovered.entries.insert((5, 2), (1, 2));
        compare(GroupId(5), &member, &recovered, 0).unwrap();
        recovered.entries.insert((5, 1), (1, 1));
        let broken = compare(GroupId(5), &member, &recovered, 0).unwrap_err();
        assert_eq!(broken.assertion, "compacted entries do not reappear");
        member.take(&mut agreed, 0, &compacted(2)).unwrap();
        recovered.entries.clear();
        let broken = compare(GroupId(5), &member, &recovered, 0).unwrap_err();
        assert_eq!(broken.assertion, "the compacted index survives a power loss");
        recovered.compacted(StreamId(5), 2);
        compare(GroupId(5), &member, &recovered, 0).unwrap();
    }
}
