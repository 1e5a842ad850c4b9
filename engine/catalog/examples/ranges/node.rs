//! One node's process, and the orders that it takes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logdrive::api::{CallOutcome, GroupCounters, PerGroup, ReadPolicy};
use logdrive::runtime::Engine;
use logdrive::{GroupId, NodeId};
use logdrive_catalog::{CatalogService, Change, Command, Options, Policy, RangeClient, WithCatalog};
use logdrive_shard::Random;
use logdrive_testkit::launcher::this_node;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::rows::Rows;

pub(crate) type Result<T, E = Box<dyn std::error::Error + Send + Sync>> = std::result::Result<T, E>;

/// How many requests a node has in flight.
const CLIENTS: u64 = 64;

#[derive(Deserialize, Serialize)]
pub(crate) struct Setup {
    pub(crate) policy: Policy,
    pub(crate) moves: u16,
    pub(crate) cores: u16,
}

#[derive(Clone, Deserialize, Serialize)]
pub(crate) enum Order {
    /// Leaves the first range on three nodes, and sets how many operations run at once.
    Prepare { moves: u16 },
    /// Writes this node's share of every `step`th key.
    Write { keys: Range<u64>, step: u64, value_bytes: usize },
    /// From now on, reads this many keys per second: four of five among `hot`, the others among `all`.
    Load { hot: Range<u64>, all: Range<u64>, per_s: u64 },
    /// The catalog's view.
    Overview,
    /// The size of the largest message of the catalog's service.
    LargestMessage,
    /// The bytes on this node, and the requests per second of the ranges that it leads and of each core, from the engine's counters.
    Measure { seconds: u64 },
    /// Counts the keys and the ranges with a new client.
    Scan,
}

struct Node {
    engine: Engine,
    catalog: CatalogService,
    client: RangeClient,
    id: u32,
    nodes: u64,
    cores: u16,
    load: JoinSet<()>,
    failed_reads: Arc<AtomicU64>,
}

fn deadline() -> Instant {
    Instant::now() + Duration::from_secs(120)
}

pub(crate) fn run() -> Result<()> {
    let (mut settings, Setup { policy, moves, cores }, requests) = this_node()?;
    let (id, nodes) = (settings.node.0, settings.nodes.len() as u64);
    settings.cores = cores;
    // Each split writes a snapshot of its child, and one of its parent.
    let snapshots = &mut settings.core.snapshots;
    (snapshots.at_once, snapshots.files.writes_max) = (moves.into(), 4 * u32::from(moves));
    let mut options = Options::for_key_ranges(&settings);
    options.policy = Some(policy);
    let catalog = CatalogService::new(options);
    let service = catalog.service();
    let without_glommio = Box::new(move |client: logdrive::runtime::CoreClient| {
        client.opt_out_of_glommio();
        service(client)
    });
    let engine =
        Engine::start(settings, |_| WithCatalog::new(PerGroup::<Rows>::default()), vec![without_glommio])?;
    let client = catalog.client(engine.client(GroupId(1)))?;
    let (load, failed_reads) = Default::default();
    let node = Mutex::new(Node { engine, catalog, client, id, nodes, cores, load, failed_reads });
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build()?;
    Ok(requests.serve(|order| {
        let mut node = node.lock().expect("no order has panicked");
        runtime.block_on(node.obey(order)).map_err(|error| error.to_string())
    })?)
}

impl Node {
    async fn obey(&mut self, order: Order) -> Result<Value> {
        match order {
            Order::Prepare { moves } => self.prepare(moves).await?,
            Order::Write { keys, step, value_bytes } => self.write(keys, step, value_bytes).await?,
            Order::Load { hot, all, per_s } => self.set_load(hot, all, per_s),
            Order::Overview => return Ok(json!(self.catalog.directory().overview)),
            Order::LargestMessage => return Ok(json!(self.catalog.message_bytes_max())),
            Order::Measure { seconds } => return self.measure(seconds).await,
            Order::Scan => return self.scan().await,
        }
        Ok(Value::Null)
    }

