//! Measures how a new node catches up. Two complete nodes run in this process and talk over loopback TCP. The first holds one
//! group with all the keys; the second joins it as a learner while a client writes.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_lite::future::block_on;
use logdrive::api::Error;
use logdrive::kv::{Command, Condition};
use logdrive::runtime::{Engine, Group, NodeSettings, PeerAddress};
use logdrive_shard::{GroupId, MemberStep, MembershipChange, NodeId, Random};
use serde::Serialize;

use super::single_group::{KEY_BYTES, key};
use crate::cli::SnapshotArgs;
use crate::latency::{Latencies, LatencySummary};
use crate::machine::{self, MachineKind};
use crate::payload::Payloads;
use crate::{clock, signals};

const GROUP: GroupId = GroupId(1);
/// The size of each command that loads the keys, and the number proposed at once.
const FILL_BYTES: u64 = 256 << 10;
const FILL_AT_ONCE: u64 = 8;
const POLL: Duration = Duration::from_millis(2);
const INTERRUPT_POLL: Duration = Duration::from_millis(50);
/// Timeouts for the election and for the catch-up.
const ELECTION_MAX: Duration = Duration::from_secs(60);
const CATCH_UP_MAX: Duration = Duration::from_secs(600);

/// The results of the two-node measurement.
#[derive(Debug, Default, Serialize)]
pub(super) struct CatchUp {
    /// Snapshot bytes that the new node received.
    pub(super) transfer_bytes: u64,
    /// From the first byte received to the last.
    pub(super) transfer_seconds: f64,
    /// From adding the learner until it reaches the index that the leader had applied at that time. Covers the transfer,
    /// verification, installation and the log entries after the snapshot.
    pub(super) catch_up_seconds: f64,
    /// The mean time for a core to take a snapshot in slices between client writes.
    pub(super) beside_writes_seconds: f64,
    /// Durable write latency of a single client: on an idle node, during snapshots, and during the catch-up.
    pub(super) writes_us: LatencySummary,
    pub(super) writes_with_snapshots_us: LatencySummary,
    pub(super) writes_meanwhile_us: LatencySummary,
    /// The p99 without and with snapshots, round by round.
    pub(super) p99_rounds_us: Vec<(f64, f64)>,
    /// Both nodes ended with the same state.
    pub(super) ok: bool,
}

/// Two nodes; the second starts later.
struct NodePair {
    engines: Vec<Engine>,
    second: Option<NodeSettings>,
    address: PeerAddress,
}

pub(super) fn measure(path: &Path, keys: u64, arguments: &SnapshotArgs) -> Result<CatchUp> {
    let mut pair = NodePair::start(path, keys, arguments)?;
    let first = pair.engines[0].group(GROUP)?;
    wait_for("a leader", ELECTION_MAX, || Ok((first.leader() == NodeId(1)).then_some(())))?;
    fill(&first, keys, arguments)?;
    let client = WriteClient { group: first.clone(), keys, arguments };
    let mut found = client.beside_snapshots()?;
    let (meanwhile, ()) = client.while_busy(|| pair.add_learner(&mut found))?;
    found.writes_meanwhile_us = meanwhile.summary();
    found.ok = pair.are_equal()?;
    for engine in pair.engines {
        engine.shutdown().context("a node did not stop cleanly")?;
    }
    Ok(found)
}

