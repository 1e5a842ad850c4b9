//! The progress file of an import.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use logdrive_server::base::failure::{Exit, Failure};
use serde::{Deserialize, Serialize};

/// Cursors by the run id of the source server, since a restart invalidates them.
#[derive(Debug, Default, Deserialize, Serialize)]
struct SavedCursors {
    /// The cursor to resume from; `None` once all keys are copied.
    cursors: BTreeMap<String, Option<u64>>,
}

/// The saved cursors and their file.
pub(super) struct Progress {
    file: Option<PathBuf>,
    noted: SavedCursors,
}

impl Progress {
    pub(super) fn open(file: Option<&Path>) -> Result<Progress, Failure> {
        let noted = match file.map(|file| (file, std::fs::read(file))) {
            None => SavedCursors::default(),
            Some((_, Err(error))) if error.kind() == ErrorKind::NotFound => SavedCursors::default(),
            Some((file, Err(error))) => return Err(Failure::io(file.display(), &error)),
            Some((file, Ok(text))) => serde_json::from_slice(&text).map_err(|error| {
                let what = format!("{} is not an import progress file: {error}", file.display());
                Failure::with_help(Exit::Refused, what, "use another file, or delete this one to start over")
            })?,
        };
        Ok(Progress { file: file.map(Path::to_owned), noted })
    }

    /// The cursor to resume from; `None` once all keys are copied.
    pub(super) fn cursor_of(&self, run_id: &str) -> Option<u64> {
        self.noted.cursors.get(run_id).copied().unwrap_or(Some(0))
    }

    pub(super) fn set(&mut self, run_id: &str, cursor: Option<u64>) -> Result<(), Failure> {
        self.noted.cursors.insert(run_id.to_owned(), cursor);
        let Some(file) = &self.file else { return Ok(()) };
        let text = serde_json::to_vec(&self.noted).expect("names and numbers can be written as JSON");
        let new = file.with_extension("new");
        std::fs::write(&new, text)
            .and_then(|()| std::fs::rename(&new, file))
            .map_err(|error| Failure::io(file.display(), &error))
    }
}
