//! The way back from a lost majority.
//!
//! 1. Every survivor removes the lost nodes, durably.
//! 2. Each group gets a few election timeouts to commit an entry. That also outlasts any lease of a lost leader.
//! 3. All survivors of the other groups are fenced, so that their logs stand still (`shard/src/refound.rs`).
//! 4. One survivor of each is refounded (`decide.rs`).
//!
//! Steps 2 to 4 repeat until all groups commit, because applying a parent's log may give a child its state. The coordinator keeps
//! nothing: after an interruption, the next run finds each group in one of these steps.

mod decide;
mod survey;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{LogEnd, LogIndex, NodeId, Term};

use self::decide::{Choice, Decision, decide, is_removed};
use self::survey::{Census, GroupKey, Survivor, ask_all, parent_of, take_census};
pub use self::types::{GroupRecovery, RecoverError, RecoverOptions, RecoveryPlan, SplitArgument};
use super::ask::{PATIENCE, Place, describe};
use super::jump::jump;
use super::transport::Transport;
use crate::ids::CoreId;
use crate::mutant;
use crate::wire::maintenance::copies::EndCopy;
use crate::wire::maintenance::recovery::{Discard, Fence, Position, Probe, Refound};

/// The longest election timeouts that may pass without any group's first commit, before the rest count as stuck.
const ELECTIONS_AWAITED: u32 = 4;
/// How often the survivors are asked in each of them.
const POLLS_PER_ELECTION: u32 = 10;
/// How long a node that is named as lost has to answer.
const LOST_PATIENCE: Duration = Duration::from_secs(2);
/// The most times that groups are fenced in one run.
const ROUNDS_MAX: u32 = 6;

/// Finds out what [`recover`] would do. It changes no data, but appends an empty entry to each group that has a leader. It takes four
/// election timeouts if any group is stuck.
///
/// # Errors
/// [`RecoverError`], if a lost node answers, another one does not, or a group cannot be recovered yet.
pub fn plan_recovery(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
) -> Result<RecoveryPlan, RecoverError> {
    let mut run = Run::begin(transport, options)?;
    let census = run.await_commits()?;
    Ok(decide(&census, &run.healthy, &run.nodes, options)?.plan)
}

/// Removes the lost nodes for good, and makes every group with a survivor commit again. **Writes that only the lost nodes had are
/// lost, even if they were acknowledged.** If those nodes still run somewhere, nothing stops them from serving their own clients.
///
/// It recovers only the groups in `plan` and their children, and returns what it did. Their sessions end, and their indexes jump far
/// ahead. Each has one voter at first, and the other survivors join it by themselves.
///
/// # Errors
/// [`RecoverError`]. Groups may stay unavailable until the recovery is repeated.
pub fn recover(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
    plan: &RecoveryPlan,
) -> Result<RecoveryPlan, RecoverError> {
    let mut run = Run::begin(transport, options)?;
    run.exclude_lost()?;
    let mut allowed: BTreeSet<_> = plan.groups.iter().map(|planned| planned.group).collect();
    let mut done = Done::default();
    for round in 0.. {
        let census = run.await_commits()?;
        let decision = decide(&census, &run.healthy, &run.nodes, options)?;
        done.add_losses(&decision.plan);
        let Some(first) = decision.choices.first() else {
            run.discard(&census, &decision)?;
            break;
        };
        if round == ROUNDS_MAX {
            return Err(RecoverError::Stuck { group: first.key.0, count: decision.choices.len() });
        }
        for Choice { key, .. } in &decision.choices {
            if !allowed.contains(&key.0)
                && !parent_of(key).is_some_and(|parent| allowed.contains(&parent.group))
            {
                return Err(RecoverError::PlanOutdated { group: key.0 });
            }
            allowed.insert(key.0);
        }
        let (floors, census) = run.fence(&decision)?;
        let mut decision = decide(&census, &run.healthy, &run.nodes, options)?;
        decision
            .choices
            .retain(|choice| floors.get(choice.key).is_some_and(|floor| is_fenced(choice, *floor)));
        // Once a parent has its new log, nothing says that it never made these splits.
        run.discard(&census, &decision)?;
        run.refound(&decision.choices, &floors)?;
        done.add_groups(decision);
    }
    run.end_copies()?;
    Ok(done.into_plan(run))
}

/// Whether no survivor can change its log any more.
fn is_fenced(choice: &Choice<'_>, floor: LogEnd) -> bool {
    to_fence(choice).all(|survivor| {
        let report = &survivor.report;
        report.term == floor.term.0
            && report.floor == Some((floor.term.0, floor.index.0))
            && report.is_durable
    })
}

fn to_fence<'a>(choice: &Choice<'a>) -> impl Iterator<Item = &'a Survivor> {
    let chosen = choice.chosen.place;
    let is_member = |survivor: &Survivor| survivor.number().is_some() && !mutant::FENCES_ONE.on();
    choice.survivors.iter().filter(move |survivor| survivor.place == chosen || is_member(survivor))
}

