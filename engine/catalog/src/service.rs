//! Runs an [`Agent`] on the first core of an engine.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use logdrive::api::{Completions, Error, GroupEvent, GroupOperation, ReadPolicy};
use logdrive::kv::slots::{OWNERSHIP_QUERY, Ownership};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive::runtime::{CoreClient, GroupEvents, Port, Service};
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

use crate::agent::{Action, Agent, Peer, Task};
use crate::bulletin::GroupReport;
use crate::command::Command;
use crate::directory::Directory;
use crate::options::Options;
use crate::state::Catalog;
use crate::{CATALOG_GROUPS, LEVEL_WITH_CATALOG};

/// The pause between two rounds. A round with news visits all groups, so each group adds to the pause.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_GROUP: Duration = Duration::from_micros(30);
/// For this long after any news, rounds keep their pace. Later ones wait until the core wakes anyway.
const ALERT_FOR: Duration = Duration::from_secs(3);
const INSPECTIONS_MAX: usize = 1024;
const LOCAL: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };

/// A node's connection to the catalog. It is cheap to clone, and usable from any thread.
#[derive(Clone, Debug)]
pub struct CatalogService(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    options: Options,
    directory: Mutex<Arc<Directory>>,
    directory_changes: AtomicU64,
    excused: Mutex<Vec<u32>>,
}

impl CatalogService {
    /// Does nothing until its [service](CatalogService::service) runs.
    pub fn new(options: Options) -> CatalogService {
        let directory = Arc::new(Agent::new(options.clone()).directory().clone());
        CatalogService(Arc::new(Shared {
            options,
            directory: Mutex::new(directory),
            directory_changes: AtomicU64::new(0),
            excused: Mutex::default(),
        }))
    }

    /// The service to start the engine with, on every node. It creates the catalog once the cluster has [`LEVEL_WITH_CATALOG`].
    pub fn service(&self) -> Box<Service> {
        let shared = self.0.clone();
        Box::new(move |client| Box::pin(run(shared.clone(), client)))
    }

    /// Where groups are. The pointer stays the same while nothing changes.
    pub fn directory(&self) -> Arc<Directory> {
        lock(&self.0.directory).clone()
    }

    /// How often the [directory](CatalogService::directory) has changed. This takes no lock, so it can be checked before each request.
    /// The other nodes learn of this node's groups only after its own directory shows them.
    #[inline]
    pub fn directory_changes(&self) -> u64 {
        self.0.directory_changes.load(Ordering::Acquire)
    }

    /// How often the nodes of a cluster with this many groups act on news during an operation, which takes several rounds.
    pub fn round_time(groups: u64) -> Duration {
        PAUSE + PAUSE_PER_GROUP * groups.min(1 << 14) as u32
    }

    /// See [`Agent::excuse`].
    pub fn excuse(&self, nodes: Vec<u32>) {
        *lock(&self.0.excused) = nodes;
    }

    /// Reads the current catalog. Fails with `NotLeader` unless this node leads it.
    pub async fn read(&self, client: &CoreClient) -> Result<Catalog, Error> {
        let group = self.led_group(client)?;
        let bytes = ask(client, |port| port.read(0, group, ReadPolicy::Linearizable, &[])).await?;
        Catalog::decode(&bytes).map_err(|_| Error::QueryFailed)
    }

    /// Proposes a command, and returns the [`Reply`](crate::Reply) in JSON. Fails with `NotLeader` unless this node leads the catalog.
    pub async fn submit(&self, client: &CoreClient, command: &Command) -> Result<Vec<u8>, Error> {
        if matches!(command, Command::Request(request) if request.is_of_recovery())
            && client.level() < LEVEL_WITH_LIMITS
        {
            return Err(Error::NeedsLevel { level: LEVEL_WITH_LIMITS });
        }
        let group = self.led_group(client)?;
        ask(client, |port| port.propose(0, group, &command.encode())).await
    }

    /// Replaces a lost catalog with an empty one on up to three reachable nodes. It fills itself from the groups. Weights, drains and
    /// queued moves are gone. If the old catalog regains a majority, it removes itself.
    ///
    /// Call it only on a node that hears a majority of the nodes: two sides of a partition must not both rebuild.
    pub async fn rebuild(&self, client: &CoreClient) -> Result<GroupId, Error> {
        let up: BTreeSet<NodeId> =
            client.nodes().iter().map(|known| known.node).filter(|node| is_up(client, *node)).collect();
        let create = GroupOperation::Create { voters: up.into_iter().take(3).collect() };
        let mut group = GroupId(self.directory().catalog.unwrap_or(CATALOG_GROUPS.start));
        loop {
            // The engine refuses an id after the last one.
            group.0 += 1;
            match client.operate(group, create.clone()).await {
                Err(Error::GroupExists { .. } | Error::GroupRemoved { .. }) => {}
                result => return result.map(|()| group),
            }
        }
    }

