//! The rounds of the service: each tells the [`Agent`] what has changed, and starts its actions.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logdrive::api::{Error, GroupEvent};
use logdrive::levels;
use logdrive::runtime::PeerAddress;
use logdrive_shard::{GroupId, LogIndex, Moment, NodeId};

use super::ages::Ages;
use super::calls::{Results, inspect, read};
use super::cores::even_cores;
use super::host::Host;
use super::inquiry::Inquiry;
use super::last_overview::LastOverview;
use super::ranges::Ranges;
use super::shared::Shared;
use crate::agent::{Action, Agent, Peer, Task};
use crate::bulletin::GroupReport;
use crate::journal::Position;
use crate::operation::Operation;
use crate::options::Options;
use crate::query::{Changes, Excerpt, Query};
use crate::reporter::Sample;
use crate::state::Catalog;
use crate::{CATALOG_GROUPS, LEVEL_WITH_CATALOG, lock};

/// The pause between two rounds. With hash slots, a round with news visits all groups, so each group adds to the pause.
const PAUSE: Duration = Duration::from_millis(20);
const PAUSE_PER_GROUP: Duration = Duration::from_micros(30);
/// For this long after any news, rounds keep their pace. Later ones wait until the core wakes anyway.
const ALERT_FOR: Duration = Duration::from_secs(3);
const INSPECTIONS_MAX: usize = 1024;
const UNREAD_MAX: u32 = 4;

pub(super) fn round_time(groups: u64) -> Duration {
    PAUSE + PAUSE_PER_GROUP * groups.min(1 << 14) as u32
}

/// The end of work that a round has started.
enum Finished {
    Task(Task, Result<(), Error>),
    Inspection(GroupId, Result<Option<(GroupReport, Sample)>, Error>),
}

struct Runner {
    shared: Arc<Shared>,
    options: Arc<Options>,
    host: Rc<dyn Host>,
    agent: Agent,
    ranges: Ranges,
    ages: Ages,
    last_overview: LastOverview,
    events: Box<dyn FnMut() -> Option<GroupEvent>>,
    bulletins: BTreeMap<NodeId, Arc<[u8]>>,
    /// Groups whose report may be outdated.
    changed: BTreeSet<GroupId>,
    /// Groups that were in the middle of a change, which may end without an event.
    unsettled: BTreeSet<GroupId>,
    inspections: BTreeSet<GroupId>,
    /// Those that began under other options.
    outdated: BTreeSet<GroupId>,
    /// With key ranges, the groups of the running operations.
    operated: BTreeSet<u64>,
    finished: Results<Finished>,
    /// The state of the catalog that the agent has.
    applied: Option<(GroupId, LogIndex)>,
    /// With hash slots, how far its groups have come.
    copied: Position,
    /// The rounds that have not looked for a later one.
    rounds_unread: u32,
    /// When work last finished, or a bulletin came.
    news_at: Moment,
}

pub(super) async fn run(shared: Arc<Shared>, host: Rc<dyn Host>) {
    if shared.options.region.is_some() {
        host.check_routes();
    }
    let level = if shared.options.has_keys { levels::KEY_RANGES } else { LEVEL_WITH_CATALOG };
    while host.level() < level && !host.is_stopping() {
        host.sleep_coarse(PAUSE).await;
    }
    let options = shared.in_force();
    keep_cores_even(&shared, &host, &options);
    let mut runner = Runner {
        agent: Agent::new(Options::clone(&options)),
        ranges: Ranges::new(host.clone(), shared.clone(), options.clone()),
        ages: Ages::new(&shared.options),
        last_overview: LastOverview::new(),
        events: host.events(),
        bulletins: BTreeMap::new(),
        changed: BTreeSet::new(),
        unsettled: BTreeSet::new(),
        inspections: BTreeSet::new(),
        operated: BTreeSet::new(),
        finished: Results::new(),
        applied: None,
        copied: Position::default(),
        rounds_unread: 0,
        news_at: host.now(),
        outdated: BTreeSet::new(),
        options,
        shared,
        host,
    };
    runner.survey().await;
    let (mut has_work, mut inquiry) = (false, Inquiry::new());
    while !runner.host.is_stopping() {
        runner.shared.level.store(runner.host.level(), std::sync::atomic::Ordering::Relaxed);
        runner.watch_options().await;
        runner.watch_groups().await;
        let listed = if runner.options.has_keys { 0 } else { runner.agent.directory().dynamic_groups.len() };
        let pause = round_time(runner.host.groups() + listed as u64);
        if has_work || runner.host.now().since(runner.news_at) < ALERT_FOR {
            runner.pause(pause).await;
        } else {
            runner.host.sleep_coarse(pause).await;
        }
        runner.collect();
        runner.watch_nodes();
        runner.watch_catalog().await;
        // A new leader may have just learned of them.
        if !runner.unlisted_nodes(&runner.host.nodes()).is_empty() {
            runner.watch_nodes();
        }
        inquiry.poll(&runner.host, &mut runner.agent, runner.ranges.reporter.marks);
        let plans = runner.options.patience().is_some() && runner.host.level() >= levels::KEY_RANGES;
        has_work = (runner.reports() || plans || runner.ranges.has_schedule())
            && runner.ranges.poll(&mut runner.agent);
        runner.act();
        runner.last_overview.poll(&runner.host, &runner.shared, runner.agent.directory());
    }
}

