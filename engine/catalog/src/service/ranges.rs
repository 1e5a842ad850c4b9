//! Runs the [`Reporter`], and on the catalog's leader the rounds of the planner. It is idle with hash slots, unless there is a
//! policy or a rule, or lost nodes are replaced.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use logdrive::api::{Caller, Error, KeyRange, Request};
use logdrive_shard::{GroupId, NodeId};

use super::calls::{Results, read, sample};
use super::host::Host;
use super::shared::Shared;
use crate::agent::Agent;
use crate::command::{Command, Update};
use crate::keys::Key;
use crate::operation::Change;
use crate::options::Options;
use crate::plan::{Conditions, Round, Schedule};
use crate::probe::{Probe, Probed};
use crate::query::Query;
use crate::reporter::{Reporter, Sample};
use crate::state::Catalog;

/// The most measurements at once.
const MEASUREMENTS_MAX: usize = 256;
const REPORT_PATIENCE: Duration = Duration::from_secs(5);

enum Finished {
    Sample(u64, Option<Sample>),
    SplitKey(u64, Sample, Option<Key>),
    Report(Result<Vec<u64>, bool>),
    Round(Option<Round>),
}

pub(super) struct Ranges {
    host: Rc<dyn Host>,
    shared: Arc<Shared>,
    options: Arc<Options>,
    pub(super) reporter: Reporter,
    /// Only while this node leads the catalog, and plans by itself.
    schedule: Option<Schedule>,
    is_planning: bool,
    measurements: usize,
    finished: Results<Finished>,
}

impl Ranges {
    pub(super) fn new(host: Rc<dyn Host>, shared: Arc<Shared>, options: Arc<Options>) -> Ranges {
        let reporter = Reporter::new(options.node, options.policy.clone());
        Ranges {
            host,
            shared,
            options,
            reporter,
            schedule: None,
            is_planning: false,
            measurements: 0,
            finished: Results::new(),
        }
    }

    /// [`Ranges::on_catalog`] must follow, which begins a schedule if there is a new need for one.
    pub(super) fn retune(&mut self, options: Arc<Options>, agent: &mut Agent) {
        self.reporter.set_policy(self.host.now(), options.policy.clone());
        if !options.has_keys && options.policy.is_none() {
            // The bulletins tell of these groups.
            Vec::from_iter(self.reporter.groups())
                .into_iter()
                .for_each(|group| self.reporter.set(group, None));
        }
        match (&mut self.schedule, options.patience()) {
            (Some(schedule), Some(patience)) => schedule.retune(options.policy.clone(), patience),
            _ => {
                self.schedule = None;
                agent.set_findings(&[], None);
            }
        }
        self.options = options;
    }

    /// Takes a new state of the catalog that this node leads.
    pub(super) fn on_catalog(&mut self, catalog: &Catalog) {
        let options = &self.options;
        if let Some(patience) = options
            .patience()
            .or((options.has_keys || catalog.rules_in_use().is_some()).then_some(Duration::MAX))
            .filter(|_| catalog.queues_splits)
        {
            let new = || Schedule::new(options.policy.clone(), patience, options.groups);
            self.schedule.get_or_insert_with(new).on_catalog(self.host.now(), catalog);
        }
    }

    pub(super) fn has_schedule(&self) -> bool {
        self.schedule.is_some()
    }

    /// Starts the work that is due. Returns whether the next round should follow soon.
    pub(super) fn poll(&mut self, agent: &mut Agent) -> bool {
        self.collect();
        while self.measurements < MEASUREMENTS_MAX
            && let Some(group) = self.reporter.poll_due(self.host.now())
        {
            self.measurements += 1;
            self.spawn(async move |host| Finished::Sample(group, sample(host, GroupId(group)).await.ok()));
        }
        self.reporter.set_level(self.host.level());
        let is_reporting = self.report(agent);
        if !agent.is_checking_rules() {
            self.plan(agent);
        }
        is_reporting || self.is_planning || self.measurements > 0
    }

    fn collect(&mut self) {
        let now = self.host.now();
        for finished in self.finished.take() {
            let (group, sample, key) = match finished {
                Finished::Sample(group, Some(sample)) if self.reporter.wants_key(group, sample) => {
                    if self.options.has_keys {
                        self.spawn(async move |host| {
                            Finished::SplitKey(group, sample, split_key(host, group).await)
                        });
                        continue;
                    }
                    // Keys are spread evenly over their slots.
                    let slots = self.reporter.report(group).map(|report| &report.record.slots);
                    (group, Some(sample), slots.map(|slots| Key::of_slot(slots.start.midpoint(slots.end))))
                }
                Finished::Sample(group, sample) => (group, sample, None),
                Finished::SplitKey(group, sample, key) => (group, Some(sample), key),
                Finished::Report(reply) => {
                    self.reporter.on_reply(now, reply);
                    continue;
                }
                Finished::Round(round) => {
                    self.is_planning = false;
                    self.schedule.iter_mut().for_each(|schedule| schedule.on_round(round.as_ref()));
                    continue;
                }
            };
            self.measurements -= 1;
            self.reporter.on_sample(now, group, sample, key);
        }
    }

