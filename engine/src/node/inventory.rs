//! Holds a data directory against its manifest, without changing anything.

use std::path::Path;

use logdrive_wal::{Disk, Extent};

use super::NodeError;
use super::copy::{self, COPY};
use super::directory::{
    ENDS, FIRST_FILES, HISTORY, IDENTITY, NODES, PLACEMENT, read_identity, read_peers, read_placement,
    saved_nodes_version,
};
use super::files::Files;
use super::level::LEVEL_WITH_MANIFEST;
use super::manifest::{COPIES, Copies, CoreFiles, Manifest};
use super::restore_mark::RESTORED;

/// What a directory's subdirectories must have.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    /// By core.
    pub(crate) cores: Vec<CoreFiles>,
    /// The logs have been opened before.
    pub(crate) has_logs: bool,
    pub(crate) has_store: bool,
    pub(crate) boot: u64,
    /// The start takes the directory as a copy, whose files may be from different moments.
    pub(crate) is_adopted: bool,
}

impl Inventory {
    /// Reads it from `dir`, and checks the node's own files on the way. `from_copies` is the name that the start was given.
    pub(crate) fn read(dir: &Path, from_copies: Option<&str>) -> Result<Inventory, NodeError> {
        let formats = [&FIRST_FILES[..], &COPIES.each_ref()].concat();
        Inventory::of(&mut Files::copy_of(dir, &formats)?, from_copies)
    }

    pub(super) fn of<D: Disk>(
        files: &mut Files<D>,
        from_copies: Option<&str>,
    ) -> Result<Inventory, NodeError> {
        let names = files.list()?;
        let has = |wanted: &str| names.iter().any(|name| name == wanted);
        if !has(IDENTITY.name) {
            return Ok(Inventory::default());
        }
        let ((identity, level), peers) = (read_identity(files)?, read_peers(files)?);
        let cores = usize::from(read_placement(files, None)?.0.cores());
        let found = Copies::read(files).valid_for(identity.boot, level);
        // The files of a copy may be from different moments, and a recovery follows that accepts losses.
        let is_adopted = from_copies
            .is_some_and(|name| copy::is_new(name, (identity.node, identity.incarnation), &peers))
            || (has(COPY.name) && found.as_ref().is_none_or(|manifest| !manifest.is_copy));
        let manifest = match found {
            _ if is_adopted => {
                Manifest { has_store: found.is_some_and(|it| it.has_store), ..Manifest::default() }
            }
            Some(manifest) => manifest,
            None if level >= LEVEL_WITH_MANIFEST && identity.boot > 0 => {
                return Err(files.damaged(&COPIES[0], "neither it nor manifest-b can be read"));
            }
            None => Manifest::default(),
        };
        let needs = [
            (NODES, manifest.boot > 0 || level > 1),
            (RESTORED, manifest.is_restored),
            (COPY, manifest.is_copy),
            (HISTORY, manifest.has_history),
        ];
        if let Some((format, _)) = needs.iter().find(|(format, is_needed)| *is_needed && !has(format.name)) {
            return Err(files.damaged(format, "missing"));
        }
        has(NODES.name).then(|| files.read(&NODES)).transpose()?;
        let older = [
            (IDENTITY, identity.boot < manifest.boot || level < manifest.level),
            (NODES, saved_nodes_version(files) < manifest.nodes_version),
            (PLACEMENT, ![0, cores].contains(&manifest.cores.len())),
        ];
        if let Some((format, _)) = older.iter().find(|(_, is_older)| *is_older) {
            return Err(files.damaged(format, "an older copy"));
        }
        Ok(Inventory {
            has_logs: !manifest.cores.is_empty() || has(ENDS.name) || has(RESTORED.name) || !peers.is_empty(),
            has_store: manifest.has_store,
            boot: identity.boot,
            is_adopted,
            cores: (0..cores).map(|core| manifest.cores.get(core).copied().unwrap_or_default()).collect(),
        })
    }
}

/// How far each core's log has come, according to the manifest in `dir`. Empty if that is no data directory.
pub fn log_extents(dir: &Path) -> Result<Vec<Extent>, NodeError> {
    Ok(Inventory::read(dir, None)?.cores.iter().map(|core| core.log).collect())
}

#[cfg(test)]
#[path = "inventory_tests.rs"]
mod tests;
