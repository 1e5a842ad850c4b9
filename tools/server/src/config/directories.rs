//! Validates the directories on other drives, under `[log]`, `[snapshots]` and `[store]`.

use std::path::{Path, PathBuf};

use logdrive::runtime::Directories;
use toml::Spanned;

use super::check::Check;
use super::file::File;
use super::program::StoreEngine;

impl Check<'_> {
    /// A relative path is resolved against `base`. Whether they exist is for a start to check.
    pub(super) fn directories(
        &mut self,
        file: &File,
        cores: Option<u16>,
        store: StoreEngine,
        base: &Path,
    ) -> Directories {
        let mut directories = Directories::default();
        for written in file.log.directories.iter().flat_map(Spanned::get_ref) {
            let path = self.drive("log.directories", written, base);
            if directories.logs.contains(&path) {
                self.refuse(written.span(), format!("`log.directories` lists {} twice", path.display()));
            }
            directories.logs.push(path);
        }
        if let Some(cores) = cores
            && let Some(written) =
                file.log.directories.as_ref().filter(|list| list.get_ref().len() > cores.into())
        {
            let reason = format!("`log.directories` has more entries than there are cores ({cores})");
            self.warn(written.span(), reason)
                .set_help("each core has one log, so raise `cores` to use all drives");
        }
        let mut drive =
            |key, written: &Option<_>| written.as_ref().map(|written| self.drive(key, written, base));
        directories.snapshots = drive("snapshots.directory", &file.snapshots.directory);
        directories.store =
            drive("store.directory", &file.store.directory).filter(|_| store == StoreEngine::Disk);
        directories
    }

    fn drive(&mut self, key: &str, written: &Spanned<PathBuf>, base: &Path) -> PathBuf {
        let text = written.get_ref().to_string_lossy();
        if text.is_empty() || text.starts_with('~') {
            let reason = format!("`{key}` has {text:?}: write the full path of a directory");
            self.refuse(written.span(), reason);
        } else {
            self.literal(key, written.span(), &text);
        }
        base.join(written.get_ref())
    }
}
