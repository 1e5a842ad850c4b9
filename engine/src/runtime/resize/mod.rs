//! Changing a node's number of cores, at its start and before any core runs. docs/internals/design.md has the cases.
//!
//! 1. Read the old logs, snapshots and records, and refuse if anything stands in the way.
//! 2. Write the logs and snapshots of all N new cores into `resize-N/`, and read the logs back. The old ones stay as they are.
//! 3. Replace the file `placement`. **This decides the change.**
//! 4. Put the new directories in place of the old, remove `resize-N/`, and give the store's records to their new cores.
//!
//! So a start that finds `resize-N/` repeats step 4 if the placement has N cores, and otherwise removes it. `moves` takes the same
//! steps to put parts on other drives.

mod moves;
#[cfg(test)]
mod simulated;
#[cfg(test)]
mod tests;
mod volume;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use logdrive_shard::GroupId;
use logdrive_wal::{Disk, Options, RingDisk};

use self::volume::{FileSystem, Volume};
use super::base::cores_error::CoresError;
use super::base::dirs::{core_of_dir, dirs_of_core, staging_dir};
use super::base::drives::{Site, Sites, Wanted};
use super::base::settings::NodeSettings;
use super::base::start_error::{SettingsError, StartError};
use super::executor::clock;
use crate::core::{CopyError, DiskStore, GroupRegistry, LogContents, OpenError, RestoredLog};
use crate::ids::CoreId;
use crate::node::{NodeDirectory, Placement};
use crate::snapshot::deal::Verified;

/// The segments that a new log's budget has beyond its records.
const SEGMENTS_SPARE: u64 = 16;

/// Finishes or undoes an interrupted change, and then gives the directory its drives and the number of cores in `settings`. Blocks.
pub(crate) fn resize(
    settings: &NodeSettings,
    wanted: &Wanted,
    directory: &mut NodeDirectory<RingDisk>,
    store: Option<&DiskStore>,
) -> Result<(), StartError> {
    Resize { settings, wanted, store, volume: &FileSystem }.run(directory)
}

/// The part of [`resize`] that needs no open directory, for one of `cores`.
pub(crate) fn arrange(settings: &NodeSettings, wanted: &Wanted, cores: u16) -> Result<(), StartError> {
    Resize { settings, wanted, store: None, volume: &FileSystem }.arrange(cores)
}

/// Creates the empty directory `path` of a core, at `site`.
pub(crate) fn create_part(settings: &NodeSettings, path: &Path, site: &Site) -> Result<(), CoresError> {
    Resize { settings, wanted: &Wanted::default(), store: None, volume: &FileSystem }.create_part(path, site)
}

/// Removes what [`create_part`] has created.
pub(crate) fn remove_part(settings: &NodeSettings, wanted: &Wanted, path: &Path) -> Result<(), CoresError> {
    Resize { settings, wanted, store: None, volume: &FileSystem }.remove_part(path)
}

struct Resize<'a, V> {
    settings: &'a NodeSettings,
    wanted: &'a Wanted,
    store: Option<&'a DiskStore>,
    volume: &'a V,
}

/// What the old cores have, and where it goes.
struct Plan {
    /// By old core.
    logs: Vec<LogContents>,
    snapshots: Vec<Verified>,
    /// Invariant: it has every group of the logs, the snapshots and the store.
    homes: BTreeMap<GroupId, CoreId>,
    /// By new core: about what its log takes, and the most that it can.
    bytes: Vec<(u64, u64)>,
}

/// Where a replica of `root`'s family goes from `core`. It keeps its distance from the family's home. So replicas that were spread stay
/// so, those that never moved stay at home, and the halves of an unfinished split stay together.
fn new_core(root: GroupId, core: u16, old: &Placement, new: &Placement) -> CoreId {
    let [from, to] = [old, new].map(|placement| i32::from(GroupRegistry::home_in(placement, root).0));
    let distance = (i32::from(core) - from).rem_euclid(old.cores().into());
    CoreId(((to + distance) % i32::from(new.cores())) as u16)
}