/// One run of a plan or a recovery.
struct Run<'a> {
    transport: &'a mut dyn Transport,
    options: &'a RecoverOptions,
    nodes: Vec<NodeId>,
    cores: Vec<Place>,
    /// The longest election timeout of any survivor.
    election: Duration,
    /// The groups that have committed an entry during this run.
    healthy: BTreeSet<GroupKey>,
}

impl<'a> Run<'a> {
    /// Checks that exactly the survivors answer, and reach each other.
    fn begin(transport: &'a mut dyn Transport, options: &'a RecoverOptions) -> Result<Run<'a>, RecoverError> {
        let all: BTreeSet<_> = transport.nodes().map_err(RecoverError::NoNodes)?.into_iter().collect();
        let (lost, nodes): (Vec<_>, Vec<_>) = all.iter().partition(|node| options.lost.contains(node));
        if let Some((node, _)) =
            describe(transport, &lost, LOST_PATIENCE).into_iter().find(|found| found.1.is_ok())
        {
            return Err(RecoverError::StillAnswers { node, heard_by: node });
        }
        if nodes.is_empty() {
            return Err(RecoverError::NoSurvivors);
        }
        let mut found = Vec::new();
        for (node, answer) in describe(transport, &nodes, PATIENCE) {
            found.push((node, answer.map_err(|error| RecoverError::Unreachable { node, error })?));
        }
        let (mut cores, mut election) = (Vec::new(), Duration::from_millis(POLLS_PER_ELECTION.into()));
        for &(node, ref found) in &found {
            if let Some(&gone) = options.lost.iter().find(|gone| found.in_contact.contains(&gone.0)) {
                return Err(RecoverError::StillAnswers { node: gone, heard_by: node });
            }
            if let Some(&other) =
                nodes.iter().find(|other| **other != node && !found.in_contact.contains(&other.0))
            {
                return Err(RecoverError::Partitioned { node, other });
            }
            cores.extend((0..found.cores).map(|core| (node, CoreId(core))));
            election = election
                .max(Duration::from_millis(found.election_base_ms.saturating_add(found.election_spread_ms)));
        }
        Ok(Run { transport, options, nodes, cores, election, healthy: BTreeSet::new() })
    }

    fn exclude_lost(&mut self) -> Result<(), RecoverError> {
        (self.options.on_step)("removing the lost nodes");
        self.nodes.iter().try_for_each(|&node| {
            let excluded = self.transport.exclude(node, &self.options.lost, PATIENCE);
            excluded.map_err(|error| RecoverError::Unreachable { node, error })
        })
    }

    /// Tells the nodes that were started from copies to hold no more replicas back.
    fn end_copies(&mut self) -> Result<(), RecoverError> {
        let questions: Vec<_> = self.nodes.iter().map(|node| ((*node, CoreId(0)), EndCopy)).collect();
        self.nodes.iter().zip(ask_all(self.transport, &questions)?).try_for_each(|(&node, ended)| {
            ended.map_err(|error| RecoverError::Unreachable { node, error: error.into() })
        })
    }

    /// Waits until every group with a survivor has committed an entry, or none has for a while. Refoundings are waited for.
    fn await_commits(&mut self) -> Result<Census, RecoverError> {
        (self.options.on_step)("waiting for each group to commit an entry");
        let mut probes = BTreeMap::<(Place, u64), Position>::new();
        let (mut progress_at, mut unhindered_at) = (self.transport.now(), self.transport.now());
        loop {
            let (census, now) = (take_census(self.transport, &self.cores)?, self.transport.now());
            let (mut open, mut hindered) = (BTreeMap::<Place, Vec<u64>>::new(), None);
            let mut is_waiting = false;
            for (key, survivors) in &census.groups {
                let probe_of = |survivor: &Survivor| {
                    probes.get(&(survivor.place, key.0.0)).filter(|probe| probe.term == survivor.report.term)
                };
                let has_committed = |survivor| {
                    probe_of(survivor).is_some_and(|probe| probe.index <= Survivor::commit(survivor).index.0)
                };
                if survivors.iter().any(has_committed) && self.healthy.insert(key.clone()) {
                    progress_at = now;
                }
                if self.healthy.contains(key) || is_removed(survivors) {
                    continue;
                }
                for survivor in survivors.iter().filter(|survivor| survivor.number().is_some()) {
                    is_waiting = true;
                    if survivor.refounds_at().is_some() || survivor.report.is_loading {
                        progress_at = now;
                        hindered = hindered.or(survivor
                            .report
                            .hindrance
                            .as_ref()
                            .map(|why| (key.0, survivor.node(), why)));
                    }
                    if probe_of(survivor).is_none() {
                        open.entry(survivor.place).or_default().push(key.0.0);
                    }
                }
            }
            match hindered {
                Some((group, node, why)) if now.since(unhindered_at) >= self.options.patience => {
                    return Err(RecoverError::Hindered { group, node, why: why.clone() });
                }
                Some(_) => {}
                None => unhindered_at = now,
            }
            if !is_waiting || now.since(progress_at) >= self.election * ELECTIONS_AWAITED {
                return Ok(census);
            }
            let questions: Vec<_> =
                open.into_iter().map(|(place, groups)| (place, Probe { groups })).collect();
            for ((place, _), appended) in questions.iter().zip(ask_all(self.transport, &questions)?) {
                probes.extend(appended.into_iter().map(|probe| ((*place, probe.group), probe)));
            }
            self.transport.sleep(self.election / POLLS_PER_ELECTION);
        }
    }

    /// Fences the groups of a decision. Returns their floors, and a census in which every fence is durable.
    fn fence(
        &mut self,
        decision: &Decision<'_>,
    ) -> Result<(BTreeMap<GroupKey, LogEnd>, Census), RecoverError> {
        (self.options.on_step)(&format!("stopping the survivors of {} groups", decision.choices.len()));
        let (mut floors, mut fences) = (BTreeMap::new(), BTreeMap::<Place, Fence>::new());
        for choice in &decision.choices {
            let survivors = choice.survivors.iter();
            let index = survivors
                .clone()
                .map(|survivor| survivor.refounds_at().unwrap_or(survivor.last().index))
                .max();
            let term = survivors.map(|survivor| Term(survivor.report.term)).max();
            let floor =
                jump(index.unwrap_or(LogIndex(0)), term.unwrap_or_default(), self.transport.unix_ms());
            for survivor in to_fence(choice) {
                let fence = fences.entry(survivor.place).or_default();
                fence.floors.push(position(choice, floor));
                fence
                    .create
                    .extend((!survivor.number().is_some()).then_some((choice.key.0.0, choice.number.0)));
            }
            floors.insert(choice.key.clone(), floor);
        }
        let questions: Vec<_> = fences.into_iter().collect();
        let written = ask_all(self.transport, &questions)?;
        let give_up = self.transport.now().after(PATIENCE);
        loop {
            let census = take_census(self.transport, &self.cores)?;
            let slow = questions.iter().zip(&written).find(|((place, _), written)| {
                census
                    .logs
                    .get(place)
                    .is_some_and(|&(boot, durable)| boot == written.boot && durable < written.written)
            });
            match slow {
                None => return Ok((floors, census)),
                Some((((node, _), _), _)) if self.transport.now() >= give_up => {
                    return Err(RecoverError::Unreachable {
                        node: *node,
                        error: "its log completes no write".into(),
                    });
                }
                Some(_) => self.transport.sleep(self.election / POLLS_PER_ELECTION),
            }
        }
    }

    fn refound(
        &mut self,
        choices: &[Choice<'_>],
        floors: &BTreeMap<GroupKey, LogEnd>,
    ) -> Result<(), RecoverError> {
        (self.options.on_step)(&format!("starting new logs for {} groups", choices.len()));
        let mut orders = BTreeMap::<Place, Refound>::new();
        for choice in choices {
            let floor = floors[choice.key];
            let order = orders.entry(choice.chosen.place).or_default();
            order.groups.push((position(choice, floor), choice.entries(floor.index)));
        }
        ask_all(self.transport, &orders.into_iter().collect::<Vec<_>>()).map(drop)
    }

    fn discard(&mut self, census: &Census, decision: &Decision<'_>) -> Result<(), RecoverError> {
        let mut orders = BTreeMap::<Place, Discard>::new();
        for key in &decision.discards {
            for survivor in &census.groups[*key] {
                orders.entry(survivor.place).or_default().groups.push(key.0.0);
            }
        }
        ask_all(self.transport, &orders.into_iter().collect::<Vec<_>>()).map(drop)
    }
}

