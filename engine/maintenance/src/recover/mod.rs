//! The way back from a lost majority.
//!
//! 1. Every survivor moves to a new history (`history.rs`) and removes the lost nodes, durably.
//! 2. Each group gets a few election timeouts to commit an entry (`commits.rs`). That also outlasts any lease of a lost leader.
//! 3. All survivors of the other groups are fenced, so that their logs stand still (`shard/src/refound.rs`). States that will be cut,
//!    replaced or ended are then written to files (`aside.rs`). Entries that follow damage are saved before the fence (`remains.rs`).
//! 4. Replicas that have no future are deleted (`delete.rs`), and one survivor of each other group is refounded (`decide.rs`).
//!
//! Steps 2 to 4 repeat until all groups commit, because applying a parent's log may give a child its state. The coordinator keeps
//! nothing: after an interruption, the next run finds each group in one of these steps.

mod arguments;
mod aside;
mod commits;
mod decide;
mod delete;
mod families;
mod history;
mod merges;
mod remains;
mod spans;
mod survey;
mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, LogEnd, LogIndex, NodeId, ReplicaNumber};

use self::decide::{Choice, Decision, decide};
use self::history::{Memories, tell};
use self::spans::lost_neighbours;
use self::survey::{Census, GroupKey, Survivor, ask_all, is_removed, parent_of, take_census};
pub use self::types::{
    GroupRecovery, HinderedGroup, KeySpan, RecoverError, RecoverOptions, RecoveryPlan, SetAside,
    SplitArgument,
};
use super::ask::{PATIENCE, Place, UNLISTED, describe};
use super::jump::recovery_start;
use super::transport::Transport;
use crate::ids::CoreId;
use crate::mutant;
use crate::wire::maintenance::copies::EndCopy;
use crate::wire::maintenance::recovery::{Fence, Forgive, Position, Refound};

/// How often the survivors are asked in each election timeout.
const POLLS_PER_ELECTION: u32 = 10;
/// How long a node that is named as lost has to answer.
const LOST_PATIENCE: Duration = Duration::from_secs(2);
/// The most times that groups are fenced in one run.
const ROUNDS_MAX: u32 = 6;
/// How often, and at what interval, a census is repeated while it may show a passing state.
const RECOUNTS_MAX: u32 = 20;
const RECOUNT_INTERVAL: Duration = Duration::from_millis(10);

/// Finds out what [`recover`] would do. It changes and deletes no data, but appends an empty entry to each group that has a leader. The removed
/// replicas that it finds stay for an hour, or until a recovery ends. It takes four election timeouts if any group is stuck.
///
/// # Errors
/// [`RecoverError`], if a lost node answers, or another one does not.
pub fn plan_recovery(
    transport: &mut dyn Transport,
    options: &RecoverOptions,
) -> Result<RecoveryPlan, RecoverError> {
    let mut run = Run::begin(transport, options)?;
    let census = run.await_commits()?;
    let mut plan = decide(&census, &run.healthy, &run.nodes, options)?.plan;
    run.memories.describe(&options.lost, &mut plan);
    Ok(plan)
}