    /// Discards this node's replica of a group that the catalog does not list and that holds no hash slots. The engine does so only if
    /// all other members have been removed from the cluster. Fails with `NoSuchGroup` if the node has no such replica.
    pub async fn discard(&self, client: &CoreClient, group: GroupId) -> Result<(), Error> {
        let directory = self.directory();
        let is_unlisted = directory
            .overview
            .as_ref()
            .is_some_and(|overview| overview.is_current && !overview.dynamic_groups.contains_key(&group.0));
        let has_slots = directory.first_slots.values().any(|known| *known == group.0);
        if !is_unlisted || has_slots || !(client.groups() + 1..CATALOG_GROUPS.start).contains(&group.0) {
            return Err(Error::NoSuchGroup);
        }
        client.group_status(group).await?;
        client.operate(group, GroupOperation::Remove).await
    }

    fn led_group(&self, client: &CoreClient) -> Result<GroupId, Error> {
        let directory = self.directory();
        let leader = NodeId(directory.overview.as_ref().map_or(0, |overview| overview.leader));
        let is_led_here = |group: &GroupId| leader == client.node() && client.leader_of(*group) == leader;
        directory.catalog.map(GroupId).filter(is_led_here).ok_or(Error::NotLeader { leader })
    }
}

/// The end of work that a round has started.
enum Finished {
    Task(Task, Result<(), Error>),
    Inspection(GroupId, Result<Option<GroupReport>, Error>),
}

struct Runner {
    shared: Arc<Shared>,
    client: CoreClient,
    agent: Agent,
    events: GroupEvents,
    bulletins: BTreeMap<NodeId, Arc<[u8]>>,
    /// Groups whose report may be outdated.
    changed: BTreeSet<GroupId>,
    /// Groups that were in the middle of a change, which may end without an event.
    unsettled: BTreeSet<GroupId>,
    /// Each runs by itself, so that a slow group holds up no other.
    inspections: BTreeSet<GroupId>,
    finished: Rc<RefCell<Vec<Finished>>>,
    /// The state of the catalog that the agent has.
    applied: Option<(GroupId, LogIndex)>,
    /// When work last finished, or a bulletin came.
    news_at: Moment,
}

async fn run(shared: Arc<Shared>, client: CoreClient) {
    if client.core().0 != 0 {
        return;
    }

    while client.level() < LEVEL_WITH_CATALOG && !client.is_stopping() {
        client.sleep_coarse(PAUSE).await;
    }
    let mut runner = Runner {
        agent: Agent::new(shared.options.clone()),
        events: client.events(),
        bulletins: BTreeMap::new(),
        changed: BTreeSet::new(),
        unsettled: BTreeSet::new(),
        inspections: BTreeSet::new(),
        finished: Rc::default(),
        applied: None,
        news_at: Moment(client.now_nanos()),
        shared,
        client,
    };
    runner.survey().await;
    while !runner.client.is_stopping() {
        runner.watch_groups().await;
        let groups = runner.client.groups() + runner.agent.directory().dynamic_groups.len() as u64;
        let pause = CatalogService::round_time(groups);
        if Moment(runner.client.now_nanos()).since(runner.news_at) < ALERT_FOR {
            runner.client.sleep(pause).await;
        } else {
            runner.client.sleep_coarse(pause).await;
        }
        runner.collect();
        runner.watch_nodes();
        runner.watch_catalog().await;
        runner.act();
    }
}

impl Runner {
    /// Marks all groups as changed.
    async fn survey(&mut self) {
        for group in CATALOG_GROUPS.map(GroupId) {
            if self.client.core_of(group).is_some() {
                self.agent.on_group(group);
            }
        }
        let known = (1..=self.client.groups())
            .chain(CATALOG_GROUPS)
            .chain(self.agent.directory().dynamic_groups.iter().copied());
        self.changed.extend(known.map(GroupId));
        self.changed.extend(self.client.group_list().await.iter().map(|group| group.id));
    }

    async fn watch_groups(&mut self) {
        while let Some(event) = self.events.try_recv() {
            match event {
                GroupEvent::Added { group } => self.agent.on_group(group),
                GroupEvent::Dropped { group, .. }
                | GroupEvent::Leader { group, .. }
                | GroupEvent::Members { group, .. } => _ = self.changed.insert(group),
                GroupEvent::Lagged => self.survey().await,
                _ => {}
            }
        }
        // News comes before second looks, and the catalog and the youngest groups come first.
        let (changed, unsettled) = (std::mem::take(&mut self.changed), std::mem::take(&mut self.unsettled));
        for group in changed.iter().rev().chain(unsettled.difference(&changed)).copied() {
            let is_led_here = self.client.leader_of(group) == self.client.node();
            if (is_led_here && self.inspections.len() >= INSPECTIONS_MAX) || self.inspections.contains(&group)
            {
                self.changed.insert(group);
            } else if !is_led_here {
                self.agent.set_report(Moment(self.client.now_nanos()), group, None);
            } else {
                self.inspections.insert(group);
                let (client, shared) = (self.client.clone(), self.shared.clone());
                self.spawn(async move {
                    Finished::Inspection(group, inspect(&client, group, &shared.options).await)
                });
            }
        }
    }

