//! Bugs that logs and disks have shipped before, continued from `known_bugs.rs`: writes that overlap, directories that are not what they
//! were.

use std::collections::BTreeMap;

use crate::common::logs::{Log, append_each, new_log, reopen, seeded_log};
use crate::common::{Streams, payload, settle, small};
use logdrive_wal::{EntryHeader, OpenError, Options, SimDevice, StreamId, Ticket, Wal};

/// Tags of a stream's entries, by index.
fn tags(streams: &Streams) -> BTreeMap<u64, u64> {
    streams
        .entries
        .get(&1)
        .map_or_else(BTreeMap::new, |e| e.iter().map(|(i, (tag, ..))| (*i, *tag)).collect())
}

#[test]
fn truncation_overlapping_write_leaves_old_or_new_history() {
    let mut seen = BTreeMap::new();
    for seed in 0..120 {
        let (mut wal, device) = seeded_log(seed, small());
        let slot = wal.stream(StreamId(1));
        let mut now = 0;
        let put = |wal: &mut Log, index: u64, tag: u64| {
            wal.append(slot, EntryHeader { index, tag, note: 0 }, &payload(1, tag, 900)).unwrap();
        };
        put(&mut wal, 1, 1);
        put(&mut wal, 2, 1);
        settle(&mut wal, &mut now);
        wal.disk().hold();
        // Entries 3 to 6 are in flight when 4 is replaced, and the new 4 is in flight when 5 is appended.
        let histories = [vec![(3, 1), (4, 1), (5, 1), (6, 1)], vec![(4, 2)], vec![(5, 2)]];
        let mut model: BTreeMap<u64, u64> = [(1, 1), (2, 1)].into();
        let mut allowed = vec![model.clone()];
        for batch in &histories {
            for (index, tag) in batch {
                put(&mut wal, *index, *tag);
                model.split_off(index);
                model.insert(*index, *tag);
            }
            wal.submit(now);
            allowed.push(model.clone());
        }
        wal.disk().run_some(seed as usize % 4);
        wal.poll(now);
        let durable = wal.durable();
        let crash = wal.into_disk();
        drop(if seed % 2 == 0 { crash.power_loss() } else { crash.crash_kill() });
        let found = tags(&reopen(&device, small()).1);
        let history = allowed.iter().position(|model| *model == found);
        let history = history.unwrap_or_else(|| panic!("seed {seed}: {found:?} is no history"));
        assert!(history as u64 + 1 >= durable.0, "seed {seed}: {durable:?} was acknowledged");
        *seen.entry(history).or_insert(0) += 1;
    }
    assert_eq!(seen.len(), 4, "every history came up: {seen:?}");
}

#[test]
fn stale_write_completion_does_not_make_replacement_durable() {
    let (mut wal, device) = seeded_log(1, small());
    device.calm();
    let slot = wal.stream(StreamId(1));
    wal.disk().hold();
    let put = |wal: &mut Log, tag: u64| -> Ticket {
        let ticket = wal.append(slot, EntryHeader { index: 1, tag, note: 0 }, b"the same index").unwrap();
        wal.submit(tag);
        ticket
    };
    // Three times the same index; the third like the first.
    let tickets = [put(&mut wal, 1), put(&mut wal, 2), put(&mut wal, 1)];
    assert!(tickets[0] < tickets[1] && tickets[1] < tickets[2]);
    // The header of the segment is durable already: these are the three batches.
    assert_eq!(wal.disk().in_flight(), 3);
    assert!(wal.disk().run_at(2));
    wal.poll(4);
    assert_eq!(wal.durable(), Ticket(0), "the newest is complete, and nothing before it");
    assert!(wal.disk().run_at(0));
    wal.poll(5);
    assert_eq!(wal.durable(), tickets[0], "the oldest vouches for itself alone");
    let copy = wal.into_disk();
    drop(copy.power_loss());
    assert_eq!(tags(&reopen(&device, small()).1), [(1, 1)].into());
}

fn log_of(id: u64, entries: u64) -> (SimDevice, Streams) {
    let (mut wal, device) = new_log(Options { log_id: id, ..small() });
    let mut now = 0;
    let model = append_each(&mut wal, 1, 1..=entries, 4000, &mut now);
    wal.close(now + 1).unwrap();
    (device, model)
}

fn open_as(device: &SimDevice, id: u64) -> Result<Streams, OpenError> {
    let mut found = Streams::default();
    Wal::open(device.open().unwrap(), Options { log_id: id, ..small() }, 0, &mut found)?;
    Ok(found)
}

#[test]
fn directory_of_another_log_is_refused() {
    let (device, model) = log_of(5, 40);
    match open_as(&device, 6) {
        Err(OpenError::ForeignFile { why, .. }) => {
            assert!(why.contains("0x5") && why.contains("0x6"), "{why}")
        }
        other => panic!("{:?}", other.map(|_| ())),
    }
    assert_eq!(open_as(&device, 5).unwrap(), model);
}

#[test]
fn directory_with_missing_file_is_refused_or_reports_loss() {
    let (device, model) = log_of(5, 40);
    let count = model.entries[&1].len();
    let used = |bytes: &[u8]| bytes.get(4096..4100).is_some_and(|magic| magic == b"LDB2");
    let files: Vec<(String, bool)> = device
        .list()
        .into_iter()
        .filter(|(name, _)| name.ends_with(".seg"))
        .map(|(name, _)| (name.clone(), used(&device.read_file(&name).unwrap())))
        .collect();
    let newest = files.iter().rposition(|(_, used)| *used).unwrap();
    assert!(newest >= 2);
    for (number, (name, _)) in files.iter().enumerate() {
        let copy = device.copy(1);
        assert!(copy.remove(name));
        match open_as(&copy, 5) {
            Ok(found) => {
                assert!(number > newest, "without {name} the log opened");
                assert_eq!(found.entries[&1].len(), count, "without {name}, which was only prepared");
            }
            Err(OpenError::MissingSegment { segment }) => assert_eq!(segment, *name),
            Err(OpenError::Corrupt { .. }) => assert!(number < newest, "{name}"),
            Err(other) => panic!("{name}: {other}"),
        }
    }
}
