//! A log that a later generation has superseded is discarded. That must not make its entries look committed.

use logdrive_testkit::simulated::groups::dynamic;
use logdrive_testkit::simulated::{Cluster, Simulated, ms};
use logdrive_wal::{EntryHeader, Recovery, SimDisk, SimOptions, StreamId, Wal};

/// The stream of group 10 in its first life and in its second.
const FIRST: StreamId = StreamId(0x8000 << 32 | 10);
const SECOND: StreamId = StreamId(0x8001 << 32 | 10);
const UNCOMMITTED_KEY: u8 = 7;

#[derive(Clone)]
enum Record {
    Entry(EntryHeader, Vec<u8>),
    State(Vec<u8>),
    Compacted(u64),
}

#[derive(Default)]
struct Records(Vec<(StreamId, Record)>);

impl Recovery for Records {
    fn entry(&mut self, stream: StreamId, header: EntryHeader, payload: &[u8]) {
        self.0.push((stream, Record::Entry(header, payload.to_vec())));
    }

    fn state(&mut self, stream: StreamId, state: &[u8]) {
        self.0.push((stream, Record::State(state.to_vec())));
    }

    fn compacted(&mut self, stream: StreamId, index: u64) {
        self.0.push((stream, Record::Compacted(index)));
    }
}

/// Kills node 1, and gives it a log with the records that `edit` leaves.
fn edit_log(cluster: &mut Cluster, edit: impl FnOnce(&mut Vec<(StreamId, Record)>)) {
    cluster.kill(1);
    let (options, mut records) = (cluster.setup.settings.wal.clone(), Records::default());
    drop(Wal::open(cluster.node(1).device.open().unwrap(), options.clone(), 0, &mut records).unwrap());
    edit(&mut records.0);
    let disk = SimDisk::new(SimOptions { seed: 1, capacity_bytes: cluster.setup.disk_bytes });
    cluster.node(1).device = disk.device();
    let mut wal = Wal::open(disk, options, 0, &mut Records::default()).unwrap();
    for (id, record) in records.0 {
        let stream = wal.stream(id);
        match record {
            Record::Entry(header, payload) => wal.append(stream, header, &payload),
            Record::State(state) => wal.put_state(stream, &state),
            Record::Compacted(index) => wal.compact(stream, index),
        }
        .unwrap();
    }
    wal.close(0).unwrap();
}

/// A full log may take the compaction and not the successor's state record. A disk may also lose that record later.
#[test]
fn discarded_log_without_successor_does_not_apply_uncommitted_tail() {
    let mut cluster = Cluster::with_group(dynamic(3));
    (2..=3).for_each(|node| cluster.hold(1, node));
    cluster.begin_put(1, 10, UNCOMMITTED_KEY);
    cluster.run_for(ms(20));
    for node in 2..=3 {
        cluster.kill(node);
        cluster.unhold(1, node);
    }
    // The next life begins, and the node crashes before it discards the first.
    edit_log(&mut cluster, |records| {
        let mut of_first =
            records.iter().rev().filter(|(stream, _)| *stream == FIRST).map(|(_, record)| record);
        assert!(of_first.any(
            |it| matches!(it, Record::Entry(_, payload) if payload.ends_with(&[b'#', UNCOMMITTED_KEY]))
        ));
        let state = of_first.find(|record| matches!(record, Record::State(_))).unwrap().clone();
        records.push((SECOND, state));
    });
    cluster.start(1);
    cluster.run_for(ms(20));
    edit_log(&mut cluster, |records| {
        assert!(
            records.iter().any(|record| matches!(record, (FIRST, Record::Compacted(_)))),
            "it was discarded"
        );
        records.retain(|(stream, _)| *stream != SECOND);
    });
    cluster.start(1);
    cluster.run_for(ms(20));
    let mut applied = cluster.core(1).journal().entries.iter().flatten();
    assert!(applied.all(|(_, payload)| *payload != [b'#', UNCOMMITTED_KEY]));

    // The others never had the entry, and bring the member back without it.
    cluster.start_each(2..=3);
    cluster.put(10, 1);
    assert_eq!(cluster.settle_group(10), [1, 2, 3]);
    assert_eq!((cluster.count(10, 1), cluster.count(10, UNCOMMITTED_KEY)), (Ok(2), Ok(0)));
}
