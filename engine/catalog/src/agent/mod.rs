//! A node's part in placing groups, free of I/O.
//!
//! Every node reports the groups that it leads. The catalog's leader indexes those reports, and publishes the running operations
//! (`indexer.rs`). Each group's leader carries out the operation on its own group (`executor.rs`), and the catalog ends it when the
//! index shows the result. All of this depends only on the present state, so a new leader of either kind simply continues.
//! `stalls.rs` ends what cannot finish.
//!
//! Key ranges are too many for that. An agent then hears only of those that are changing, the catalog's leader sees only an excerpt, and
//! the leaders report to the index themselves (`reporter.rs`).

mod executor;
mod feeds;
mod founding;
mod gaps;
mod heritage;
mod indexer;
mod stalls;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use logdrive_api::levels;
use logdrive_formats::api::{Error, GroupOperation};
use logdrive_shard::{GroupId, Moment};

use crate::CATALOG_GROUPS;
use crate::account::Wait;
use crate::bulletin::{Bulletin, GroupReport, Overview};
use crate::directory::Directory;
use crate::exchange::{Exchange, Message};
use crate::options::Options;
use crate::plan::Conditions;
use crate::query::Excerpt;
use crate::record::GroupRecord;
use crate::rule::RuleOverview;
use crate::state::Catalog;
use crate::summary::RangesOverview;

const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// For this long after its start, a node may still be dialling those that it does not hear.
const DIALLING: Duration = Duration::from_secs(3);
/// How long balancing by number spares a node that was full. That may fill it again, so each time doubles this.
const SPARED: Duration = Duration::from_secs(30);

/// A node that the engine knows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Peer {
    address: String,
    is_up: bool,
}

impl Peer {
    /// A node with this client address, which is heard or not.
    pub fn new(address: &str, is_up: bool) -> Peer {
        Peer { address: address.to_owned(), is_up }
    }
}

/// Names a request to the engine, whose result goes to [`Agent::on_done`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Task {
    catalog: Option<u64>,
    job: Job,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Found,
    Update,
    Follow,
    Retire,
    Run(u64),
    /// Brings the upper group of a merge to the nodes of the lower one.
    Gather(u64),
    /// Changes the copies before or after a move.
    Copy(u64),
    /// Names the leader after a move.
    Prefer(u64),
    Remove(u64),
    Cancel(u64),
    /// Takes the place of `Cancel` once the group has the voters that the move asked for.
    Confirm(u64),
    /// Calls off a move of this group that belongs to no operation.
    Stay(u64),
}

/// What an [`Agent`] asks of its node's engine.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Send this to all other agents, now and whenever one connects.
    Publish(Vec<u8>),
    /// Propose this payload.
    Propose(Task, GroupId, Vec<u8>),
    /// Request this operation.
    Operate(Task, GroupId, GroupOperation),
}

/// One node's logic. Feed it what has changed, call [`Agent::poll`], and perform the actions. It keeps nothing that must survive a
/// restart. [`CatalogService`](crate::CatalogService) does this for a running engine.
#[derive(Debug)]
pub struct Agent {
    options: Options,
    nodes: BTreeMap<u32, Peer>,
    bulletins: BTreeMap<u32, Bulletin>,
    own: Bulletin,
    published: Option<Bulletin>,
    /// Carries the bulletins from feature level 6 on.
    exchange: Exchange,
    /// Only while this node leads it.
    catalog: Option<Catalog>,
    /// The ranges of `catalog`, if it has keys or a policy.
    ranges: Option<RangesOverview>,
    heir: heritage::Heir,
    gaps: gaps::Gaps,
    /// What the planner has found about the rules of `catalog`.
    findings: Vec<RuleOverview>,
    /// The same about all its groups.
    waits: Option<Vec<Wait>>,
    started: Option<Moment>,
    /// The newest catalog group that had a leader, and its highest term.
    newest_term: (u64, u64),
    /// Nodes that need not confirm that there is no catalog yet.
    excused: BTreeSet<u32>,
    /// When each task may run again: never while it is in flight.
    tasks: BTreeMap<Task, Moment>,
    /// How often the main step of each running operation has succeeded.
    successes: BTreeMap<u64, u32>,
    /// Only while this node leads the catalog.
    stalls: stalls::Stalls,
    /// By group that this node leads: since when its move has had no operation, and has lacked a node.
    unowned_moves: BTreeMap<u64, Moment>,
    times_full: u32,
    spared_until: Moment,
    held_moves: feeds::HeldMoves,
    /// The cluster has level 6.
    has_limits: bool,
    /// The most groups in one entry. It shrinks if the engine's limit on payloads is low.
    records_max: usize,
    directory: Directory,
    actions: Vec<Action>,
    due: Moment,
}