    /// Returns whether a report is on its way.
    fn report(&mut self, agent: &Agent) -> bool {
        let directory = agent.directory();
        // The overview has ranges once the catalog knows of level 6, and so keeps them from overlapping.
        let overview = directory.overview.as_ref().filter(|overview| overview.ranges.is_some());
        let Some((group, overview)) = directory.catalog.zip(overview) else { return false };
        self.reporter.set_catalog(group, overview.recalls);
        if let Some(update) = self.reporter.poll_report(self.host.now()) {
            let catalog = self.host.client(GroupId(group)).via(&[NodeId(overview.leader)]);
            let payload = Command::Update(update).encode();
            self.shared.note_message(&payload);
            let call = catalog.call(Request::write(payload), REPORT_PATIENCE);
            self.spawn(async move |_| {
                Finished::Report(match call.await {
                    Ok(answer) => serde_json::from_slice(&answer.reply).map_err(|_| false),
                    Err(failure) => Err(matches!(failure.error, Error::PayloadTooLarge { .. })),
                })
            });
        }
        self.reporter.is_behind()
    }

    fn plan(&mut self, agent: &mut Agent) {
        let schedule = self.schedule.as_ref();
        agent
            .set_findings(schedule.map_or(&[], |it| &it.findings), schedule.and_then(|it| it.waits.as_ref()));
        let Some(group) = agent.led_catalog() else {
            agent.set_findings(&[], None);
            return self.schedule = None;
        };
        let is_paused = agent.directory().overview.as_ref().is_some_and(|overview| overview.is_paused);
        let Some(schedule) = self.schedule.as_mut().filter(|_| !self.is_planning) else {
            return;
        };
        schedule.set_paused(is_paused);
        let has_level_8 = self.host.level() >= crate::LEVEL_WITH_PROMPT_REPAIRS;
        let conditions = Conditions { has_level_8, ..agent.node_conditions() };
        if let Some(situation) = schedule.poll(self.host.now(), conditions) {
            let query = Query::Plan(Box::new(situation.clone())).encode();
            self.is_planning = true;
            let shared = self.shared.clone();
            self.spawn(async move |host| Finished::Round(plan(host, &shared, group, &query).await));
        }
    }

    fn spawn(&self, work: impl AsyncFnOnce(&dyn Host) -> Finished + 'static) {
        let host = self.host.clone();
        self.finished.spawn(&*self.host, async move { work(&*host).await });
    }
}

/// A key that is too long for a split may still divide the data if it is cut short.
async fn split_key(host: &dyn Host, group: u64) -> Option<Key> {
    let reply = read(host, GroupId(group), &Probe::SplitKey.encode()).await.ok()?;
    let (Probed { is_in_place, .. }, key) = Probed::read(group, &reply)?;
    let may_be_long = is_in_place && host.allows_long_bounds();
    let bytes_max = if may_be_long { KeyRange::LONG_BOUND_BYTES_MAX } else { KeyRange::BOUND_BYTES_MAX };
    Some(key[..key.len().min(bytes_max)].into())
}

/// Has the catalog plan a round, and proposes its steps.
async fn plan(host: &dyn Host, shared: &Shared, catalog: GroupId, query: &[u8]) -> Option<Round> {
    let mut round: Round = serde_json::from_slice(&read(host, catalog, query).await.ok()?).ok()?;
    while !round.steps.is_empty() || !round.called_off.is_empty() {
        let update =
            Update { steps: round.steps.clone(), stalled: round.called_off.clone(), ..Update::default() };
        let payload = Command::Update(update).encode();
        shared.note_message(&payload);
        match host.propose(catalog, &payload).await {
            Ok(_) => break,
            Err(Error::PayloadTooLarge { .. }) => {
                round.steps.truncate(round.steps.len() / 2);
                round.called_off.pop_last();
            }
            Err(_) => return None,
        }
    }
    for step in &round.steps {
        match shared.in_force().policy {
            Some(_) => tracing::debug!(change = ?step.change, step.reason, "the policy has planned a step"),
            None if step.copies.is_some() || !matches!(step.change, Change::Move { .. }) => {
                tracing::info!(group = step.change.group(), step.reason, "following a rule")
            }
            None => tracing::info!(change = ?step.change, step.reason, "restoring a replica elsewhere"),
        }
    }
    Some(round)
}