/// Removes the lost nodes for good, and makes every group with a survivor commit again. **Writes that only the lost nodes had are
/// lost, even if they were acknowledged.** If those nodes still run somewhere, they serve their own clients until they reach a survivor.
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
    let census = run.census()?;
    remains::check_dir(run.transport, options, &census, plan)?;
    run.begin_history(&census, plan)?;
    run.exclude_lost()?;
    let own_log = |planned: &GroupRecovery| planned.from_parent.map_or(planned.last, |_| LogIndex(0));
    let mut allowed = plan.groups.iter().map(|planned| (planned.group, own_log(planned))).collect();
    let mut done = Done::default();
    for round in 0.. {
        let census = run.await_commits()?;
        let decision = decide(&census, &run.healthy, &run.nodes, options)?;
        // An older build deletes a removed replica even if that is the last copy.
        let was_kept = |group: &&GroupId| {
            plan.groups.iter().any(|planned| planned.group == **group && planned.from_parent.is_none())
                && !plan.without_survivor.contains(group)
        };
        if let Some(&group) = decision.plan.without_survivor.iter().find(was_kept) {
            return Err(RecoverError::PlanOutdated { group });
        }
        done.add_losses(&decision.plan);
        let given_up: Vec<_> = census.given_up().map(|(key, _)| key.0).collect();
        remains::save(run.transport, options, &census, &decision, &mut done.0.saved_entries)?;
        let open = given_up.iter().copied().chain(decision.choices.iter().map(|choice| choice.key.0));
        let open = open.chain(decision.postponed.iter().copied());
        let Some(group) = open.clone().next() else {
            run.set_aside(&census, &decision, &mut done.0.set_aside)?;
            run.dissolve(&census, &decision, true)?;
            run.discard(&census, &decision)?;
            run.dismiss(&decision)?;
            run.forgive(&census)?;
            (done.0.hindered, done.0.spans) = (decision.plan.hindered, decision.plan.spans);
            break;
        };
        if round == ROUNDS_MAX {
            return Err(RecoverError::Stuck { group, count: open.count() });
        }
        check_planned(&decision, &mut allowed)?;
        if !given_up.is_empty() {
            run.abandon(&census)?;
            continue;
        }
        run.healthy.retain(|key| !decision.continues(key));
        let (floors, mut census) = run.fence(&census, decision.choices.iter().map(Fencing::of))?;
        if census.given_up().next().is_some() {
            continue;
        }
        // Otherwise a child that still waits for its parent would count as lost.
        census.hinder_busy(&run.verdict);
        let mut decision = decide(&census, &run.healthy, &run.nodes, options)?;
        decision
            .choices
            .retain(|choice| floors.get(choice.key).is_some_and(|floor| is_fenced(choice, *floor)));
        check_planned(&decision, &mut allowed)?;
        run.set_aside(&census, &decision, &mut done.0.set_aside)?;
        // Once a group has its new log, nothing says that it made these merges, or never made these splits.
        let is_unfinished = run.dissolve(&census, &decision, false)?;
        run.discard(&census, &decision)?;
        run.refound(&decision.choices, &floors)?;
        if is_unfinished {
            run.dissolve(&census, &decision, true)?;
        }
        run.refounded.extend(decision.choices.iter().map(|choice| choice.key.clone()));
        done.add_groups(decision);
    }
    run.end_copies()?;
    Ok(done.into_plan(run))
}

/// Fails if a group would lose more than the operator has accepted. `allowed` has the least end of each log, and gains new children.
fn check_planned(
    decision: &Decision<'_>,
    allowed: &mut BTreeMap<GroupId, LogIndex>,
) -> Result<(), RecoverError> {
    for Choice { key, chosen, .. } in &decision.choices {
        if parent_of(key).is_some_and(|parent| allowed.contains_key(&parent.group)) {
            allowed.entry(key.0).or_default();
        }
        if allowed.get(&key.0).is_none_or(|last| chosen.last().index < *last) {
            return Err(RecoverError::PlanOutdated { group: key.0 });
        }
    }
    Ok(())
}

/// Whether no survivor can change its log any more.
fn is_fenced(choice: &Choice<'_>, floor: LogEnd) -> bool {
    Fencing::of(choice).members.iter().all(|survivor| survivor.is_fenced_at(floor))
}

/// The replicas of one group that are to be fenced.
struct Fencing<'a> {
    key: &'a GroupKey,
    survivors: &'a [Survivor],
    members: Vec<&'a Survivor>,
    highest_index: LogIndex,
    /// For a member that has no replica yet.
    number: ReplicaNumber,
}