    fn collect(&mut self) {
        let now = Moment(self.client.now_nanos());
        for finished in self.finished.take() {
            self.news_at = now;
            match finished {
                Finished::Task(task, result) => self.agent.on_done(now, task, result),
                Finished::Inspection(group, report) => {
                    self.inspections.remove(&group);
                    if !matches!(
                        report,
                        Ok(None | Some(GroupReport { is_settled: true, .. })) | Err(Error::NoSuchGroup)
                    ) {
                        self.unsettled.insert(group);
                    }
                    self.agent.set_report(now, group, report.ok().flatten());
                }
            }
        }
    }

    fn watch_nodes(&mut self) {
        self.agent.set_level(self.client.level());
        let nodes = self.client.nodes();
        self.agent.set_nodes(
            nodes
                .iter()
                .map(|known| (known.node.0, Peer::new(&known.client, is_up(&self.client, known.node))))
                .collect(),
        );
        self.agent.excuse(&std::mem::take(&mut *lock(&self.shared.excused)));
        self.bulletins.retain(|node, _| nodes.iter().any(|known| known.node == *node));
        for node in nodes.iter().map(|known| known.node).filter(|node| *node != self.client.node()) {
            if let Some(bulletin) = self.client.bulletin(node)
                && self
                    .bulletins
                    .insert(node, bulletin.clone())
                    .is_none_or(|before| !Arc::ptr_eq(&before, &bulletin))
            {
                self.agent.on_bulletin(node.0, &bulletin);
                self.news_at = Moment(self.client.now_nanos());
            }
        }
    }

    async fn watch_catalog(&mut self) {
        let Some(group) = self.agent.led_catalog() else {
            self.applied = None;
            return;
        };
        if let Ok(status) = self.client.group_status(group).await
            && status.applied == status.raft.last
            && self.applied != Some((group, status.applied))
            && let Ok(bytes) = ask(&self.client, |port| port.read(0, group, LOCAL, &[])).await
        {
            self.applied = Some((group, status.applied));
            match Catalog::decode(&bytes) {
                Ok(catalog) => self.agent.set_catalog(catalog),
                Err(error) => {
                    tracing::error!(%error, "the state machine does not hold the catalog: wrap it in WithCatalog")
                }
            }
        }
    }

    fn act(&mut self) {
        let now = Moment(self.client.now_nanos());
        if !self.agent.is_due(now) {
            return;
        }
        let actions = self.agent.poll(now);
        let before = lock(&self.shared.directory).clone();
        if *before != *self.agent.directory() {
            *lock(&self.shared.directory) = Arc::new(self.agent.directory().clone());
            self.shared.directory_changes.fetch_add(1, Ordering::Release);
        }
        for action in actions {
            let client = self.client.clone();
            match action {
                Action::Publish(bulletin) => {
                    if let Err(error) = client.publish(&bulletin) {
                        tracing::warn!(%error, "cannot tell the other nodes which groups this node leads");
                    }
                }
                Action::Propose(task, group, payload) => self.spawn(async move {
                    Finished::Task(
                        task,
                        ask(&client, |port| port.propose(0, group, &payload)).await.map(drop),
                    )
                }),
                Action::Operate(task, group, operation) => {
                    self.spawn(async move { Finished::Task(task, client.operate(group, operation).await) })
                }
            }
        }
    }

    fn spawn(&self, work: impl Future<Output = Finished> + 'static) {
        let all = self.finished.clone();
        self.client.spawn(async move {
            let finished = work.await;
            all.borrow_mut().push(finished);
        });
    }
}

async fn inspect(
    client: &CoreClient,
    group: GroupId,
    options: &Options,
) -> Result<Option<GroupReport>, Error> {
    let status = client.group_status(group).await?;
    let mut ownership = None;
    if options.has_slots && !CATALOG_GROUPS.contains(&group.0) {
        ownership =
            Ownership::decode(&ask(client, |port| port.read(0, group, LOCAL, OWNERSHIP_QUERY)).await?);
    }
    Ok(GroupReport::new(&status, ownership, options))
}

/// Sends one request, and waits for its reply.
async fn ask(client: &CoreClient, send: impl FnOnce(&Port)) -> Result<Vec<u8>, Error> {
    let (port, mut answers) = (client.open_port(), Completions::default());
    send(&port);
    port.answers(&mut answers).await;
    let (answer, reply) = answers.iter().next().ok_or(Error::Stopped)?;
    answer.result.map(|_| reply.to_vec())
}

fn is_up(client: &CoreClient, node: NodeId) -> bool {
    node == client.node() || client.hears(node)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