impl<V: Volume> Resize<'_, V> {
    fn run<D: Disk>(&self, directory: &mut NodeDirectory<D>) -> Result<(), StartError> {
        let (dir, found, wanted) = (&self.settings.dir, directory.placement().cores(), self.settings.cores);
        let refused = |error| StartError::Cores { dir: dir.clone(), found, wanted, error: Box::new(error) };
        let unfinished =
            |error| StartError::CoresUnfinished { dir: dir.clone(), cores: wanted, error: Box::new(error) };
        self.arrange(found)?;
        // A change may have been interrupted, and the store may have been away during one, or have been put back from before it.
        if !directory.cores_changes().is_empty() {
            self.rehome_records(found).map_err(|error| match error {
                CoresError::Store { why } => {
                    StartError::Log { core: 0, dir: dir.clone(), error: OpenError::Store { why } }
                }
                error => StartError::Directory { dir: dir.clone(), error: std::io::Error::other(error) },
            })?;
        }
        if found == wanted {
            return Ok(());
        }
        tracing::info!(from = found, to = wanted, "changing the number of cores: copying the logs");
        let options = self.settings.core.clone().checked().map_err(SettingsError::from)?.wal;
        let plan = self.plan(directory.placement()).map_err(refused)?;
        // Peers compare these with what the old logs had reported. The new logs would hide that the directory is an old copy.
        let ends = directory.begin_old_logs(plan.logs.iter().map(|log| log.end))?;
        if let Err(error) = self.stage(&plan, &options) {
            // The next start removes whatever stays.
            let _ = self.remove_staging(&self.staging(wanted));
            return Err(refused(error));
        }
        let decided = directory.set_cores(wanted, &ends).map_err(CoresError::Node);
        decided
            .and_then(|()| self.finish(wanted))
            .and_then(|()| self.rehome_records(wanted))
            .map_err(unfinished)?;
        tracing::info!(cores = wanted, groups = plan.homes.len(), "changed the number of cores");
        Ok(())
    }

    fn staging(&self, cores: u16) -> PathBuf {
        staging_dir(&self.settings.dir, cores)
    }

    fn remove_staging(&self, staging: &Path) -> Result<(), CoresError> {
        self.volume.list(staging)?.iter().try_for_each(|name| self.remove_part(&staging.join(name)))?;
        self.volume.remove(staging)?;
        self.volume.sync(&self.settings.dir)
    }

    /// Fails if the operator has put a core's directory somewhere, and the settings do not say where the new ones go.
    fn check_replaceable(&self, path: PathBuf) -> Result<(), CoresError> {
        let is_log = path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("core-"));
        match self.volume.site(&path) {
            Site::Linked if is_log && !self.wanted.logs.is_empty() => Ok(()),
            Site::Linked | Site::Mounted => Err(CoresError::Elsewhere { path }),
            _ => Ok(()),
        }
    }

    fn read_log(&self, dir: PathBuf) -> Result<LogContents, CoresError> {
        LogContents::read(&mut self.volume.open(&dir)?).map_err(|error| CoresError::Log { dir, error })
    }

    fn plan(&self, old: &Placement) -> Result<Plan, CoresError> {
        let NodeSettings { dir, cores, groups, cluster, node, .. } = self.settings;
        for name in self.volume.list(dir)?.iter().filter(|name| core_of_dir(name).is_some()) {
            self.check_replaceable(dir.join(name))?;
        }
        let placement = Placement::round_robin(*groups, *cores);
        let configured =
            (1..=*groups).map(GroupId).map(|group| (group, GroupRegistry::home_in(&placement, group)));
        let (homes, bytes) = (configured.collect(), vec![(0, 0); usize::from(*cores)]);
        let mut plan = Plan { logs: Vec::new(), snapshots: Vec::new(), homes, bytes };
        let (mut logged, mut compacted) = (BTreeSet::new(), BTreeMap::new());
        let mut moved = Vec::new();
        for (core, dirs) in (0..old.cores()).map(|core| (core, dirs_of_core(dir, core))) {
            let log = self.read_log(dirs.log.clone())?;
            let departed: BTreeMap<GroupId, bool> = log.moves().collect();
            if log.has_losses {
                return Err(CoresError::Damaged { path: dirs.log });
            } else if let Some((&group, _)) = departed.iter().find(|(_, is_undecided)| **is_undecided) {
                return Err(CoresError::Moving { group });
            }
            for (group, contents) in log.groups() {
                let root = contents.root.filter(|_| logged.insert(group));
                let root = root.ok_or(CoresError::UnknownOrigin { group })?;
                let home = placement.core_of(group).unwrap_or_else(|| new_core(root, core, old, &placement));
                plan.homes.insert(group, home);
                compacted.extend(contents.needs_state_at.map(|index| (group, index)));
                let (bytes, bytes_max) = &mut plan.bytes[usize::from(home.0)];
                (*bytes, *bytes_max) = (*bytes + contents.bytes, *bytes_max + contents.bytes_max);
            }
            plan.logs.push(log);
            let snapshots = self.volume.snapshots(&dirs.snapshots)?.into_iter();
            plan.snapshots
                .extend(snapshots.filter_map(|file| file.only(&|group| !departed.contains_key(&group))));
            moved.extend(departed.into_keys());
        }
        let recorded = self.store.map(|store| store.recorded_groups(*cluster, *node)).transpose();
        let recorded = recorded.map_err(|why| CoresError::Store { why })?.unwrap_or_default();
        let mut seen = BTreeSet::new();
        if let Some(&group) = recorded.iter().find(|group| !seen.insert(**group)) {
            return Err(CoresError::Moving { group });
        }
        for (group, index) in plan.snapshots.iter().flat_map(Verified::positions) {
            if compacted.get(&group).is_some_and(|needed| index.0 >= *needed) {
                compacted.remove(&group);
            }
        }
        recorded.iter().for_each(|group| _ = compacted.remove(group));
        if let Some((group, _)) = compacted.pop_first() {
            return Err(CoresError::MissingState { group });
        }
        // Each log and bundle loses the traces of a forgotten group in its own time.
        let has_ended = LogContents::long_ended(&plan.logs);
        let matters = |group| plan.homes.contains_key(&group) || !has_ended(group);
        plan.snapshots = plan.snapshots.into_iter().filter_map(|file| file.only(&matters)).collect();
        let mut with_data = plan
            .snapshots
            .iter()
            .flat_map(Verified::positions)
            .map(|(group, _)| group)
            .chain(recorded)
            .chain(moved);
        match with_data.find(|group| !plan.homes.contains_key(group) && !has_ended(*group)) {
            Some(group) => Err(CoresError::UnknownOrigin { group }),
            None => Ok(plan),
        }
    }

    /// Returns the options of each new log, if they all fit on their drives.
    fn check_space(&self, plan: &Plan, sites: &Sites, options: &Options) -> Result<Vec<Options>, CoresError> {
        let dir = &self.settings.dir;
        for drive in sites.logs.iter().map(|site| site.place(dir, dir)) {
            // What the new cores would refuse must fail now.
            let (_, total) = self.volume.space(drive)?;
            options.check(total).map_err(|error| CoresError::Log { dir: drive.to_owned(), error })?;
        }
        let segment = options.segment_bytes;
        let of_log =
            |(bytes, _): &(u64, u64)| (bytes / segment + 1 + u64::from(options.segments_ahead)) * segment;
        let of_snapshots = (&sites.snapshots[0], plan.snapshots.iter().map(Verified::copied_bytes).sum());
        let needs = sites.logs.iter().zip(plan.bytes.iter().map(of_log)).chain([of_snapshots]);
        self.check_room(needs.collect(), |drive, needed_bytes, free_bytes| match drive == dir {
            true => CoresError::NoSpace { needed_bytes, free_bytes },
            false => CoresError::DriveFull { drive: drive.to_owned(), needed_bytes, free_bytes },
        })?;
        // A core may get more than its budget, and then shrinks its log once it runs.
        let raised = |(_, bytes_max): &(u64, u64)| 4 * bytes_max + SEGMENTS_SPARE * segment;
        Ok(plan
            .bytes
            .iter()
            .map(|bytes| Options { budget_bytes: raised(bytes), ..options.clone() })
            .collect())
    }

    /// Durably writes the directories of the new cores.
    fn stage(&self, plan: &Plan, options: &Options) -> Result<(), CoresError> {
        let (volume, staging) = (self.volume, self.staging(self.settings.cores));
        let sites = self.sites(plan.logs.len() as u16).arranged(self.wanted, self.settings.cores);
        let options = self.check_space(plan, &sites, options)?;
        let new = |core: usize| dirs_of_core(&staging, core as u16);
        // A group that appears only now is noticed by comparing the two readings of its log.
        let home = |group| plan.homes.get(&group).map_or(0, |core| usize::from(core.0));
        volume.create(&staging)?;
        volume.sync(&self.settings.dir)?;
        let mut logs = Vec::new();
        for (core, options) in options.into_iter().enumerate() {
            let dirs = new(core);
            self.create_part(&dirs.log, &sites.logs[core])?;
            self.create_part(&dirs.snapshots, &sites.snapshots[core])?;
            let log = RestoredLog::create(volume.open(&dirs.log)?, options, self.settings.cluster, || {
                clock::now().0
            });
            logs.push(log.map_err(|error| CoresError::Log { dir: dirs.log, error })?);
        }
        for (core, old) in (0..).zip(&plan.logs) {
            let dir = dirs_of_core(&self.settings.dir, core).log;
            let mut copied = old.copy(&mut volume.open(&dir)?, &mut logs, &home);
            if core == 0 {
                copied = copied.and_then(|()| LogContents::copy_shared(&plan.logs, &mut logs));
            }
            copied.map_err(|error| match error {
                CopyError::Read(error) => CoresError::Log { dir, error },
                CopyError::Unsteady => CoresError::Damaged { path: dir },
                CopyError::Write(core, error) => CoresError::Write { dir: new(core).log, error },
            })?;
        }
        volume.deal_out(&plan.snapshots, &|group| new(home(group)).snapshots)?;
        for (core, log) in logs.into_iter().enumerate() {
            let dirs = new(core);
            log.close().map_err(|error| CoresError::Log { dir: dirs.log.clone(), error: error.into() })?;
            if !self.read_log(dirs.log.clone())?.is_copy_of(&plan.logs, &|group| home(group) == core) {
                return Err(CoresError::Damaged { path: dirs.log });
            }
            volume.sync(&dirs.snapshots)?;
        }
        volume.sync(&staging)
    }

    /// Carries out a change that is decided. It can be repeated from any point.
    fn finish(&self, cores: u16) -> Result<(), CoresError> {
        let (volume, dir, staging) = (self.volume, &self.settings.dir, self.staging(cores));
        // A move is decided by the name of the staging directory.
        volume.sync(dir)?;
        // A name that has left the staging directory is in its place.
        let staged = volume.list(&staging)?;
        for name in volume.list(dir)? {
            if staged.contains(&name) || core_of_dir(&name).is_some_and(|core| core >= cores) {
                self.remove_part(&dir.join(name))?;
            }
        }
        volume.sync(dir)?;
        staged.iter().try_for_each(|name| volume.rename(&staging.join(name), &dir.join(name)))?;
        volume.sync(dir)?;
        volume.sync(&staging)?;
        self.remove_staging(&staging)
    }

    /// Gives each record of the store to the core that has its group.
    fn rehome_records(&self, cores: u16) -> Result<(), CoresError> {
        let Some(store) = self.store else { return Ok(()) };
        let NodeSettings { dir, groups, cluster, node, .. } = self.settings;
        let recorded = store.recorded_groups(*cluster, *node).map_err(|why| CoresError::Store { why })?;
        let (placement, mut homes) = (Placement::round_robin(*groups, cores), BTreeMap::<_, Vec<_>>::new());
        if recorded.iter().any(|group| placement.core_of(*group).is_none()) {
            for core in 0..cores {
                let groups = self.read_log(dirs_of_core(dir, core).log)?.groups();
                groups.into_keys().for_each(|group| homes.entry(group).or_default().push(CoreId(core)));
            }
        }
        // Two logs have a group if a move between their cores was interrupted.
        let home = |group, old| {
            placement
                .core_of(group)
                .or_else(|| homes.get(&group).filter(|cores| !cores.contains(&old))?.last().copied())
        };
        store.rehome(&home).map_err(|why| CoresError::Store { why })
    }
}
