//! Finding out which groups still commit, and waiting for those that are on their way to a new state.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logdrive_shard::{GroupId, Moment};

use super::aside::WRITING_PATIENCES;
use super::survey::{Census, Survivor, ask_all, is_removed};
use super::types::{RecoverError, RecoverOptions};
use super::{POLLS_PER_ELECTION, Run};
use crate::ask::Place;
use crate::wire::maintenance::recovery::{Position, Probe};

/// The longest election timeouts that may pass without any group's first commit, before the rest count as stuck.
const ELECTIONS_AWAITED: u32 = 4;
/// How often a long wait is reported.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

impl Run<'_> {
    /// Waits until every group with a survivor has committed an entry, or none has for a while. Refoundings and loads are waited for,
    /// until none has finished for too long.
    pub(super) fn await_commits(&mut self) -> Result<Census, RecoverError> {
        (self.options.on_step)("waiting for each group to commit an entry");
        let mut probes = BTreeMap::<(Place, u64), Position>::new();
        // When each group that commits was first seen at each applied index.
        let mut applied_at = BTreeMap::new();
        let began = self.transport.now();
        let (mut progress_at, mut busy_wait, mut backlog_before) = (began, BusyWait::new(began), 0);
        loop {
            let (mut census, now) = (self.census()?, self.transport.now());
            let mut open = BTreeMap::<Place, Vec<u64>>::new();
            let (mut is_waiting, mut busy) = (false, Vec::new());
            for (key, survivors) in &census.groups {
                let probe_of = |survivor: &Survivor| {
                    probes.get(&(survivor.place, key.0.0)).filter(|probe| probe.term == survivor.report.term)
                };
                let has_committed = |survivor: &Survivor| {
                    probe_of(survivor).is_some_and(|probe| probe.index <= survivor.commit().index.0)
                };
                // A group commits even if no member can apply that.
                let applies = |it: &&Survivor| {
                    !it.is_broken() || probe_of(it).is_some_and(|probe| probe.index <= it.details.applied)
                };
                if survivors.iter().filter(applies).any(has_committed) && self.healthy.insert(key.clone()) {
                    (progress_at, busy_wait.moved_at) = (now, now);
                }
                let applied = survivors.iter().map(|it| it.details.applied).max();
                let has_stopped = survivors.iter().any(has_committed)
                    && survivors.iter().all(|it| it.is_broken() || !it.number().is_some())
                    && now.since(*applied_at.entry((key.0, applied)).or_insert(now)) >= self.election;
                if self.healthy.contains(key) || is_removed(survivors) || has_stopped {
                    continue;
                }
                for survivor in survivors.iter().filter(|survivor| survivor.number().is_some()) {
                    is_waiting = true;
                    if survivor.is_busy() {
                        busy.push((key.0, survivor));
                    }
                    if probe_of(survivor).is_none() {
                        open.entry(survivor.place).or_default().push(key.0.0);
                    }
                }
            }
            if census.given_up().any(|(key, _)| self.healthy.contains(key)) {
                // Such a group gives up nothing, so count again.
                continue;
            }
            let backlog = self.backlog(&census);
            if backlog < std::mem::replace(&mut backlog_before, backlog) {
                (progress_at, busy_wait.moved_at) = (now, now);
            }
            if busy_wait.goes_on(&busy, self.options, now) {
                progress_at = now;
            }
            let elections = ELECTIONS_AWAITED * if self.expects_leader(&census) { 4 } else { 1 };
            if !is_waiting || now.since(progress_at) >= self.election * elections {
                self.verdict = busy_wait.verdict;
                census.hinder_busy(&self.verdict);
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

    /// Refounded groups need no lost node, so a slow election is no reason to force them again.
    fn expects_leader(&self, census: &Census) -> bool {
        let may_lead =
            |all: &Vec<Survivor>| !is_removed(all) && all.iter().all(|it| it.report.problem.is_none());
        self.refounded.difference(&self.healthy).any(|key| census.groups.get(key).is_some_and(may_lead))
    }

    /// The entries that stuck groups must apply until their states show every committed merge, and parents until their children have a state.
    fn backlog(&self, census: &Census) -> u64 {
        let stuck = census.groups.iter().filter(|(key, _)| !self.healthy.contains(*key));
        let behind = |it: &Survivor| it.report.committed_membership.saturating_sub(it.details.applied);
        stuck
            .flat_map(|(key, survivors)| survivors.iter().chain(census.replaying_parent(key)))
            .map(behind)
            .fold(0, u64::saturating_add)
    }
}

/// The wait for the replicas that write or load a snapshot.
struct BusyWait {
    /// How many have been busy at once. Only a new count is progress: a replica may begin and fail for ever.
    counts: BTreeSet<usize>,
    moved_at: Moment,
    unhindered_at: Moment,
    reported_at: Moment,
    /// What to say of those that report no problem of their own, once the patience has ended.
    verdict: Option<String>,
}

impl BusyWait {
    fn new(now: Moment) -> BusyWait {
        BusyWait {
            counts: BTreeSet::new(),
            moved_at: now,
            unhindered_at: now,
            reported_at: now,
            verdict: None,
        }
    }

    /// Whether any replica is still worth waiting for.
    fn goes_on(&mut self, busy: &[(GroupId, &Survivor)], options: &RecoverOptions, now: Moment) -> bool {
        // A failed snapshot pauses the others on its core, so those may wait without a problem of their own.
        let why = busy.iter().find_map(|(_, survivor)| survivor.report.problem.as_ref());
        if self.counts.insert(busy.len()) {
            (self.moved_at, self.unhindered_at) = (now, now);
        } else if why.is_none() {
            self.unhindered_at = now;
        }
        self.verdict = None;
        let Some((group, survivor)) = busy.first() else { return false };
        let waited = now.since(self.moved_at);
        if now.since(self.unhindered_at) >= options.patience
            || waited >= options.patience.saturating_mul(WRITING_PATIENCES)
        {
            self.verdict = Some(match why {
                Some(why) => format!("it waits for another group: {why}"),
                None => format!(
                    "it is still writing or loading a snapshot after {} s; check the node's log and disk",
                    waited.as_secs()
                ),
            });
            return false;
        }
        if now.since(self.reported_at) >= REPORT_INTERVAL {
            let (count, node) = (busy.len(), survivor.node());
            let cause = why.map_or_else(String::new, |why| format!(". One of them fails: {why}"));
            (options.on_step)(&format!(
                "replicas that still apply their logs, or write or load a snapshot: {count}, such as group {group} on node {node}{cause}"
            ));
            self.reported_at = now;
        }
        true
    }
}