impl Agent {
    /// An agent that knows only the configured groups.
    pub fn new(options: Options) -> Agent {
        let directory = Directory::initial(&options);
        Agent {
            nodes: BTreeMap::new(),
            bulletins: BTreeMap::new(),
            own: Bulletin {
                zone: options.zone.clone(),
                transfer_bytes_per_s: options.transfer_bytes_per_s,
                priority: if options.policy.is_some() { options.priority } else { 0 },
                ..Bulletin::default()
            },
            published: None,
            exchange: Exchange::new(options.node),
            catalog: None,
            ranges: None,
            heir: heritage::Heir::default(),
            gaps: gaps::Gaps::default(),
            findings: Vec::new(),
            waits: None,
            started: None,
            newest_term: (0, 0),
            excused: BTreeSet::new(),
            tasks: BTreeMap::new(),
            successes: BTreeMap::new(),
            stalls: BTreeMap::new(),
            unowned_moves: BTreeMap::new(),
            times_full: 0,
            spared_until: Moment(0),
            held_moves: feeds::HeldMoves::default(),
            has_limits: false,
            records_max: indexer::RECORDS_MAX,
            directory,
            actions: Vec::new(),
            due: Moment(0),
            options,
        }
    }

    pub(crate) fn set_held_moves(&mut self, moves: feeds::Waits) {
        let has_changed = self.held_moves.set(moves);
        self.wake_if(has_changed);
    }

    /// Sets the feature level. From level 6 on, splits wait for their turn, and stalled operations show their reasons and end.
    pub fn set_level(&mut self, level: u16) {
        if !self.has_limits && level >= levels::KEY_RANGES {
            (self.has_limits, self.published, self.due) = (true, None, Moment(0));
        }
        if !self.heir.has_level && level >= levels::KEPT_RULES {
            (self.heir.has_level, self.due) = (true, Moment(0));
        }
        if level >= levels::REGIONS && self.own.region != self.options.region {
            (self.own.region, self.due) = (self.options.region.clone(), Moment(0));
        }
    }

    /// Sets the cluster's nodes, this one included.
    pub fn set_nodes(&mut self, nodes: BTreeMap<u32, Peer>) {
        if self.nodes != nodes {
            self.due = Moment(0);
            self.exchange.retain(|node| nodes.contains_key(&node));
        }
        self.bulletins.retain(|node, _| nodes.contains_key(node));
        self.nodes = nodes;
    }

    /// Sets the report of a group that this node leads, or withdraws it.
    pub fn set_report(&mut self, now: Moment, group: GroupId, report: Option<GroupReport>) {
        self.wake_if(self.own.leads.get(&group.0) != report.as_ref());
        if let Some(report) = report {
            self.own.leads.insert(group.0, report);
        } else if self.own.leads.remove(&group.0).is_some_and(|report| !report.record.slots.is_empty()) {
            self.directory.last_led.insert(group.0, now);
        }
        if self.led_catalog().is_none() {
            self.catalog = None;
        }
    }

    /// Notes that a group exists. Before the first poll, name all [`CATALOG_GROUPS`] that this node has or had a replica of.
    pub fn on_group(&mut self, group: GroupId) {
        if CATALOG_GROUPS.contains(&group.0) && self.own.catalog < Some(group.0) {
            self.own.catalog = Some(group.0);
            self.own.outcomes.clear();
            self.successes.clear();
            self.own.obstacles.clear();
            self.catalog = None;
            self.wake_if(true);
        }
    }