impl NodePair {
    fn start(path: &Path, keys: u64, arguments: &SnapshotArgs) -> Result<NodePair> {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut nodes = Vec::new();
        for node in [NodeId(1), NodeId(2)] {
            let listener = TcpListener::bind(any).context("cannot listen on loopback")?;
            let peer = listener.local_addr().context("cannot get the listener's port")?.to_string();
            nodes.push((PeerAddress { node, client: peer.clone(), peer }, listener));
        }
        let known: Vec<PeerAddress> = nodes.iter().map(|node| node.0.clone()).collect();
        let address = known[1].clone();
        let bytes = keys * (u64::from(arguments.value) + KEY_BYTES as u64 + 64);
        let mut settings =
            nodes.into_iter().zip([&known[..1], &known[..]]).map(|((own, listener), known)| {
                let path = path.join(format!("node-{}", own.node));
                let mut settings =
                    NodeSettings::new(arguments.seed | 1, own.node, path, any, known.to_vec(), 1);
                settings.listener = Some(Arc::new(listener));
                (settings.bootstrap, settings.join) = (own.node == NodeId(1), own.node != NodeId(1));
                // The log must hold all keys, because snapshots are only taken on request.
                settings.core.wal.budget_bytes = (bytes * 2).max(1 << 30);
                settings.core.payload_bytes_max += machine::COMMAND_BYTES;
                let snapshots = &mut settings.core.snapshots;
                (snapshots.every_entries, snapshots.every_bytes) = (0, 0);
                snapshots.group_log_bytes_max = u64::MAX;
                snapshots.keep_trailing_entries = 1;
                // Do not throttle the transfer.
                snapshots.transfer_bytes_per_s = 0;
                settings
            });
        let (first, second) = (settings.next().context("two nodes")?, settings.next());
        drop(settings);
        let engine = machine::start(first, MachineKind::Kv, Arc::default(), Vec::new())
            .context("node 1 did not start")?;
        Ok(NodePair { engines: vec![engine], second, address })
    }

    fn add_learner(&mut self, found: &mut CatchUp) -> Result<()> {
        self.engines[0].add_node(self.address.clone()).context("cannot add node 2")?;
        let settings = self.second.take().context("node 2 has already been started")?;
        let engine = machine::start(settings, MachineKind::Kv, Arc::default(), Vec::new());
        self.engines.push(engine.context("node 2 did not start")?);
        let [first, second] = [self.engines[0].group(GROUP)?, self.engines[1].group(GROUP)?];
        let is_connected = |engine: &Engine| engine.status().iter().all(|core| core.links_alive > 0);
        wait_for("a connection between the nodes", ELECTION_MAX, || {
            Ok(is_connected(&self.engines[0]).then_some(()))
        })?;
        let target = block_on(first.status())?.applied;
        let begin = clock::now_nanos();
        let change = MembershipChange::of(&[MemberStep::AddLearner(NodeId(2))]);
        block_on(first.change_membership(change)).context("cannot add node 2 as a learner")?;
        let (mut began, mut ended, mut polled_at) = (None, begin, begin);
        wait_for("the new node to catch up", CATCH_UP_MAX, || {
            // Checked first, so that the last poll counts all bytes.
            let has_caught_up = block_on(second.status())?.applied >= target;
            let taken = self.engines[1].status().iter().map(|core| core.transfer_bytes_taken).sum();
            if taken > found.transfer_bytes {
                (found.transfer_bytes, ended) = (taken, clock::now_nanos());
                // The first bytes arrived after the previous poll.
                began.get_or_insert(polled_at);
            }
            polled_at = clock::now_nanos();
            Ok(has_caught_up.then_some(()))
        })?;
        found.catch_up_seconds = clock::since(begin).as_secs_f64();
        found.transfer_seconds = (ended - began.unwrap_or(ended)) as f64 / 1e9;
        Ok(())
    }

    /// Whether both nodes reach the same state. Writes must have stopped.
    fn are_equal(&self) -> Result<bool> {
        let [first, second] = [self.engines[0].group(GROUP)?, self.engines[1].group(GROUP)?];
        wait_for("the new node to apply all entries", CATCH_UP_MAX, || {
            let (ours, theirs) = (block_on(first.status())?.applied, block_on(second.status())?.applied);
            Ok((ours == theirs).then_some(()))
        })?;
        Ok(block_on(first.digest())?.digest == block_on(second.digest())?.digest)
    }
}