/// Starts a task, if the options ask for one, that ends once others are in force.
fn keep_cores_even(shared: &Arc<Shared>, host: &Rc<dyn Host>, options: &Arc<Options>) {
    if let Some(policy) = options.policy.clone().filter(|it| it.evens_cores && host.cores() > 1) {
        let (shared, own, options) = (shared.clone(), shared.clone(), options.clone());
        let is_paused = move || lock(&shared.directory).overview.as_ref().is_none_or(|it| it.is_paused);
        let is_outdated = move || !Arc::ptr_eq(&options, &own.in_force());
        host.spawn(Box::pin(even_cores(host.clone(), policy, is_paused, is_outdated)));
    }
}

impl Runner {
    async fn watch_options(&mut self) {
        let options = self.shared.in_force();
        if Arc::ptr_eq(&options, &self.options) {
            return;
        }
        let before = std::mem::replace(&mut self.options, options.clone());
        keep_cores_even(&self.shared, &self.host, &options);
        self.agent.retune(&options);
        self.ranges.retune(options, &mut self.agent);
        // What follows from the catalog's state depends on the options, so it is read again.
        self.applied = self.applied.map(|(group, _)| (group, LogIndex(0)));
        if before.policy.is_some() != self.options.policy.is_some() {
            self.outdated.clone_from(&self.inspections);
            self.survey().await;
        }
    }

    /// Whether leaders report to the catalog themselves.
    fn reports(&self) -> bool {
        let options = &self.options;
        (options.has_keys || options.policy.is_some()) && self.host.level() >= levels::KEY_RANGES
    }

    /// A bulletin that comes in pieces should not take a long round for each.
    async fn pause(&mut self, mut time: Duration) {
        while time >= 2 * PAUSE && self.host.level() >= levels::KEY_RANGES {
            self.host.sleep(PAUSE).await;
            time -= PAUSE;
            self.watch_bulletins();
            self.agent.poll_message().iter().for_each(|message| self.publish(message));
        }
        self.host.sleep(time).await;
    }

    /// Marks all groups as changed.
    async fn survey(&mut self) {
        for group in CATALOG_GROUPS.map(GroupId) {
            // A new catalog under the id of one that has left this node could never move here.
            if self.host.has_bound(group) {
                self.agent.on_group(group);
            }
        }
        let known = (1..=self.host.groups())
            .chain(CATALOG_GROUPS)
            .chain(self.agent.directory().dynamic_groups.iter().copied())
            .chain(self.ranges.reporter.groups());
        self.changed.extend(known.map(GroupId));
        self.changed.extend(self.host.group_ids().await);
    }

    async fn watch_groups(&mut self) {
        while let Some(event) = (self.events)() {
            match event {
                GroupEvent::Added { group } => self.agent.on_group(group),
                GroupEvent::Dropped { group, .. }
                | GroupEvent::Leader { group, .. }
                | GroupEvent::Members { group, .. } => _ = self.changed.insert(group),
                GroupEvent::Lagged => self.survey().await,
                _ => {}
            }
        }
        self.ages.on_changed(&self.changed);
        self.ages.poll(&self.host, &self.agent.directory().near);
        // News comes before second looks, and the catalog and the youngest groups come first.
        let mut repeated = Vec::new();
        while self.inspections.len() < INSPECTIONS_MAX
            && let Some(group) = self.changed.pop_last().or_else(|| self.unsettled.pop_first())
        {
            self.unsettled.remove(&group);
            if self.inspections.contains(&group) {
                repeated.push(group);
            } else if self.host.leader_of(group) != self.host.node() {
                self.set_report(group, None);
            } else {
                self.inspections.insert(group);
                let (host, options) = (self.host.clone(), self.options.clone());
                self.finished.spawn(&*self.host, async move {
                    Finished::Inspection(group, inspect(&*host, group, &options).await)
                });
            }
        }
        self.changed.extend(repeated);
    }