    /// Takes what another agent has published.
    pub fn on_bulletin(&mut self, node: u32, bytes: &[u8]) {
        let (catalog, whole) = if let Some(message) = Message::decode(bytes) {
            (message.head.catalog, self.exchange.receive(node, message))
        } else if let Some(bulletin) = Bulletin::decode(bytes) {
            (bulletin.catalog, Some(bulletin))
        } else {
            return tracing::warn!(node, "ignoring a bulletin that is not from a catalog of this version");
        };
        self.on_group(GroupId(catalog.unwrap_or(0)));
        self.wake_if(whole.is_some());
        self.bulletins.extend(whole.map(|bulletin| (node, bulletin)));
    }

    pub(crate) fn retune(&mut self, options: &Options) {
        self.own.transfer_bytes_per_s = options.transfer_bytes_per_s;
        self.own.priority = if options.policy.is_some() { options.priority } else { 0 };
        (self.options, self.due) = (options.clone(), Moment(0));
    }

    /// The catalog's group, if this node leads it.
    pub fn led_catalog(&self) -> Option<GroupId> {
        self.own.catalog.filter(|group| self.own.leads.contains_key(group)).map(GroupId)
    }

    /// Sets the state of [`Agent::led_catalog`], with the whole log applied.
    pub fn set_catalog(&mut self, catalog: Catalog) {
        self.wake_if(self.catalog.as_ref() != Some(&catalog));
        self.ranges =
            (catalog.queues_splits && self.options.policy.is_some()).then(|| catalog.ranges_overview());
        self.gaps.set(if catalog.has_level_6() { catalog.index().gaps() } else { Vec::new() });
        self.catalog = Some(catalog);
    }

    /// Takes the place of [`Agent::set_catalog`] with key ranges.
    pub(crate) fn set_excerpt(&mut self, Excerpt { catalog, ranges, gaps }: Excerpt) {
        self.gaps.set(gaps);
        self.ranges = catalog.has_keys.then_some(ranges);
        (self.catalog, self.due) = (Some(catalog), Moment(0));
    }

    /// Takes the place of [`Agent::set_catalog`] with hash slots, from feature level 6 on. `changed` has the groups that differ from the
    /// state that the agent has, or all of them if it `is_whole`.
    pub(crate) fn patch_catalog(
        &mut self,
        Excerpt { mut catalog, ranges, gaps }: Excerpt,
        changed: BTreeMap<u64, Option<GroupRecord>>,
        is_whole: bool,
    ) {
        self.gaps.set(gaps);
        let before = self.catalog.take().filter(|_| !is_whole).unwrap_or_default();
        (catalog.groups, catalog.derived) = (before.groups, before.derived);
        changed.into_iter().for_each(|(group, record)| catalog.set_group(group, record));
        catalog.derived.replaced.clear();
        self.ranges = (catalog.queues_splits && self.options.policy.is_some()).then_some(ranges);
        (self.catalog, self.due) = (Some(catalog), Moment(0));
    }

    pub(crate) fn set_findings(&mut self, findings: &[RuleOverview], waits: Option<&Vec<Wait>>) {
        if self.findings != findings || self.waits.as_ref() != waits {
            (self.findings, self.waits, self.due) = (findings.to_vec(), waits.cloned(), Moment(0));
        }
    }

    pub(crate) fn has_catalog(&self) -> bool {
        self.catalog.is_some()
    }

    /// Whether an update of this agent's is on its way into the log.
    pub(crate) fn is_updating(&self) -> bool {
        self.is_in_flight(Job::Update)
    }

