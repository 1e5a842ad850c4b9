//! Round trips at all lengths, retention and refusals.

use logdrive::snapshot::{BeginError, Compression, SnapshotFileSettings, SnapshotStore};
use logdrive_shard::{GroupId, LogIndex, Moment, Term};

use super::common::{Bench, meta, settings, sim, state};

fn name_count(bench: &mut Bench<logdrive_wal::SimDisk>) -> usize {
    bench.store.disk().device().list().len()
}

#[test]
fn snapshots_of_any_length_round_trip_after_reopen() {
    for compression in [Compression::Off, Compression::Lz4] {
        // Lengths around chunk boundaries. A chunk holds 4064 bytes.
        let first = 4064 - meta(3, 90).sessions.len();
        for len in [0, 1, first - 1, first, first + 1, first + 4063, first + 4064, 70_000, 500_000] {
            let mut bench =
                Bench::open(sim(len as u64 + 1), SnapshotFileSettings { compression, ..settings() });
            let mut content = state(3, 90, len);
            // The half that compresses well.
            content[len / 2..].fill(7);
            let id = bench.write(meta(3, 90), &content).unwrap();
            bench.settle();
            let device = bench.store.close().device();
            let mut bench = Bench::open(device.open().unwrap(), settings());
            let header = bench.store.newest(GroupId(3), 0).unwrap().unwrap().clone();
            assert_eq!((header.id, header.index, header.term), (id, LogIndex(90), Term(7)));
            assert_eq!(
                (header.membership_index, &header.membership),
                (LogIndex(45), &meta(3, 90).membership)
            );
            assert_eq!(bench.read(id).unwrap(), (meta(3, 90).sessions, content), "{compression:?} {len}");
            if compression == Compression::Lz4 && len == 500_000 {
                assert!(header.file_bytes() < 300_000, "half of it compresses: {}", header.file_bytes());
            }
        }
    }
}

#[test]
fn empty_snapshot_is_valid() {
    let mut bench = Bench::open(sim(1), settings());
    let id =
        bench.write(logdrive::snapshot::SnapshotMeta { sessions: Vec::new(), ..meta(1, 1) }, &[]).unwrap();
    assert_eq!(bench.store.header(id).unwrap().file_bytes(), 4096);
    assert_eq!(bench.read(id).unwrap(), (Vec::new(), Vec::new()));
}

#[test]
fn old_snapshots_are_pruned_to_limit_once_newer_is_durable() {
    for kept in 0..3_u32 {
        let mut bench = Bench::open(sim(9), SnapshotFileSettings { snapshots_kept: kept, ..settings() });
        for index in 1..=5 {
            bench.write(meta(1, index * 10), &state(1, index * 10, 10_000)).unwrap();
            bench.write(meta(2, index * 10), &state(2, index * 10, 10_000)).unwrap();
        }
        bench.settle();
        assert_eq!(name_count(&mut bench), 2 * (kept as usize + 1));
        let left: Vec<u64> =
            bench.store.snapshots().filter(|h| h.group == GroupId(1)).map(|h| h.index.0).collect();
        assert_eq!(left, (0..=u64::from(kept)).rev().map(|n| 50 - 10 * n).collect::<Vec<_>>());
    }
}

#[test]
fn new_group_life_does_not_see_old_snapshots() {
    let mut bench = Bench::open(sim(2), settings());
    bench.write(meta(1, 500), &state(1, 500, 5000)).unwrap();
    assert!(bench.store.newest(GroupId(1), 1).unwrap().is_none());
    let new = logdrive::snapshot::SnapshotMeta { life: 1, ..meta(1, 3) };
    let id = bench.write(new, &state(1, 3, 5000)).unwrap();
    assert_eq!(bench.store.newest(GroupId(1), 1).unwrap().unwrap().id, id);
    bench.store.forget(GroupId(1), 0);
    bench.settle();
    assert_eq!(name_count(&mut bench), 1);
    assert!(bench.store.newest(GroupId(1), 0).unwrap().is_none());
    assert_eq!(bench.read(id).unwrap().1, state(1, 3, 5000));
}

