//! Running the jobs of all groups in rounds of requests, within the rate limit, and keeping the leases of their sources alive.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow;
use std::time::Duration;

use logdrive_shard::{GroupId, Moment, NodeId};

use super::api::{BackupError, BackupOptions, BackupProgress, MissingGroup, Obstacle};
use super::job::Job;
use super::proof::inspect;
use super::roll::Present;
use crate::archive::{ArchiveError, BackupInfo, Proof, Writer};
use crate::ask::{PATIENCE, Place, ask};
use crate::transport::Transport;
use crate::wire::maintenance::backup::{BASES_MAX, Finish, LEASE, Renew};

/// The most jobs that run at once, each with an open file. As many again may run because their entries are urgent.
const ACTIVE_MAX: usize = 128;
/// The most bytes that one round asks of a node. A node with little memory for clients can still send them.
const NODE_BYTES_MAX: u64 = 8 << 20;
/// A round asks for what the rate limit allows in twice the last round trip, within these bounds. Small rounds delay clients less.
const ROUND_MIN: Duration = Duration::from_millis(4);
const ROUND_MAX: Duration = Duration::from_millis(100);
/// After this many rounds in a row without a reply from a node, no job reads there until the next survey.
const SILENT_ROUNDS_MAX: u32 = 2;
/// The bounds of the pause after a round in which every job had to wait. It doubles each time.
const IDLE_MIN: Duration = Duration::from_millis(1);
const IDLE_MAX: Duration = Duration::from_millis(50);
const RENEW_INTERVAL: Duration = Duration::from_millis(500);
const RENEW_PATIENCE: Duration = Duration::from_secs(1);
/// A core that has missed a renewal gets the next one after this time, so that a silent one does not slow every round.
const RENEW_RETRY: Duration = Duration::from_secs(5);
/// No lease is renewed while a group's files are verified and synced. So leases last as long as that takes on a disk this slow.
const SLOW_DISK_BYTES_PER_S: u64 = 10 << 20;
/// How often the finished files are made durable, so that a killed backup keeps them.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct Copier<'a> {
    backup: u64,
    writer: Writer,
    options: &'a BackupOptions,
    progress: &'a mut dyn FnMut(&BackupProgress) -> ControlFlow<()>,
    jobs: BTreeMap<GroupId, Job>,
    /// The groups whose jobs run, and those that have yet to.
    active: VecDeque<GroupId>,
    pending: BTreeSet<GroupId>,
    /// Those of them that have not reached their first goal before the cut.
    unfinished: BTreeSet<GroupId>,
    /// The jobs aim at a cut, so their goals are fixed.
    is_final: bool,
    leases: BTreeMap<Place, Lease>,
    bytes_copied: u64,
    round_trip: Duration,
    silent_rounds: BTreeMap<NodeId, u32>,
    renew_at: Moment,
    checkpoint_at: Moment,
}