    /// Sets the room that this node has. Small changes are not worth a bulletin, and a catalog that waits for requests needs no figure.
    pub(crate) fn set_room(&mut self, now: Moment, bytes: u64) {
        let bytes = match self.options.patience() {
            _ if self.options.is_full(bytes) => 0,
            Some(_) => bytes,
            None => u64::MAX,
        };
        if bytes == 0 && self.options.region.is_some() && self.options.policy.is_none() {
            self.times_full += u32::from(!self.own.was_full);
            self.spared_until = now.after(SPARED * (1 << (self.times_full - 1).min(16)));
        }
        self.wake_if(self.own.was_full != (now < self.spared_until));
        self.own.was_full = now < self.spared_until;
        if self.own.room_bytes.map_or(bytes < u64::MAX, |known| known.abs_diff(bytes) > known / 16) {
            (self.own.room_bytes, self.due) = (Some(bytes), Moment(0));
        }
    }

    /// Sets what keeps this node from its work although it is heard.
    pub(crate) fn set_condition(&mut self, is_disk_hung: bool, refuses_leaders: bool) {
        let condition = (is_disk_hung, refuses_leaders && self.options.policy.is_some());
        self.wake_if((self.own.is_disk_hung, self.own.refuses_leaders) != condition);
        (self.own.is_disk_hung, self.own.refuses_leaders) = condition;
    }

    pub(crate) fn node_conditions(&self) -> Conditions {
        let up = self.nodes.keys().filter_map(|node| Some((*node, self.bulletin(*node)?)));
        let willing = up.clone().filter(|(_, bulletin)| !bulletin.refuses_leaders);
        let highest = willing.map(|(_, bulletin)| bulletin.priority).max();
        Conditions {
            down: self.nodes.keys().copied().filter(|node| self.is_down(*node)).collect(),
            room: up.clone().filter_map(|(node, bulletin)| Some((node, bulletin.room_bytes?))).collect(),
            once_full: up.clone().filter(|(_, bulletin)| bulletin.was_full).map(|(node, _)| node).collect(),
            followers: up
                .filter(|(_, bulletin)| bulletin.refuses_leaders || Some(bulletin.priority) < highest)
                .map(|(node, _)| node)
                .collect(),
            stalled: self.own.overview.iter().flat_map(|overview| overview.stalls.keys()).copied().collect(),
            has_level_8: false,
        }
    }

    /// Lets the first catalog be created without these nodes. The caller knows that they cannot have one.
    pub fn excuse(&mut self, nodes: &[u32]) {
        self.excused.extend(nodes);
        self.wake_if(!nodes.is_empty());
    }

    /// Takes the result of an action.
    pub fn on_done(&mut self, now: Moment, task: Task, result: Result<(), Error>) {
        let pause = if task.job == Job::Update && result.is_ok() { Duration::ZERO } else { RETRY_PAUSE };
        self.tasks.insert(task, now.after(pause));
        if let Err(Error::PayloadTooLarge { .. }) = result {
            self.records_max = self.records_max.div_ceil(2);
        }
        if let Err(error) = result {
            tracing::debug!(?task, %error, "a step of the catalog failed");
        }
        // A move that still waits to begin would follow its own cancellation, which must therefore be repeated.
        let is_early = matches!(task.job, Job::Cancel(id) if self.is_in_flight(Job::Run(id)));
        if task.catalog == self.own.catalog && !is_early {
            self.own
                .outcomes
                .extend(executor::outcome(task.job, result).map(|it| self.held_moves.explain(it, result)));
            self.note_obstacle(task.job, result);
            if let (Job::Run(id), Ok(())) = (task.job, result) {
                *self.successes.entry(id).or_default() += 1;
            }
        }
        self.wake_if(true);
    }

    /// Whether [`Agent::poll`] has anything to do. In an idle cluster, it has not.
    pub fn is_due(&self, now: Moment) -> bool {
        self.due <= now || self.exchange.is_due()
    }

    /// Updates the directory, and returns what to do. `now` also tells this agent from its predecessors, so it must not repeat after a
    /// restart.
    pub fn poll(&mut self, now: Moment) -> Vec<Action> {
        if self.due <= now {
            self.decide(now);
        }
        let message = self.poll_message();
        self.actions.extend(message.map(Action::Publish));
        std::mem::take(&mut self.actions)
    }

    /// What to publish. Between polls, this only sends and asks for the pieces of bulletins, and so visits few groups.
    pub(crate) fn poll_message(&mut self) -> Option<Vec<u8>> {
        self.exchange.poll(|node| self.nodes.get(&node).is_some_and(|peer| peer.is_up))
    }