impl<'a> Fencing<'a> {
    fn of(&Choice { key, chosen, survivors, highest_index, number, .. }: &Choice<'a>) -> Fencing<'a> {
        let is_member = |survivor: &Survivor| survivor.number().is_some() && !mutant::FENCES_ONE.on();
        let members = survivors.iter().filter(|it| it.place == chosen.place || is_member(it)).collect();
        Fencing { key, survivors, members, highest_index, number }
    }
}

/// One run of a plan or a recovery.
struct Run<'a> {
    transport: &'a mut dyn Transport,
    options: &'a RecoverOptions,
    nodes: Vec<NodeId>,
    cores: Vec<Place>,
    memories: Memories,
    /// Some of the lost nodes are not removed yet.
    has_lost_members: bool,
    /// The longest election timeout of any survivor.
    election: Duration,
    /// The groups that have committed an entry during this run.
    healthy: BTreeSet<GroupKey>,
    /// The groups that this run has given a new log.
    refounded: BTreeSet<GroupKey>,
    /// The children that the last census found without a state, and without a parent that would give them one.
    suspects: BTreeSet<GroupKey>,
    /// Why the last wait for commits has left replicas busy, if it has.
    verdict: Option<String>,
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
        let memories = Memories::recall(transport, &nodes)?;
        let unlisted = &memories.met() - &all;
        if let Some(&node) = unlisted.iter().find(|node| !options.lost.contains(node)) {
            return Err(RecoverError::Unreachable { node, error: UNLISTED.into() });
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
        let has_lost_members = !lost.is_empty() || !unlisted.is_empty();
        Ok(Run {
            transport,
            options,
            nodes,
            cores,
            memories,
            has_lost_members,
            election,
            healthy: BTreeSet::new(),
            refounded: BTreeSet::new(),
            suspects: BTreeSet::new(),
            verdict: None,
        })
    }

    fn begin_history(&mut self, census: &Census, plan: &RecoveryPlan) -> Result<(), RecoverError> {
        let stays_down =
            |group: &GroupId| !plan.unborn.contains(group) && plan.groups.iter().all(|it| it.group != *group);
        let down =
            Vec::from_iter(lost_neighbours(census).filter(stays_down).chain(plan.without_survivor.clone()));
        let discards = self.options.discard_lost_groups;
        let has_work = self.has_lost_members || !plan.groups.is_empty() || (discards && !down.is_empty());
        self.memories.begin_history(self.transport, &self.nodes, has_work, Some(down).filter(|_| !discards))
    }

    /// Lets a core with unknown losses take new groups again, if it has a replica of every group that counts on its vote.
    fn forgive(&mut self, census: &Census) -> Result<(), RecoverError> {
        let lacks = |node: NodeId, survivors: &[Survivor]| {
            let newest = survivors.iter().max_by_key(|survivor| survivor.last());
            newest.is_some_and(|newest| newest.membership.is_voter(node))
                && !survivors.iter().any(|survivor| survivor.node() == node && survivor.number().is_some())
        };
        let is_whole = |place: &&Place| {
            census.groups.values().all(|survivors| is_removed(survivors) || !lacks(place.0, survivors))
        };
        let questions: Vec<_> =
            census.with_unknown_losses.iter().filter(is_whole).map(|place| (*place, Forgive)).collect();
        if questions.is_empty() {
            return Ok(());
        }
        for (((node, _), _), answer) in questions.iter().zip(ask_all(self.transport, &questions)?) {
            if let Err(remedy) = answer {
                (self.options.on_step)(&format!(
                    "node {node} takes no new groups, because its log is damaged: {remedy}, and repeat the recovery"
                ));
            }
        }
        Ok(())
    }

    fn exclude_lost(&mut self) -> Result<(), RecoverError> {
        if !self.options.lost.is_empty() {
            (self.options.on_step)("removing the lost nodes");
        }
        self.nodes.iter().try_for_each(|&node| {
            let excluded = self.transport.exclude(node, &self.options.lost, PATIENCE);
            excluded.map_err(|error| RecoverError::Unreachable { node, error })
        })
    }

    /// Tells the nodes that were started from copies to hold no more replicas back.
    fn end_copies(&mut self) -> Result<(), RecoverError> {
        tell(self.transport, &self.nodes, &EndCopy)
    }

    fn census(&mut self) -> Result<Census, RecoverError> {
        let mut census = take_census(self.transport, &self.cores)?;
        for recounts in 0.. {
            let is_partial = census.drop_unconfirmed(&self.healthy, &mut self.suspects);
            if recounts == RECOUNTS_MAX || !(is_partial || census.awaits_keys()) {
                break;
            }
            self.transport.sleep(RECOUNT_INTERVAL);
            census = take_census(self.transport, &self.cores)?;
        }
        census.give_up(|key| self.options.give_up.contains(&key.0) && !self.healthy.contains(key));
        Ok(census)
    }