    async fn prepare(&self, moves: u16) -> Result<()> {
        while !self.client.list_by(b"", deadline()).await.is_ok_and(|ranges| ranges.len() == 1) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut request = self.client.catalog_by(deadline()).await?.request(1);
        (request.replicas, request.moves_max) = (Some(3), Some(moves));
        request.changes.push(Change::Move { group: 1, voters: vec![1, 2, 3] });
        self.client.submit_by(&Command::Request(request), deadline()).await??;
        while self.client.catalog_by(deadline()).await?.under_way().count() > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    async fn write(&self, keys: Range<u64>, step: u64, value_bytes: usize) -> Result<()> {
        let mut writers = JoinSet::new();
        for writer in 0..CLIENTS {
            let (client, first) =
                (self.client.clone(), keys.start + (writer * self.nodes + u64::from(self.id) - 1) * step);
            let own = (first..keys.end).step_by((CLIENTS * self.nodes * step) as usize);
            writers.spawn(async move {
                for key in own.map(u64::to_be_bytes) {
                    let payload = [&key[..], &vec![7; value_bytes]].concat();
                    // It does no harm to repeat these writes.
                    while let Err(failure) =
                        client.for_key(&key).propose_by(payload.clone(), deadline()).await
                    {
                        (failure.outcome == CallOutcome::Unknown).then_some(()).ok_or(failure)?;
                    }
                }
                Result::<()>::Ok(())
            });
        }
        writers.join_all().await.into_iter().collect()
    }

    fn set_load(&mut self, hot: Range<u64>, all: Range<u64>, per_s: u64) {
        self.load = JoinSet::new();
        for reader in (0..CLIENTS).filter(|_| per_s > 0) {
            let (client, failed, hot, all) =
                (self.client.clone(), self.failed_reads.clone(), hot.clone(), all.clone());
            let mut random = Random::new(u64::from(self.id) * CLIENTS + reader);
            let mut pace = tokio::time::interval(Duration::from_secs_f64(CLIENTS as f64 / per_s as f64));
            pace.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            self.load.spawn(async move {
                for turn in reader.. {
                    pace.tick().await;
                    let keys = if turn % 5 == 0 { &all } else { &hot };
                    let key = (keys.start + random.below(keys.end - keys.start)).to_be_bytes();
                    let read =
                        client.for_key(&key).read_by(ReadPolicy::Linearizable, key.into(), deadline()).await;
                    failed.fetch_add(read.is_err().into(), Ordering::Relaxed);
                }
            });
        }
    }

    async fn measure(&self, seconds: u64) -> Result<Value> {
        let (before, began) = (self.counters().await, Instant::now());
        let cores = BTreeMap::from_iter(before.keys().map(|group| (*group, self.engine.core_of(*group))));
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        let after = self.counters().await;
        let led = after.iter().filter(|(group, _)| self.engine.leader_of(**group) == NodeId(self.id));
        let requests = |counters: &GroupCounters| counters.reads + counters.writes;
        let served =
            led.filter_map(|(group, counters)| requests(counters).checked_sub(requests(before.get(group)?)));
        let load = served.sum::<u64>() as f64 / began.elapsed().as_secs_f64();
        let bytes: u64 = after.values().map(|counters| counters.state_bytes).sum();
        let (mut by_core, mut moved) = (vec![0.0; self.cores.into()], 0);
        for (group, counters) in &after {
            let (Some(core), Some(earlier)) = (self.engine.core_of(*group), before.get(group)) else {
                continue;
            };
            by_core[usize::from(core.0)] +=
                requests(counters).saturating_sub(requests(earlier)) as f64 / seconds as f64;
            moved += u64::from(cores.get(group) != Some(&Some(core)));
        }
        let failed_reads = self.failed_reads.load(Ordering::Relaxed);
        Ok(
            json!({ "bytes": bytes, "load": load, "by_core": by_core, "moved": moved, "failed_reads": failed_reads }),
        )
    }

    async fn counters(&self) -> BTreeMap<GroupId, GroupCounters> {
        let mut all = BTreeMap::new();
        for id in self.engine.dynamic_groups().into_iter().chain([GroupId(1)]) {
            let Ok(group) = self.engine.group(id) else { continue };
            all.extend(group.counters().await.map(|counters| (id, counters)));
        }
        all
    }

    async fn scan(&self) -> Result<Value> {
        let (mut keys, mut ranges) = (0, 0);
        let mut scan = self.catalog.client(self.engine.client(GroupId(1)))?.scan(&[0; 8]);
        while let Some(part) =
            scan.next_by(ReadPolicy::Linearizable, |from| [from, &[1]].concat(), deadline()).await?
        {
            (keys, ranges) = (keys + u64::from_le_bytes(part.answer.reply[..].try_into()?), ranges + 1);
        }
        Ok(json!({ "keys": keys, "ranges": ranges }))
    }
}