    fn decide(&mut self, now: Moment) {
        self.tasks.retain(|_, retry_at| *retry_at > now);
        self.due = self.tasks.values().copied().min().unwrap_or(Moment::NEVER);
        self.maybe_found();
        self.lead_catalog(now);
        self.show_doubt(now);
        self.update_directory(now);
        self.remember_rules();
        self.update_regions(now);
        let noted = (self.own.obstacles.clone(), self.own.outcomes.clone());
        self.run_operations();
        // The catalog's leader has read its own bulletin already, and no message will bring it this change.
        if self.own.overview.is_some() {
            self.wake_if(
                noted.0 != self.own.obstacles || self.own.outcomes.keys().any(|id| !noted.1.contains_key(id)),
            );
        }
        self.end_unowned_moves(now);
        if self.published.as_ref() != Some(&self.own) {
            self.published = Some(self.own.clone());
            if self.has_limits {
                self.exchange.set(now.0, self.own.clone());
            } else {
                self.actions.push(Action::Publish(self.own.clone().for_level_5().encode()));
            }
        }
    }

    /// Where groups are, as of the last poll.
    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    fn wake_if(&mut self, has_changed: bool) {
        if has_changed {
            self.due = Moment(0);
        }
    }

    fn is_in_flight(&self, job: Job) -> bool {
        self.tasks.get(&Task { catalog: self.own.catalog, job }) == Some(&Moment::NEVER)
    }

    /// Starts a job, unless it is in flight or pausing.
    fn start(&mut self, job: Job, action: impl FnOnce(Task) -> Action) {
        let task = Task { catalog: self.own.catalog, job };
        self.tasks.entry(task).or_insert_with(|| {
            self.actions.push(action(task));
            Moment::NEVER
        });
    }

    fn operate(&mut self, job: Job, group: u64, operation: GroupOperation) {
        self.start(job, |task| Action::Operate(task, GroupId(group), operation));
    }

    /// Whether a node is of no use to its groups. One whose disk hangs is still heard, and its other cores may still lead.
    fn is_down(&self, node: u32) -> bool {
        self.bulletin(node).is_none_or(|bulletin| bulletin.is_disk_hung)
    }

    /// A node's bulletin, if the node is heard.
    fn bulletin(&self, node: u32) -> Option<&Bulletin> {
        if node == self.options.node {
            return Some(&self.own);
        }
        self.nodes.get(&node).filter(|peer| peer.is_up).and(self.bulletins.get(&node))
    }

