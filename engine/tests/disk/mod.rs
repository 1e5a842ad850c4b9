//! State machines on disk.

mod basics;
mod checkpoints;
mod crashes;
mod failures;
mod repairs;
mod sessions;
pub(crate) mod threads;

use std::collections::BTreeMap;

use logdrive::api::{DiskSettings, Error, GroupOperation, ReadPolicy, Retry};
use logdrive::core::{Event, GroupDigest};
use logdrive_shard::SessionOp;

use crate::common::counters::{Backend, data_prefix, number};
use crate::common::groups::{by_id, dynamic};
use crate::common::{Answer, Cluster, MS, Setup, ms};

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

impl Cluster {
    /// Repeats a request through crashes until it has a definite answer.
    fn insist(&mut self, group: u64, ask: impl Fn(&mut Cluster, u32) -> u64) -> Answer {
        for _ in 0..600 {
            if let Some(node) = self.leading(group) {
                let (boot, token, end) = (self.node(node).boot, ask(self, node), self.now + 1_000 * MS);
                while self.answer(node, token).is_none() && self.node(node).boot == boot && self.advance(end)
                {
                }
                let is_definite =
                    |answer: &Answer| answer.result.err().is_none_or(|error| error.retry() == Retry::Never);
                if let Some(answer) = self.answer(node, token).filter(is_definite) {
                    return answer;
                }
            }
            self.run_for(ms(50));
        }
        panic!("group {group} does not serve:\n{}", self.describe(group));
    }

    fn insist_on(&mut self, group: u64, operation: GroupOperation) {
        self.insist(group, |cluster, node| cluster.begin(node, group, operation.clone())).result.unwrap();
    }

    fn in_session(&mut self, group: u64, op: SessionOp<'_>) -> Result<u64, Error> {
        let slot = by_id(group);
        let answer = self.insist(group, |cluster, node| {
            cluster.ask(node, |port, token| Event::Session { port, token, slot, op })
        });
        answer.result.map(|_| number(&answer.reply))
    }

    fn local_count(&mut self, node: u32, group: u64, key: u8) -> Result<u64, Error> {
        let token = self.begin_count(
            node,
            group,
            key,
            ReadPolicy::Local { min_index: Default::default(), max_wait: ms(0) },
        );
        let answer = self.wait(node, token);
        answer.result.map(|_| number(&answer.reply))
    }

    fn stored_digest(&mut self, node: u32, group: u64) -> Option<GroupDigest> {
        let (sender, digest) = std::sync::mpsc::channel();
        self.core(node).request_digest(by_id(group), move |digest| sender.send(digest).unwrap_or(()));
        self.run_for(ms(20));
        digest.try_recv().ok()?.ok()
    }

    fn failure(&mut self, node: u32, group: u64) -> Option<String> {
        let slot = self.core(node).resolve(by_id(group))?;
        self.core(node).apply_failure(slot).map(ToString::to_string)
    }

    fn has_stored(&mut self, node: u32, group: u64) -> bool {
        let records = [b"r\0\0", &group.to_be_bytes()[..]].concat();
        [data_prefix(group), records].iter().any(|prefix| !self.node(node).store.scan(prefix).is_empty())
    }

    fn has_converged(&mut self, group: u64) -> Option<bool> {
        let leader = self.leading(group)?;
        let (raft, expected) = (self.replica_status(leader, group)?.raft, self.stored_digest(leader, group)?);
        let agree = self.running().into_iter().all(|node| {
            assert_eq!(self.failure(node, group), None, "node {node}");
            match raft.membership.contains(logdrive::NodeId(node)) {
                true => self.stored_digest(node, group) == Some(expected),
                false => !self.has_stored(node, group),
            }
        });
        Some(agree && expected.applied == raft.last && raft.membership.intent().is_none())
    }

    /// Runs until the members have the same data and sessions, and other nodes have nothing of the group.
    #[track_caller]
    fn converge(&mut self, group: u64) {
        for _ in 0..300 {
            if self.has_converged(group) == Some(true) {
                return;
            }
            self.run_for(ms(200));
        }
        panic!("group {group} does not converge:\n{}", self.describe(group));
    }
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