    fn collect(&mut self) {
        let now = self.host.now();
        for finished in self.finished.take() {
            self.news_at = now;
            match finished {
                Finished::Task(task, result) => self.agent.on_done(now, task, result),
                Finished::Inspection(group, report) => {
                    self.inspections.remove(&group);
                    if self.outdated.remove(&group) {
                        self.changed.insert(group);
                        continue;
                    }
                    if !matches!(
                        report,
                        Ok(None | Some((GroupReport { is_settled: true, .. }, _)))
                            | Err(Error::NoSuchGroup | Error::Moved { .. })
                    ) {
                        self.unsettled.insert(group);
                    }
                    self.set_report(group, report.ok().flatten());
                }
            }
        }
    }

    fn set_report(&mut self, group: GroupId, inspected: Option<(GroupReport, Sample)>) {
        let (options, is_catalog) = (&self.options, CATALOG_GROUPS.contains(&group.0));
        let report = inspected.as_ref().map(|(report, _)| report.clone());
        if (options.has_keys || options.policy.is_some()) && !is_catalog {
            self.ranges.reporter.set(group.0, inspected);
        }
        self.tell_agent(group.0, report);
    }

    /// Keeps the key ranges that are at rest out of the bulletin.
    fn tell_agent(&mut self, group: u64, report: Option<GroupReport>) {
        let is_always_told = !self.options.has_keys || group == 1 || CATALOG_GROUPS.contains(&group);
        let report =
            report.filter(|it| is_always_told || it.underway.is_some() || self.operated.contains(&group));
        self.agent.set_report(self.host.now(), GroupId(group), report);
    }

    /// Tells the agent of the key ranges whose operations have begun or ended.
    fn watch_operations(&mut self) {
        let Some(overview) = &self.agent.directory().overview else { return };
        let operated =
            overview.running.iter().flat_map(Operation::groups).filter(|group| *group < CATALOG_GROUPS.start);
        let before = std::mem::replace(&mut self.operated, operated.collect());
        for group in &before ^ &self.operated {
            self.tell_agent(group, self.ranges.reporter.report(group).cloned());
        }
    }

    fn watch_nodes(&mut self) {
        self.agent.set_level(self.host.level());
        self.agent.set_condition(self.host.is_disk_hung(), self.host.refuses_leaders());
        if self.host.level() >= levels::KEY_RANGES {
            self.agent.set_room(self.host.now(), self.host.room_bytes());
        }
        self.agent.set_held_moves(self.host.held_moves());
        let nodes = self.host.nodes();
        let listed =
            nodes.iter().map(|known| (known.node.0, Peer::new(&known.client, self.host.is_up(known.node))));
        self.agent.set_nodes(self.unlisted_nodes(&nodes).into_iter().chain(listed).collect());
        self.agent.excuse(&std::mem::take(&mut *lock(&self.shared.excused)));
        self.bulletins.retain(|node, _| nodes.iter().any(|known| known.node == *node));
        self.watch_bulletins();
    }

    /// The host lists a node that its configuration lacks only while the two are connected. It is then down, and not removed.
    fn unlisted_nodes(&self, listed: &[PeerAddress]) -> BTreeMap<u32, Peer> {
        self.agent.absent_hosts(|node| {
            listed.iter().all(|known| known.node.0 != node) && self.host.knows(NodeId(node))
        })
    }

    fn watch_bulletins(&mut self) {
        for node in self.host.nodes().iter().map(|known| known.node).filter(|node| *node != self.host.node())
        {
            if let Some(bulletin) = self.host.bulletin(node)
                && self
                    .bulletins
                    .insert(node, bulletin.clone())
                    .is_none_or(|before| !Arc::ptr_eq(&before, &bulletin))
            {
                self.agent.on_bulletin(node.0, &bulletin);
                self.news_at = self.host.now();
            }
        }
    }

