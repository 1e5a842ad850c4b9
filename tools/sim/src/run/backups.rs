//! Takes backups into one directory: one after another during the faults, and one more of the healed cluster.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive::maintenance::archive::{Completeness, GroupBackup, Reader};
use logdrive::maintenance::{
    BackupError, BackupOptions, MissingGroup, Obstacle, Transport, TransportError, backup,
};
use logdrive_shard::{GroupId, Moment, NodeId, Random};
use tempfile::TempDir;

use super::event_loop::run_until;
use super::transport::WorldTransport;
use crate::check::{CheckResult, Violation, ensure};
use crate::clock::{MILLISECOND, Nanos, SECOND};
use crate::cluster::directory::Stage;
use crate::counts::Tally;
use crate::machine::journal::lock;
use crate::machine::rows::Versions;
use crate::plan::inputs::Plan;
use crate::random::{RandomPurpose, chance, stream, within};
use crate::world::state::{TakenBackup, World};

/// The second byte of the request that begins a cut.
const HOLD_KIND: u8 = 17;

/// The backups of a run.
pub(super) struct Backups {
    /// `None` if the plan has no backups.
    dir: Option<TempDir>,
    random: Random,
    /// The number of each whole backup, and the rows that any replica had when it began.
    pub(super) taken: Vec<(u64, Versions)>,
}

impl Backups {
    pub(super) fn new(plan: &Plan) -> Result<Backups, Box<Violation>> {
        let dir = plan.has_backups().then(tempfile::tempdir).transpose();
        let dir = dir.map_err(|error| Violation::new("backups have a directory", error.to_string()))?;
        Ok(Backups { dir, taken: Vec::new(), random: stream(plan.seed, RandomPurpose::Clients, u64::MAX) })
    }

    pub(super) fn path(&self) -> Option<PathBuf> {
        self.dir.as_ref().map(|dir| dir.path().to_owned())
    }

    /// Runs the world until `end`, and takes one backup after another meanwhile. The last coordinator is killed.
    pub(super) fn run_until(&mut self, world: &mut World, end: Nanos) -> CheckResult {
        let Some(dir) = self.path() else { return run_until(world, end) };
        loop {
            run_until(world, end.min(world.now() + self.random.below(200 * MILLISECOND)).max(world.now()))?;
            if world.now() >= end {
                return Ok(());
            }
            let random = &mut self.random;
            let mut options = BackupOptions::default();
            options.patience = Duration::from_nanos(random.below(SECOND));
            options.bytes_per_s = if chance(random, 4) { 256 << 10 } else { 0 };
            options.retained_bytes_max = if chance(random, 4) { 4 << 10 } else { u64::MAX };
            let dies_at = if chance(random, 8) { world.now() + random.below(100 * MILLISECOND) } else { end };
            if self.take(world, &dir, options, dies_at.min(end))?.is_err() {
                world.reached.tally("backups failed");
            }
        }
    }

    /// Takes a backup that must succeed, unless a node is gone without a recovery, or two groups have one id. With `has_gaps`, a recovery
    /// has left keys of the catalog without an owner, so only a partial one may.
    pub(super) fn after_healing(&mut self, world: &mut World, has_gaps: bool) -> CheckResult {
        let Some(dir) = self.path() else { return Ok(()) };
        let mut options = BackupOptions::default();
        options.patience = Duration::from_nanos(world.setup.longest_heal());
        let directory = &world.cluster.directory;
        let mut nodes =
            world.cluster.nodes.iter().filter(|node| !world.cluster.disaster.lost.contains(&node.id));
        let is_excused = nodes.any(|node| node.has_lost_data || !node.is_up)
            || directory.ids().any(|group| directory[group].is_contested);
        if is_excused {
            options.patience = Duration::ZERO;
        }
        if has_gaps {
            (options.patience, options.allows_partial) = (options.patience.min(Duration::from_secs(2)), true);
        }
        let taken = self.take(world, &dir, options, world.now() + 4 * world.setup.longest_heal())?;
        let is_true = |is_partial: &bool| *is_partial == has_gaps;
        ensure(taken.iter().all(is_true), "a backup is partial exactly if it lacks keys", || {
            format!("{taken:?}")
        })?;
        world.mark("partial backups", has_gaps && taken.is_ok());
        let is_after_recovery = taken.is_ok() && world.cluster.disaster.has_struck;
        world.reached.tally_by("backups taken after a recovery", is_after_recovery.into());
        ensure(is_excused || taken.is_ok(), "a healed cluster can be backed up", || format!("{taken:?}"))
    }

