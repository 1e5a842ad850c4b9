//! The checks before a start. They change nothing.
//!
//! A start deletes the tables that the list does not name. So it gets only a database that
//! has passed here. That may still be an earlier state of the store, which the engine sees in its records, but never a mix of two.

use std::io;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::xxh3_128;

use super::files::{self, ROWS, SETTINGS, at, damaged};
use super::inventory::Inventory;
use super::journal::FORMAT_KEY;
use super::list::{self, List};
use super::lsm::{Table, hash_of};
use super::replay::Replay;

/// A database that is safe to open.
pub(super) struct Verified {
    pub(super) list: List,
    pub(super) replay: Replay,
    /// The files that never change, with their content.
    pub(super) constants: Vec<(PathBuf, Vec<u8>)>,
    /// The version in the format row, or 0 without one. `None` if there are no rows at all.
    pub(super) format: Option<u8>,
}

pub(super) fn verify(dir: &Path, own_format: u8) -> io::Result<Verified> {
    check_names(dir)?;
    let constants = read_constants(dir)?;
    let (list, inventory) = (List::read(&dir.join(ROWS))?, Inventory::read(dir));
    let outdated = |path: &Path| {
        damaged(path, format!("is not the file that {} describes", Inventory::path(dir).display()))
    };
    if list.number < inventory.list {
        return Err(outdated(&dir.join(ROWS).join("current")));
    }
    let (mut flushed, mut format) = (None, None);
    for listed in list.tables() {
        let table = Table::open_apart(&listed.path, listed.is_pinned).map_err(at(&listed.path))?;
        if !inventory.admits(listed, &table) {
            return Err(outdated(&listed.path));
        }
        flushed = flushed.max(Some(table.highest_seqno() + listed.base_seqno));
        if format.is_none() && table.first() == FORMAT_KEY {
            // The scrub reports a damaged block, and the next flush writes the row again.
            let row = table.get(FORMAT_KEY, hash_of(FORMAT_KEY));
            format = row.map_or(Some(own_format), |row| row?.value()?.first().copied());
        }
    }
    let replay = Replay::read(dir, flushed)?;
    let format = replay.format().or(format).or(replay.has_rows().then_some(0));
    Ok(Verified { list, replay, constants, format })
}

fn read_constants(dir: &Path) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
    let (version, list) = (dir.join("version"), List::read(&dir.join(SETTINGS))?);
    if files::read(&version)? != b"FJL\x03" {
        return Err(damaged(&version, "does not name version 3 of fjall"));
    }
    let list_path = list::path(&dir.join(SETTINGS), list.number);
    if list.layers.is_empty() {
        return Err(damaged(&list_path, "names no table"));
    }
    let mut constants = Vec::new();
    for table in list.layers.into_iter().flatten() {
        let bytes = files::read(&table.path)?;
        if xxh3_128(&bytes) != table.checksum {
            return Err(damaged(&table.path, "does not match its checksum"));
        }
        constants.push((table.path, bytes));
    }
    for path in [list_path, dir.join(SETTINGS).join("current"), version] {
        constants.push(files::read(&path).map(|bytes| (path, bytes))?);
    }
    Ok(constants)
}

/// Refuses the entries that fjall would delete, or fail or panic over.
fn check_names(dir: &Path) -> io::Result<()> {
    fn check(dir: &Path, is_allowed: impl Fn(&str, std::fs::FileType) -> bool) -> io::Result<()> {
        for entry in dir.read_dir().map_err(at(dir))? {
            let entry = entry.map_err(at(dir))?;
            let kind = entry.file_type().map_err(at(dir))?;
            if !entry.file_name().to_str().is_some_and(|name| is_allowed(name, kind)) {
                return Err(damaged(&entry.path(), "does not belong there, and must be moved out"));
            }
        }
        Ok(())
    }
    let is_number = |name: &str| name.parse::<u64>().is_ok_and(|number| number.to_string() == name);
    check(dir, |name, kind| {
        !name.to_lowercase().ends_with(".jnl")
            || (kind.is_file() && name.strip_suffix(".jnl").is_some_and(is_number))
    })?;
    check(&dir.join("keyspaces"), |name, kind| kind.is_file() || matches!(name, "0" | "1"))?;
    [SETTINGS, ROWS].into_iter().try_for_each(|keyspace| {
        let tables = dir.join(keyspace).join("tables");
        // Copies often leave out empty directories. The list says whether a table is missing.
        if !tables.exists() {
            return Ok(());
        }
        check(&tables, |name, kind| {
            name == ".DS_Store" || name.starts_with("._") || (is_number(name) && !kind.is_dir())
        })
    })
}