    async fn watch_catalog(&mut self) {
        let Some(group) = self.agent.led_catalog() else {
            self.applied = None;
            return;
        };
        let has_keys = self.options.has_keys;
        // Reports may arrive without a pause, so only the first state of a term waits for the end of the log.
        let is_streaming = self.reports() && self.applied.is_some_and(|(known, _)| known == group);
        // With hash slots, news makes the agent visit all groups. New figures alone are not worth that in every round.
        let overview = self.agent.directory().overview.as_ref();
        let is_calm = overview.is_some_and(|overview| overview.is_current && overview.running.is_empty());
        if is_streaming && !has_keys && is_calm && self.rounds_unread < UNREAD_MAX {
            return self.rounds_unread += 1;
        }
        if let Ok(status) = self.host.group_status(group).await
            && (status.applied == status.raft.last || (is_streaming && !self.agent.is_updating()))
            && self.applied != Some((group, status.applied))
            && self.read_catalog(group).await.is_some()
        {
            (self.applied, self.rounds_unread) = (Some((group, status.applied)), 0);
        }
    }

    /// Gives the agent the present state. From feature level 6 on, no read has more than a piece of the groups.
    async fn read_catalog(&mut self, group: GroupId) -> Option<()> {
        let has_keys = self.options.has_keys;
        let mut position = if self.agent.has_catalog() { self.copied } else { Position::default() };
        let (mut changed, mut is_whole) = (BTreeMap::new(), false);
        let bytes = loop {
            let query = match self.host.level() {
                ..levels::KEY_RANGES => Vec::new(),
                _ if has_keys => Query::Excerpt.encode(),
                _ => Query::Changes(position).encode(),
            };
            let bytes = read(&*self.host, group, &query).await.ok()?;
            self.shared.note_message(&bytes);
            if has_keys && let Ok(excerpt) = serde_json::from_slice::<Excerpt>(&bytes) {
                self.ranges.on_catalog(&excerpt.catalog);
                self.agent.set_excerpt(excerpt);
                return Some(());
            }
            let Ok(Changes { epoch, piece, excerpt }) = serde_json::from_slice(&bytes) else { break bytes };
            if epoch != position.epoch {
                (changed, is_whole) = (BTreeMap::new(), true);
            }
            position = Position { epoch, number: piece.last };
            changed.extend(piece.groups);
            if let Some(excerpt) = excerpt {
                self.ranges.on_catalog(&excerpt.catalog);
                self.agent.patch_catalog(excerpt, changed, is_whole);
                self.copied = position;
                return Some(());
            }
        };
        match Catalog::decode(&bytes) {
            Ok(catalog) => {
                self.ranges.on_catalog(&catalog);
                self.agent.set_catalog(catalog);
            }
            Err(error) => {
                tracing::error!(%error, "the state machine does not hold the catalog: wrap it in WithCatalog")
            }
        }
        Some(())
    }

    fn act(&mut self) {
        let now = self.host.now();
        if !self.agent.is_due(now) {
            return;
        }
        let mut actions = self.agent.poll(now);
        if self.options.has_keys {
            self.watch_operations();
            actions.extend(self.agent.poll(now));
        }
        let before = lock(&self.shared.directory).clone();
        if *before != *self.agent.directory() {
            self.last_overview.on_directory(&self.shared, &before, self.agent.directory());
            *lock(&self.shared.directory) = Arc::new(self.agent.directory().clone());
            self.shared.note_reach(&before.near, self.agent.directory());
            self.shared.directory_changes.fetch_add(1, Ordering::Release);
        }
        for action in actions {
            let host = self.host.clone();
            match action {
                Action::Publish(bulletin) => self.publish(&bulletin),
                Action::Propose(task, group, payload) => {
                    self.shared.note_message(&payload);
                    self.finished.spawn(&*self.host, async move {
                        Finished::Task(task, host.propose(group, &payload).await.map(drop))
                    })
                }
                Action::Operate(task, group, operation) => self.finished.spawn(&*self.host, async move {
                    Finished::Task(task, host.operate(group, operation).await)
                }),
            }
        }
    }

    fn publish(&self, bulletin: &[u8]) {
        self.shared.note_message(bulletin);
        if let Err(error) = self.host.publish(bulletin) {
            tracing::warn!(%error, "cannot tell the other nodes which groups this node leads");
        }
    }
}