/// A core that keeps files or entries for the backup.
#[derive(Default)]
struct Lease {
    /// When it last brought a job forward.
    served_at: Moment,
    skipped_until: Moment,
    /// The groups that are no longer read there.
    dropped: BTreeSet<u64>,
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        backup: u64,
        writer: Writer,
        options: &'a BackupOptions,
        progress: &'a mut dyn FnMut(&BackupProgress) -> ControlFlow<()>,
        now: Moment,
    ) -> Copier<'a> {
        Copier {
            backup,
            writer,
            options,
            progress,
            jobs: BTreeMap::new(),
            active: VecDeque::new(),
            pending: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            is_final: false,
            leases: BTreeMap::new(),
            bytes_copied: 0,
            round_trip: Duration::ZERO,
            silent_rounds: BTreeMap::new(),
            renew_at: now,
            checkpoint_at: now.after(CHECKPOINT_INTERVAL),
        }
    }

    pub(super) fn bytes_copied(&self) -> u64 {
        self.bytes_copied
    }

    /// Copies exactly up to the groups' last entries if they are a cut, and else at least up to their committed ones.
    pub(super) fn copy(
        &mut self,
        transport: &mut dyn Transport,
        groups: Vec<Present>,
        is_cut: bool,
    ) -> Result<(), BackupError> {
        self.aim(transport, groups, is_cut)?;
        let mut idle = IDLE_MIN;
        while !(self.active.is_empty() && self.pending.is_empty()) {
            let (began, bytes_before) = (transport.now(), self.bytes_copied);
            let has_advanced = self.run_round(transport)?;
            let bytes = u128::from(self.bytes_copied - bytes_before);
            let nanos = (bytes * 1_000_000_000).checked_div(self.options.bytes_per_s.into()).unwrap_or(0);
            let pause = began.after(Duration::from_nanos(nanos as u64)).since(transport.now());
            self.wait(transport, if has_advanced { pause } else { pause.max(idle) }, None)?;
            idle = if has_advanced { IDLE_MIN } else { (2 * idle).min(IDLE_MAX) };
        }
        let missing = self.jobs.values().filter_map(|job| {
            let obstacle = match job.is_done() {
                false => job.obstacle.clone().or(Some(Obstacle::NoReplica)),
                // Its snapshot was taken after the cut. It serves for the next one.
                true => (is_cut && job.end().index.0 > job.goal).then_some(Obstacle::Unconfirmed),
            };
            Some(MissingGroup { group: job.key.group, obstacle: obstacle? })
        });
        let missing: Vec<MissingGroup> = missing.collect();
        if missing.is_empty() {
            Ok(())
        } else {
            Err(BackupError::Incomplete { missing, silent_nodes: Vec::new() })
        }
    }

    /// Lets time pass, reports the progress, and renews the leases when that is due.
    pub(super) fn wait(
        &mut self,
        transport: &mut dyn Transport,
        time: Duration,
        setback: Option<&BackupError>,
    ) -> Result<(), BackupError> {
        let end = transport.now().after(time);
        loop {
            self.report(self.jobs.len(), setback)?;
            if transport.now() >= self.renew_at {
                self.renew(transport);
            }
            if transport.now() >= self.checkpoint_at {
                self.jobs.values_mut().try_for_each(|job| job.end_long_run(&mut self.writer))?;
                self.writer.checkpoint()?;
                self.checkpoint_at = transport.now().after(CHECKPOINT_INTERVAL);
            }
            let left = end.since(transport.now());
            if left.is_zero() {
                return Ok(());
            }
            transport.sleep(left.min(RENEW_INTERVAL));
        }
    }

    /// Lets the cores discard what they keep, and saves the open runs for the next backup.
    pub(super) fn end_leases(&mut self, transport: &mut dyn Transport) {
        let ends: Vec<_> = self.leases.keys().map(|place| (*place, Finish { backup: self.backup })).collect();
        // A lease also ends by itself, and entries can be copied again.
        ask(transport, &ends, RENEW_PATIENCE);
        for job in self.jobs.values_mut() {
            let _ = job.end_run(&mut self.writer);
        }
    }

    /// Writes the manifest, after a successful copy up to a cut.
    pub(super) fn finish(
        mut self,
        unix_ms: u64,
        level: u16,
        proof: Proof,
    ) -> Result<BackupInfo, ArchiveError> {
        for Job { key, mut pieces, .. } in self.jobs.into_values() {
            self.writer.join_runs(&key, &mut pieces)?;
            self.writer.add_group(key, pieces)?;
        }
        self.writer.describe_cut(level, proof);
        self.writer.finish(unix_ms)
    }

    fn aim(
        &mut self,
        transport: &mut dyn Transport,
        groups: Vec<Present>,
        is_cut: bool,
    ) -> Result<(), BackupError> {
        let new = groups.iter().filter(|group| !self.jobs.contains_key(&group.key.group));
        let mut sizes = inspect(
            transport,
            new.filter_map(|group| Some((group.key.group, *group.sources.first()?))),
            false,
        );
        let (mut before, count) = (std::mem::take(&mut self.jobs), groups.len());
        (self.active, self.pending, self.is_final) = (VecDeque::new(), BTreeSet::new(), is_cut);
        self.unfinished.clear();
        for group in groups {
            let id = group.key.group;
            let mut job = match before.remove(&id).filter(|job| job.key == group.key) {
                Some(job) => job,
                None => {
                    self.report(count, None)?;
                    Job::new(&mut self.writer, &group, sizes.remove(&id).flatten(), self.options.is_full)
                }
            };
            let source = job.source();
            job.aim(if is_cut { group.last } else { group.commit }, group.sources);
            note_source(&mut self.leases, id, source, job.source());
            self.pending.extend((!job.is_done()).then_some(id));
            self.unfinished.extend((!job.is_done() && !is_cut).then_some(id));
            self.jobs.insert(id, job);
        }
        before.into_iter().for_each(|(id, job)| note_source(&mut self.leases, id, job.source(), None));
        Ok(())
    }

    fn report(&mut self, groups: usize, setback: Option<&BackupError>) -> Result<(), BackupError> {
        let (groups, groups_copied) = (groups as u64, (self.jobs.len() - self.unfinished.len()) as u64);
        match (self.progress)(&BackupProgress {
            groups,
            groups_copied,
            bytes_copied: self.bytes_copied,
            setback,
        }) {
            ControlFlow::Continue(()) => Ok(()),
            ControlFlow::Break(()) => Err(BackupError::Cancelled),
        }
    }

    /// Returns whether any job came forward.
    fn run_round(&mut self, transport: &mut dyn Transport) -> Result<bool, BackupError> {
        while self.active.len() < ACTIVE_MAX
            && let Some(group) = self.pending.pop_first()
        {
            self.active.push_back(group);
        }
        let (requests, askers) = self.plan_round();
        let began = transport.now();
        let mut replies = transport.exchange(requests, PATIENCE).into_iter();
        let (now, mut has_advanced) = (transport.now(), false);
        self.round_trip = now.since(began);
        let mut has_replied: BTreeMap<NodeId, bool> = BTreeMap::new();
        for (group, place, count) in askers {
            let replies: Vec<_> = replies.by_ref().take(count).collect();
            *has_replied.entry(place.0).or_default() |= replies.iter().any(Result::is_ok);
            self.bytes_copied += replies.iter().flatten().map(|reply| reply.len() as u64).sum::<u64>();
            let job = self.jobs.get_mut(&group).expect("an active group has a job");
            let lease = self.leases.entry(place).or_default();
            if job.on_replies(&mut self.writer, replies.into_iter(), (now, lease.served_at))? {
                if !self.is_final {
                    job.maybe_begin_anew();
                }
                (lease.served_at, has_advanced) = (now, true);
            } else if job.is_preparing {
                lease.served_at = now;
            }
            note_source(&mut self.leases, group, Some(place), job.source());
        }
        for (node, has_replied) in has_replied {
            let rounds = self.silent_rounds.entry(node).or_default();
            *rounds = if has_replied { 0 } else { *rounds + 1 };
            if *rounds >= SILENT_ROUNDS_MAX {
                self.leave_node(node)?;
            }
        }
        self.active.retain(|group| {
            let has_ended = self.jobs[group].is_done() || self.jobs[group].source().is_none();
            if has_ended {
                self.unfinished.remove(group);
            }
            !has_ended
        });
        // Each job comes first in turn, in case the budget does not reach the last ones.
        self.active.rotate_left(self.active.len().min(1));
        Ok(has_advanced)
    }

    /// Spares each other job its own wait for a silent node.
    fn leave_node(&mut self, node: NodeId) -> Result<(), BackupError> {
        self.silent_rounds.remove(&node);

        for (group, job) in self.jobs.iter_mut().filter(|(_, job)| !job.is_done()) {
            job.leave_node(&mut self.writer, node)?;
            note_source(&mut self.leases, *group, None, job.source());
        }
        Ok(())
    }

    /// The requests of a round, and for each job that takes part its source and its number of requests.
    #[allow(clippy::type_complexity, reason = "two plain lists")]
    fn plan_round(&self) -> (Vec<(NodeId, Vec<u8>)>, Vec<(GroupId, Place, usize)>) {
        let jobs =
            || self.active.iter().map(|group| &self.jobs[group]).filter_map(|job| Some((job, job.source()?)));
        let mut bases: BTreeMap<Place, usize> = BTreeMap::new();
        jobs().filter(|(job, _)| job.has_base()).for_each(|(_, place)| *bases.entry(place).or_default() += 1);
        let mut budget = match self.options.bytes_per_s {
            0 => u64::MAX,
            rate => (rate / 1000)
                .saturating_mul((2 * self.round_trip).clamp(ROUND_MIN, ROUND_MAX).as_millis() as u64)
                .max(1),
        };
        let mut node_budgets: BTreeMap<NodeId, u64> = BTreeMap::new();
        let (mut requests, mut askers) = (Vec::new(), Vec::new());
        for (job, place) in jobs() {
            let node_budget = node_budgets.entry(place.0).or_insert(NODE_BYTES_MAX);
            if budget == 0 || *node_budget == 0 {
                continue;
            }
            if job.needs_base() && !job.has_base() {
                let open = bases.entry(place).or_default();
                if *open >= BASES_MAX {
                    continue;
                }
                *open += 1;
            }
            let (asked, bytes) = job.requests(self.backup, place, budget.min(*node_budget));
            (budget, *node_budget) = (budget.saturating_sub(bytes), node_budget.saturating_sub(bytes));
            askers.push((job.key.group, place, asked.len()));
            requests.extend(asked.into_iter().map(|request| (place.0, request)));
        }
        (requests, askers)
    }

    /// Also restarts the jobs whose entries a core cannot keep much longer.
    fn renew(&mut self, transport: &mut dyn Transport) {
        let (backup, retained_bytes_max) = (self.backup, self.options.retained_bytes_max);
        let largest_bytes = self.jobs.values().map(Job::bytes).max().unwrap_or(0);
        let (now, lease_s) = (transport.now(), LEASE.as_secs() + largest_bytes / SLOW_DISK_BYTES_PER_S);
        let renew = |lease: &Lease| Renew {
            backup,
            lease_s,
            retained_bytes_max,
            dropped: lease.dropped.iter().copied().collect(),
        };
        let questions: Vec<_> = self
            .leases
            .iter()
            .filter(|(_, lease)| lease.skipped_until <= now)
            .map(|(place, lease)| (*place, renew(lease)))
            .collect();
        let answers = ask(transport, &questions, RENEW_PATIENCE);
        self.renew_at = transport.now().after(RENEW_INTERVAL);
        // Once every job has reached its goal, the cut comes next. Under load, draining alone would never end.
        let drains = !self.is_final && !self.unfinished.is_empty();
        for ((place, _), answer) in questions.iter().zip(answers) {
            let Ok(urgent) = answer else {
                self.leases.entry(*place).or_default().skipped_until = self.renew_at.after(RENEW_RETRY);
                continue;
            };
            self.leases.entry(*place).or_default().dropped.clear();
            for (group, commit) in urgent.into_iter().map(|(group, commit)| (GroupId(group), commit)) {
                let Some(job) = self.jobs.get_mut(&group) else { continue };
                if job.source() != Some(*place) || !job.is_done() {
                    continue;
                }
                if drains && self.active.len() < 2 * ACTIVE_MAX && commit > job.end().index.0 {
                    job.goal = commit;
                    self.active.push_front(group);
                }
            }
        }
    }
}

/// Remembers that a group is read at `to` instead of `from`.
fn note_source(leases: &mut BTreeMap<Place, Lease>, group: GroupId, from: Option<Place>, to: Option<Place>) {
    if let Some(lease) = from.and_then(|place| leases.get_mut(&place)) {
        lease.dropped.insert(group.0);
    }
    if let Some(place) = to {
        leases.entry(place).or_default().dropped.remove(&group.0);
    }
}
