//! State machines on disk.

mod basics;
mod checkpoints;
mod crashes;
mod failures;
mod per_group;
mod repairs;
mod sessions;
pub(crate) mod threads;

use std::collections::BTreeMap;

use logdrive::api::{DiskSettings, Error, GroupOperation, ReadPolicy};
use logdrive::core::Event;
use logdrive_shard::SessionOp;
use logdrive_testkit::simulated::counting_machine::{Backend, data_prefix, number};
use logdrive_testkit::simulated::groups::{by_id, dynamic};
use logdrive_testkit::simulated::{Cluster, MS, Setup, ms};

/// Nodes that sync often and keep no entries that they do not need. Node 2 leads group 1.
fn on_disk(nodes: u32) -> Setup {
    let mut disk = DiskSettings::default();
    disk.sync_interval = ms(20);
    let mut setup = Setup { on_disk: Some(disk), founders: nodes.min(3), ..dynamic(nodes) };
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.chunk_bytes = 4096;
    setup.settings.wal.segment_bytes = 256 << 10;
    setup.settings.wal.payload_bytes_max = 16 << 10;
    setup.settings.wal.batch_bytes_max = 16 << 10;
    setup
}

/// Like [`on_disk`], but a member that misses a few entries needs a snapshot.
fn with_short_logs(nodes: u32) -> Setup {
    let mut setup = on_disk(nodes);
    setup.settings.snapshots.group_log_bytes_max = 2 << 10;
    setup
}

fn started(setup: Setup) -> Cluster {
    let mut cluster = Cluster::new(setup);
    (1..=cluster.setup.groups).for_each(|group| assert_eq!(cluster.count(group, 0), Ok(0)));
    cluster
}

/// A client that knows what every reply must be.
struct Client {
    group: u64,
    session: u64,
    sequence: u64,
    counts: BTreeMap<u8, u64>,
}

impl Client {
    fn new(cluster: &mut Cluster, group: u64) -> Client {
        Client {
            group,
            session: cluster.in_session(group, SessionOp::Open).unwrap(),
            sequence: 0,
            counts: BTreeMap::new(),
        }
    }

    fn write(&mut self, cluster: &mut Cluster, keys: impl IntoIterator<Item = u8>) {
        for key in keys {
            self.sequence += 1;
            *self.counts.entry(key).or_default() += 1;
            self.repeat(cluster, key);
        }
    }

    /// Sends the latest write.
    fn repeat(&self, cluster: &mut Cluster, key: u8) {
        let command = &[&[b'#', key][..], &[0; 300]].concat();
        let op = SessionOp::Command {
            session: self.session,
            sequence: self.sequence,
            answered_below: self.sequence,
            command,
        };
        assert_eq!(
            self.follow(|group| cluster.in_session(group, op)),
            Ok(self.counts[&key]),
            "write of key {key}"
        );
    }

    fn verify(&self, cluster: &mut Cluster) {
        for (&key, &count) in &self.counts {
            let found = self.follow(|group| {
                let answer = cluster.insist(group, |cluster, node| {
                    cluster.begin_count(node, group, key, ReadPolicy::Linearizable)
                });
                answer.result.map(|_| number(&answer.reply))
            });
            assert_eq!(found, Ok(count), "read of key {key}");
        }
    }

    fn follow(&self, mut ask: impl FnMut(u64) -> Result<u64, Error>) -> Result<u64, Error> {
        let mut result = ask(self.group);
        while let Err(Error::Moved { group }) = result {
            result = ask(group.0);
        }
        result
    }
}

/// Node 3 is down, with an old state of group 1 that no log reaches.
fn with_member_behind(setup: Setup) -> (Cluster, Client) {
    let mut cluster = started(setup);
    let mut client = Client::new(&mut cluster, 1);
    client.write(&mut cluster, 0..4);
    cluster.run_for(ms(50));
    cluster.kill(3);
    client.write(&mut cluster, 0..8);
    cluster.run_for(ms(50));
    (cluster, client)
}