    /// Takes one backup, and shows it to the checks. Returns whether it is partial.
    fn take(
        &mut self,
        world: &mut World,
        dir: &Path,
        mut options: BackupOptions,
        dies_at: Nanos,
    ) -> Result<Result<bool, BackupError>, Box<Violation>> {
        let (began, faults_end) = (world.now(), world.plan().faults_end());
        options.skips_syncs = true;
        // As an operator would, whose groups may have fewer voters than the configured ones.
        options.expected_groups = known_groups(world).to_vec();
        let rows = lock(&world.services.shared.borrow().executed).versions();
        let mut inner = WorldTransport::new(world, Random::new(self.random.next_u64()));
        inner.faulty_until = faults_end;
        let mut transport = Coordinator {
            inner,
            random: &mut self.random,
            expected: &options.expected_groups,
            dies_at,
            dead_for: Duration::ZERO,
        };
        let taken = backup(&mut transport, dir, &options, &mut |_| ControlFlow::Continue(()));
        let has_silent_nodes = taken.as_ref().is_ok_and(|report| !report.silent_nodes.is_empty());
        transport.inner.finish()?;
        let unreadable = |error: &dyn std::error::Error| {
            Violation::new("a backup can be stored and read", error.to_string())
        };
        let report = match taken {
            Ok(report) => report,
            Err(BackupError::Archive(error)) => return Err(unreadable(&error)),
            Err(error) => {
                if let BackupError::Incomplete { missing, .. } = &error {
                    let is_new = |it: &MissingGroup| {
                        it.obstacle == Obstacle::NoReplica && !options.expected_groups.contains(&it.group)
                    };
                    world.mark("backups that miss a group created meanwhile", missing.iter().any(is_new));
                }
                world.trace.note(world.now(), NodeId::NONE, format!("no backup: {error}"));
                return Ok(Err(error));
            }
        };
        world.trace.note(world.now(), NodeId::NONE, format!("backup {} is complete", report.info.number));
        world.reached.tally(if began < faults_end { "backups taken during faults" } else { "backups taken" });
        world.reached.tally_by("backups without some nodes", has_silent_nodes.into());
        world.reached.tally_by("backups: cuts repeated", u64::from(report.pauses - 1));
        world.mark("backups proved by their keys", report.info.completeness == Completeness::Keys);
        self.taken.extend(report.info.lacks.is_none().then_some((report.info.number, rows)));
        let reader = Reader::open(dir, Some(report.info.number)).map_err(|error| unreadable(&error))?;
        let has_base = |group: &&GroupBackup| group.pieces.iter().any(|piece| piece.after.is_none());
        world.reached.tally_by(
            "backups: groups with a snapshot",
            reader.groups().iter().filter(has_base).count() as u64,
        );
        let directory = &world.cluster.directory;
        let removed = directory.ids().filter(|group| directory[*group].stage >= Stage::Merged).collect();
        let taken = TakenBackup { reader, began, expected: options.expected_groups, removed };
        world
            .notify(|observer, world| observer.backed_up(world, &taken))
            .map(|()| Ok(report.info.lacks.is_some()))
    }
}

fn known_groups(world: &World) -> &[GroupId] {
    if world.cluster.disaster.keeps_catalog { &[] } else { world.cluster.directory.live() }
}

/// A coordinator whose process is sometimes frozen between two requests, and is killed in the end.
struct Coordinator<'w, 'r> {
    inner: WorldTransport<'w>,
    random: &'r mut Random,
    expected: &'r [GroupId],
    /// From then on it reaches no node, and the world does not wait for it.
    dies_at: Nanos,
    dead_for: Duration,
}

impl Coordinator<'_, '_> {
    fn time_left(&self) -> Duration {
        Moment(self.dies_at).since(self.inner.now())
    }
}

impl Transport for Coordinator<'_, '_> {
    fn nodes(&mut self) -> Result<Vec<NodeId>, TransportError> {
        let mut nodes = self.inner.nodes()?;
        nodes.retain(|node| !self.inner.world.cluster.disaster.lost.contains(node));
        Ok(nodes)
    }

    /// As a catalog would. Otherwise nobody could miss a group that is created and falls silent between two surveys.
    fn listed_groups(&mut self) -> Vec<GroupId> {
        let live = known_groups(self.inner.world).iter();
        live.filter(|group| !self.expected.contains(group)).copied().collect()
    }

    fn exchange(
        &mut self,
        mut requests: Vec<(NodeId, Vec<u8>)>,
        patience: Duration,
    ) -> Vec<Result<Vec<u8>, TransportError>> {
        if self.time_left().is_zero() {
            return requests.iter().map(|_| Err("the coordinator is dead".into())).collect();
        }
        let is_hold = requests.first().is_some_and(|(_, request)| request[1] == HOLD_KIND);
        if self.inner.now().0 >= self.inner.faulty_until || !chance(self.random, if is_hold { 2 } else { 64 })
        {
            return self.inner.exchange(requests, patience.min(self.time_left()));
        }
        let rest = requests.split_off(requests.len() / 2);
        let mut replies = self.inner.exchange(requests, patience.min(self.time_left()));
        let longest = if chance(self.random, 3) { 500 } else { 100 } * MILLISECOND;
        let frozen = Duration::from_nanos(within(self.random, 0..longest));
        self.sleep(frozen);
        replies.extend(self.exchange(rest, patience));
        replies
    }

    fn sleep(&mut self, time: Duration) {
        let alive = time.min(self.time_left());
        self.inner.sleep(alive);
        self.dead_for += time - alive;
    }

    fn now(&self) -> Moment {
        self.inner.now().after(self.dead_for)
    }

    fn unix_ms(&self) -> u64 {
        self.inner.unix_ms()
    }
}
