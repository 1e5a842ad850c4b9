//! Moving logs, snapshots and the store between drives, with the steps of a change of cores.
//!
//! 1. Copy each part that moves, byte for byte, and name the copies in `moving/`.
//! 2. Rename that to `resize-N/`, with the present number of cores. **This decides the move.**
//! 3. Finish as after any change.
//!
//! A link is durable before its directory on a drive is created, and outlasts it. So a crash leaves nothing there that no link names.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::Resize;
use super::volume::Volume;
use crate::runtime::base::cores_error::CoresError;
use crate::runtime::base::dirs::{MOVING, cores_of_staging};
use crate::runtime::base::drives::{Site, Sites, drive_of, home_on, target_in};
use crate::runtime::base::last_boot::LAST_BOOT;
use crate::runtime::base::start_error::StartError;

struct Move {
    name: PathBuf,
    from: Site,
    to: Site,
}

impl<V: Volume> Resize<'_, V> {
    /// Finishes or undoes an interrupted change, and moves the parts of `found` cores to their drives. It does not open the store.
    pub(super) fn arrange(&self, found: u16) -> Result<(), StartError> {
        let dir = &self.settings.dir;
        let refused = |error| StartError::Move { dir: dir.clone(), error: Box::new(error) };
        let unfinished =
            |error| StartError::CoresUnfinished { dir: dir.clone(), cores: found, error: Box::new(error) };
        for name in self.volume.list(dir).map_err(refused)? {
            match cores_of_staging(&name) {
                Some(cores) if cores == found => self.finish(found).map_err(unfinished)?,
                None if name != MOVING => {}
                _ => self.remove_staging(&dir.join(name)).map_err(refused)?,
            }
        }
        let (moves, moving) = (self.moves(found), dir.join(MOVING));
        if moves.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.check_moves(&moves).and_then(|()| self.copy(&moves, &moving)) {
            // The next start removes whatever stays.
            let _ = self.remove_staging(&moving);
            return Err(refused(error));
        }
        self.volume
            .rename(&moving, &self.staging(found))
            .and_then(|()| self.finish(found))
            .map_err(unfinished)
    }

    pub(super) fn sites(&self, cores: u16) -> Sites {
        Sites::read(cores, |name| self.volume.site(&self.settings.dir.join(name)))
    }

    fn moves(&self, found: u16) -> Vec<Move> {
        let present = self.sites(found);
        let mut arranged = present.arranged(self.wanted, found);
        if found != self.settings.cores {
            // The new logs are written where they belong.
            arranged.logs.clone_from(&present.logs);
        }
        // The node itself creates what is missing in its data directory.
        let moves = |from: &Site, to: &Site| from != to && (from, to) != (&Site::Missing, &Site::Here);
        let pairs = present.parts().zip(arranged.parts()).filter(|((_, from), (_, to))| moves(from, to));
        pairs.map(|((name, from), (_, to))| Move { name, from: from.clone(), to: to.clone() }).collect()
    }

    fn check_moves(&self, moves: &[Move]) -> Result<(), CoresError> {
        let (dir, mut needs) = (&self.settings.dir, Vec::new());
        for Move { name, from, to } in moves.iter().filter(|it| it.from != Site::Missing) {
            let path = dir.join(name);
            if *from == Site::Mounted {
                return Err(CoresError::Elsewhere { path });
            }
            needs.push((to, self.volume.movable_bytes(&path)?));
        }
        self.check_room(needs, |drive, needed_bytes, free_bytes| CoresError::DriveFull {
            drive: drive.to_owned(),
            needed_bytes,
            free_bytes,
        })
    }

    /// Fails with `full` unless each site has room for the sum of its bytes.
    pub(super) fn check_room(
        &self,
        needs: Vec<(&Site, u64)>,
        full: impl Fn(&Path, u64, u64) -> CoresError,
    ) -> Result<(), CoresError> {
        let (dir, mut sums) = (&self.settings.dir, BTreeMap::<&Path, u64>::new());
        needs.into_iter().for_each(|(site, bytes)| *sums.entry(site.place(dir, dir)).or_default() += bytes);
        sums.into_iter().try_for_each(|(drive, needed)| match self.volume.space(drive)? {
            (free, _) if needed > free => Err(full(drive, needed, free)),
            _ => Ok(()),
        })
    }

    fn copy(&self, moves: &[Move], moving: &Path) -> Result<(), CoresError> {
        let (volume, dir) = (self.volume, &self.settings.dir);
        volume.create(moving)?;
        volume.sync(dir)?;
        for Move { name, from, to } in moves {
            self.create_part(&moving.join(name), to)?;
            if *from != Site::Missing {
                tracing::info!(part = %name.display(), to = %to.place(dir, dir).display(), "moving to another drive");
                volume.copy(&dir.join(name), &moving.join(name))?;
            }
        }
        volume.sync(moving)
    }

    /// Creates an empty directory at `site`, under the name `path`. On another drive, that is durable.
    pub(super) fn create_part(&self, path: &Path, site: &Site) -> Result<(), CoresError> {
        let volume = self.volume;
        let Site::Drive(drive) = site else { return volume.create(path) };
        let home = home_on(drive, self.settings);
        let target = target_in(&home, path, volume.token());
        volume.link(&target, path)?;
        volume.sync(path.parent().unwrap_or(path))?;
        if volume.site(&home) == Site::Missing {
            volume.create(&home)?;
            volume.claim(&self.settings.dir, &home)?;
        }
        volume.sync(drive)?;
        volume.create(&target)?;
        volume.sync(&home)
    }

    /// Removes a directory, also from another drive. Only the link goes if the operator has made it, or if a copy of the data
    /// directory may use its target.
    pub(super) fn remove_part(&self, path: &Path) -> Result<(), CoresError> {
        let volume = self.volume;
        let is_ours = |home: &Path| self.wanted.names(home) || volume.owns(&self.settings.dir, home);
        match volume.read_link(path) {
            Some(target) if drive_of(&target).is_none() || !target.parent().is_some_and(is_ours) => {
                tracing::warn!(dir = %target.display(), "the node no longer uses this directory: delete it, unless another copy of the node does");
            }
            Some(target) => {
                let exists = |path: &&Path| volume.site(path) != Site::Missing;
                Some(&*target).filter(exists).map_or(Ok(()), |target| volume.remove(target))?;
                if let Some(home) = target.parent().filter(exists) {
                    volume.sync(home)?;
                    if volume.list(home)?.iter().all(|name| name == LAST_BOOT) {
                        volume.remove(home)?;
                        volume.sync(home.parent().unwrap_or(home))?;
                    }
                }
            }
            None => {}
        }
        volume.remove(path)
    }
}