#[test]
fn writes_run_concurrently_and_limit_errors_name_the_setting() {
    let mut bench = Bench::open(sim(3), SnapshotFileSettings { writes_max: 3, reads_max: 1, ..settings() });
    let writes: Vec<_> = (1..=3).map(|group| bench.store.begin_write(meta(group, 10), 0).unwrap()).collect();
    let error = bench.store.begin_write(meta(4, 10), 0).unwrap_err();
    assert!(matches!(error, BeginError::TooMany { setting: "writes_max", under_way: 3, .. }), "{error}");
    for part in 0..10 {
        for (group, write) in (1..).zip(&writes) {
            bench.feed(*write, &state(group, 10, 50_000)[part * 5000..(part + 1) * 5000]);
        }
    }
    for write in &writes {
        bench.store.finish(*write).unwrap();
    }
    let ids: Vec<_> = writes.iter().map(|write| bench.wait(*write).unwrap()).collect();
    for (group, id) in (1..).zip(&ids) {
        assert_eq!(bench.read(*id).unwrap().1, state(group, 10, 50_000));
    }
    bench.store.begin_read(ids[0]).unwrap();
    let error = bench.store.begin_send(ids[1]).unwrap_err();
    assert!(matches!(error, BeginError::TooMany { setting: "reads_max", .. }), "{error}");
    assert_eq!(bench.store.stats().too_many, 2);
}

#[test]
fn an_aborted_write_leaves_nothing() {
    let mut bench = Bench::open(sim(4), settings());
    bench.write(meta(1, 10), &state(1, 10, 9000)).unwrap();
    for polls in 0..30 {
        let write = bench.store.begin_write(meta(1, 20), 0).unwrap();
        bench.feed(write, &state(1, 20, 9000));
        let _ = bench.store.finish(write);
        (0..polls).for_each(|_| bench.poll());
        let aborted = bench.store.abort(write).is_ok();
        bench.settle();
        assert_eq!(name_count(&mut bench), if aborted { 1 } else { 2 }, "after {polls} polls");
        if !aborted {
            return;
        }
        assert_eq!(bench.newest_index(1), Some(10));
    }
    panic!("30 polls were not enough to write a file");
}

/// The read may get the id of the file that the write has just closed.
#[test]
fn aborted_write_leaves_other_open_files_alone() {
    for (seed, polls) in (1..=20).flat_map(|seed| (0..30).map(move |polls| (seed, polls))) {
        let mut bench = Bench::open(sim(seed), settings());
        let other = bench.write(meta(2, 10), &state(2, 10, 60_000)).unwrap();
        let write = bench.store.begin_write(meta(1, 20), 0).unwrap();
        bench.feed(write, &state(1, 20, 9000));
        let _ = bench.store.finish(write);
        (0..polls).for_each(|_| bench.poll());
        let _ = bench.store.abort(write);
        let read = bench.read(other).map(|(_, state)| state.len());
        assert_eq!((read, bench.store.stats().damaged), (Ok(60_000), 0), "seed {seed}, {polls} polls");
    }
}

#[test]
fn rate_limit_is_enforced_and_store_reports_resume_time() {
    let limited = SnapshotFileSettings { snapshot_bytes_per_s: 1_000_000, ..settings() };
    let (mut store, _) = SnapshotStore::open(sim(5), limited).unwrap();
    let write = store.begin_write(meta(1, 10), 0).unwrap();
    let content = state(1, 10, 2_000_000);
    let (mut now, mut events, mut at, mut finished) = (Moment(0), Vec::new(), 0, false);
    while !events.iter().any(|event| matches!(event, logdrive::snapshot::StoreEvent::Durable { .. })) {
        if at < content.len() {
            at += store.write(write, &content[at..]).unwrap();
        } else if !std::mem::replace(&mut finished, true) {
            store.finish(write).unwrap();
        }
        if !store.poll(now, &mut events) && store.next_wake() != Moment::NEVER {
            now = now.max(store.next_wake());
        }
    }
    let seconds = now.0 as f64 / 1e9;
    assert!((1.9..2.1).contains(&seconds), "2 MB at 1 MB/s took {seconds} s");
    assert!(store.stats().paced > 100);
}