fn fill(group: &Group, keys: u64, arguments: &SnapshotArgs) -> Result<()> {
    let mut payloads = Payloads::new(arguments.seed, 1, arguments.value as usize);
    let each = (FILL_BYTES / (u64::from(arguments.value) + KEY_BYTES as u64 + 8)).max(1);
    let mut next = 0;
    while next < keys {
        signals::check()?;
        let mut commands = Vec::new();
        for _ in 0..FILL_AT_ONCE {
            let part = next..keys.min(next + each);
            next = part.end;
            let pairs: Vec<_> = part.map(|number| (key(number), payloads.next().to_vec())).collect();
            let pairs: Vec<(&[u8], &[u8])> =
                pairs.iter().map(|(key, value)| (&key[..], &value[..])).collect();
            let mut command = Vec::new();
            Command::SetMany { pairs: &pairs }.encode(&mut command);
            commands.push(command);
        }
        for answer in block_on(group.propose_batch(commands)) {
            answer.context("the keys could not be written")?;
        }
    }
    Ok(())
}

/// Sets random keys, one at a time.
struct WriteClient<'a> {
    group: Group,
    keys: u64,
    arguments: &'a SnapshotArgs,
}

impl WriteClient<'_> {
    /// Alternates rounds with and without snapshots, so that machine noise affects both.
    fn beside_snapshots(&self) -> Result<CatchUp> {
        let seconds = Duration::from_secs_f64(self.arguments.seconds);
        let (mut quiet, mut busy) = (Latencies::default(), Latencies::default());
        let (mut rounds, mut snapshots, mut took) = (Vec::new(), 0, Duration::ZERO);
        for _ in 0..self.arguments.rounds {
            let (without, ()) = self.while_busy(|| {
                let begin = clock::now_nanos();
                while clock::since(begin) < seconds {
                    signals::check()?;
                    std::thread::sleep(INTERRUPT_POLL);
                }
                Ok(())
            })?;
            let begin = clock::now_nanos();
            let (with, taken) = self.while_busy(|| {
                let mut taken = 0;
                while taken == 0 || clock::since(begin) < seconds {
                    block_on(self.group.snapshot()).context("cannot take a snapshot")?;
                    taken += 1;
                    signals::check()?;
                }
                Ok(taken)
            })?;
            took += clock::since(begin);
            snapshots += taken;
            rounds.push((without.summary().p99, with.summary().p99));
            quiet.add(&without);
            busy.add(&with);
        }
        Ok(CatchUp {
            beside_writes_seconds: took.as_secs_f64() / f64::from(snapshots),
            writes_us: quiet.summary(),
            writes_with_snapshots_us: busy.summary(),
            p99_rounds_us: rounds,
            ..CatchUp::default()
        })
    }

    /// The client writes until `work` is done.
    fn while_busy<R>(&self, work: impl FnOnce() -> Result<R>) -> Result<(Latencies, R)> {
        let stop = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let writes = scope.spawn(|| self.write(&stop));
            let result = work();
            stop.store(true, Ordering::Relaxed);
            let latencies = writes.join().map_err(|_| anyhow::anyhow!("the client panicked"))?;
            Ok((latencies?, result?))
        })
    }

    fn write(&self, stop: &AtomicBool) -> Result<Latencies> {
        let mut latencies = Latencies::default();
        let mut payloads = Payloads::new(self.arguments.seed, 2, self.arguments.value as usize);
        let mut random = Random::new(self.arguments.seed);
        while !stop.load(Ordering::Relaxed) || latencies.count() == 0 {
            let (key, value) = (key(random.below(self.keys)), payloads.next());
            let mut command = Vec::new();
            Command::Set { key: &key, value, condition: Condition::Always, get: false }.encode(&mut command);
            let begin = clock::now_nanos();
            match block_on(self.group.propose(command)) {
                Ok(_) => latencies.record(clock::now_nanos() - begin),
                Err(Error::Busy { .. }) => std::thread::sleep(POLL),
                Err(error) => return Err(error).context("a write was not acknowledged"),
            }
        }
        Ok(latencies)
    }
}

fn wait_for<T>(what: &str, timeout: Duration, mut ask: impl FnMut() -> Result<Option<T>>) -> Result<T> {
    let begin = clock::now_nanos();
    loop {
        if let Some(answer) = ask()? {
            return Ok(answer);
        }
        signals::check()?;
        if clock::since(begin) > timeout {
            bail!("timed out after {} s waiting for {what}", timeout.as_secs());
        }
        std::thread::sleep(POLL);
    }
}