    /// The newest report of each group, and its author.
    fn reports(&self) -> Reports<'_> {
        let mut newest = Reports::new();
        for &node in self.nodes.keys() {
            for (&group, report) in self.bulletin(node).iter().flat_map(|bulletin| &bulletin.leads) {
                let known = newest.entry(group).or_insert((node, report));
                if known.1.record.version < report.record.version {
                    *known = (node, report);
                }
            }
        }
        newest.retain(|group, _| *group < CATALOG_GROUPS.start || Some(*group) == self.own.catalog);
        newest
    }

    /// The catalog's group and term, and its leader's overview. A node that returns is heard before its new bulletin arrives, and its
    /// old one may list operations that ended long ago.
    fn overview(&self, reports: &Reports<'_>) -> Option<((u64, u64), &Overview)> {
        let group = self.own.catalog?;
        let (leader, report) = reports.get(&group)?;
        let term = (group, report.record.version.0);
        Some((term, self.bulletin(*leader)?.overview.as_ref().filter(|_| term >= self.newest_term)?))
    }

    /// A bulletin outlasts the contact, and the overview names nodes that were never heard.
    fn update_regions(&mut self, now: Moment) {
        let (Directory { regions, near, unheard, overview, .. }, me) =
            (&mut self.directory, self.options.node);
        let listed = overview.iter().flat_map(|it| &it.nodes).map(|(node, it)| (node, &it.record.region));
        let told = self.bulletins.iter().chain([(&me, &self.own)]).map(|(node, it)| (node, &it.region));
        regions.extend(listed.chain(told).filter_map(|(node, region)| Some((*node, region.clone()?))));
        regions.retain(|node, _| self.nodes.contains_key(node));
        let Some(own) = &self.own.region else { return };
        let neighbours = regions.iter().filter(|(node, region)| *region == own && **node != me);
        *near = [me].into_iter().chain(neighbours.map(|(node, _)| *node)).collect();
        let dialling = self.options.client_patience.map_or(DIALLING, |patience| patience.min(DIALLING));
        let dialled_at = self.started.get_or_insert(now).after(dialling);
        if now < dialled_at {
            self.due = self.due.min(dialled_at);
        } else {
            let down = self.nodes.iter().filter(|(_, peer)| !peer.is_up);
            *unheard = down.map(|(node, _)| *node).collect();
        }
    }

    fn update_directory(&mut self, now: Moment) {
        let mut directory = std::mem::take(&mut self.directory);
        let (reports, me) = (self.reports(), self.options.node);
        let (term, overview) = self.overview(&reports).unzip();
        overview.iter().for_each(|overview| directory.learn_losses(&overview.lost));
        let dynamic = self.options.groups + 1..CATALOG_GROUPS.start;
        let reported =
            reports.range(dynamic.clone()).map(|(group, (_, report))| (group, &report.record.slots));
        let listed = overview.iter().flat_map(|overview| &overview.dynamic_groups);
        // Later sources override earlier ones, and the groups know best.
        let start =
            |(group, slots): (&u64, &Range<u16>)| (!slots.is_empty()).then_some((slots.start, *group));
        let neighbours = (reports.values().filter(|(_, report)| !report.record.slots.is_empty()))
            .filter_map(|(_, report)| Some((report.record.slots.end, report.next?)));
        let beginnings =
            listed.clone().filter_map(start).chain(neighbours).chain(reported.clone().filter_map(start));
        let living = beginnings.filter(|(_, group)| !directory.lost.contains(group));
        for (at, child) in living.collect::<BTreeMap<_, _>>() {
            // The overview may still list a group that a settled neighbour has taken over.
            let lower = directory.group_of(at).and_then(|lower| reports.get(&lower));
            let is_taken =
                lower.is_some_and(|(_, lower)| lower.is_settled && lower.record.slots.contains(&at));
            if self.has_limits && is_taken && !reports.contains_key(&child) {
                continue;
            }
            directory.learn_split(now, at, child, |parent| self.own.leads.contains_key(&parent));
        }
        for (group, (_, report)) in
            reports.iter().filter(|(_, (_, report))| self.has_limits && report.is_settled)
        {
            directory.learn_merges(*group, &report.record.slots, |other| reports.contains_key(&other));
        }
        let known = reported.chain(listed);
        directory.unreported.retain(|child| !reports.contains_key(child));
        if overview.is_some() {
            // Only the catalog can tell a removed group from one without a leader.
            directory.dynamic_groups.clear();
        }
        let groups = known.map(|(group, _)| group).chain(directory.first_slots.values());
        directory.dynamic_groups.extend(groups.filter(|group| dynamic.contains(group)));
        let remote = reports
            .iter()
            .filter(|(_, (leader, report))| *leader != me && !report.record.voters.contains(&me));
        directory.remote_leaders = remote.map(|(group, (leader, _))| (*group, *leader)).collect();
        let partial = reports.iter().filter(|(_, (_, report))| report.record.voters.len() < self.nodes.len());
        directory.voters =
            partial.map(|(group, (_, report))| (*group, report.record.voters.clone())).collect();
        let with_slots = reports.values().filter(|(_, report)| !report.record.slots.is_empty());
        directory.voters_min = with_slots.map(|(_, report)| report.record.voters.len()).min();
        (directory.catalog, directory.overview) = (self.own.catalog, overview.cloned());
        self.directory = directory;
        self.newest_term = term.unwrap_or(self.newest_term);
    }
}

/// By group: its leader, and that node's report.
type Reports<'a> = BTreeMap<u64, (u32, &'a GroupReport)>;