fn position(choice: &Choice<'_>, floor: LogEnd) -> Position {
    Position { group: choice.key.0.0, term: floor.term.0, index: floor.index.0 }
}

/// What the rounds of a recovery have done.
#[derive(Default)]
struct Done(RecoveryPlan);

impl Done {
    fn add_losses(&mut self, round: &RecoveryPlan) {
        self.0.without_survivor.extend(&round.without_survivor);
        self.0.unborn.extend(&round.unborn);
        self.0.may_overlap.extend(&round.may_overlap);
    }

    fn add_groups(&mut self, round: Decision<'_>) {
        let refounded: BTreeSet<_> = round.choices.iter().map(|choice| choice.key.0).collect();
        self.0
            .groups
            .extend(round.plan.groups.into_iter().filter(|planned| refounded.contains(&planned.group)));
    }

    fn into_plan(self, run: Run<'_>) -> RecoveryPlan {
        fn once<T: Ord>(items: Vec<T>) -> Vec<T> {
            BTreeSet::from_iter(items).into_iter().collect()
        }
        let RecoveryPlan { mut groups, without_survivor, unborn, may_overlap, .. } = self.0;
        groups.sort_by_key(|done| done.group);
        groups.dedup_by_key(|done| done.group);
        let is_untouched = |group: &_| groups.binary_search_by_key(group, |done| done.group).is_err();
        RecoveryPlan {
            healthy: run.healthy.iter().map(|key| key.0).filter(is_untouched).collect(),
            survivors: run.nodes,
            groups,
            without_survivor: once(without_survivor),
            unborn: once(unborn),
            may_overlap: once(may_overlap),
        }
    }
}