    /// Fences groups. Returns their floors, and a census in which every fence is durable.
    fn fence<'c>(
        &mut self,
        before: &Census,
        groups: impl ExactSizeIterator<Item = Fencing<'c>>,
    ) -> Result<(BTreeMap<GroupKey, LogEnd>, Census), RecoverError> {
        (self.options.on_step)(&format!("stopping the survivors of {} groups", groups.len()));
        let unix_ms = self.transport.unix_ms();
        let (highest, recoveries) = (before.highest(), self.memories.recoveries());
        let (mut floors, mut fences) = (BTreeMap::new(), BTreeMap::<Place, Fence>::new());
        for Fencing { key, survivors, members, highest_index, number } in groups {
            let term = survivors.iter().map(Survivor::highest_term).max().unwrap_or_default();
            let floor = if survivors.iter().any(Survivor::knows_its_log) {
                recovery_start(LogEnd { term, index: highest_index }, 0, unix_ms)
            } else {
                // A restore or a recovery may have moved the group on nodes that are lost. The catalog and clients remember that.
                recovery_start(
                    LogEnd { index: highest.index.max(highest_index), ..highest },
                    recoveries,
                    unix_ms,
                )
            };
            for survivor in members {
                let fence = fences.entry(survivor.place).or_default();
                fence.floors.push(position(key, floor));
                fence.create.extend((!survivor.number().is_some()).then_some((key.0.0, number.0)));
            }
            floors.insert(key.clone(), floor);
        }
        let questions: Vec<_> = fences.into_iter().collect();
        let written = ask_all(self.transport, &questions)?;
        let give_up = self.transport.now().after(PATIENCE);
        loop {
            let census = self.census()?;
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

    /// Call it once the groups that continue are fenced. Only then may a replica apply the end of its log.
    fn set_aside(
        &mut self,
        census: &Census,
        decision: &Decision<'_>,
        done: &mut Vec<SetAside>,
    ) -> Result<(), RecoverError> {
        if !decision.ending.is_empty() {
            self.fence(census, decision.ending.iter().map(Fencing::of))?;
        }
        let best: BTreeMap<_, _> =
            decision.choices.iter().chain(&decision.ending).map(|it| (it.key.0, it.chosen)).collect();
        // Another copy must not come to know of a later commit than the best one, or a repetition would choose it.
        let limit = |best: &Survivor, place: &Place| if best.place == *place { best.last() } else { best.commit() }.index;
        let states = decision.set_aside.iter().map(|(place, state)| {
            (*place, state, best.get(&state.group).map_or(LogIndex(0), |best| limit(best, place)))
        });
        aside::write(self.transport, self.options, states, done)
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
            assert!(
                is_fenced(choice, floor),
                "group {}: a log is replaced while it may still change",
                choice.key.0
            );
            let order = orders.entry(choice.chosen.place).or_default();
            order.groups.push((position(choice.key, floor), choice.entries(floor.index)));
        }
        ask_all(self.transport, &orders.into_iter().collect::<Vec<_>>()).map(drop)
    }
}

fn position(key: &GroupKey, floor: LogEnd) -> Position {
    Position { group: key.0.0, term: floor.term.0, index: floor.index.0 }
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
        let RecoveryPlan {
            mut groups,
            hindered,
            without_survivor,
            unborn,
            may_overlap,
            mut set_aside,
            saved_entries,
            spans,
            ..
        } = self.0;
        set_aside.sort_by_key(|state| (state.group, state.node));
        groups.retain(|done| hindered.iter().all(|hindered| hindered.group != done.group));
        groups.sort_by_key(|done| done.group);
        groups.dedup_by_key(|done| done.group);
        let is_untouched = |group: &_| groups.binary_search_by_key(group, |done| done.group).is_err();
        let mut plan = RecoveryPlan {
            healthy: run.healthy.iter().map(|key| key.0).filter(is_untouched).collect(),
            survivors: run.nodes,
            groups,
            hindered,
            without_survivor: once(without_survivor),
            unborn: once(unborn),
            may_overlap: once(may_overlap),
            set_aside,
            saved_entries,
            spans,
            ..RecoveryPlan::default()
        };
        run.memories.describe(&run.options.lost, &mut plan);
        plan
    }
}
