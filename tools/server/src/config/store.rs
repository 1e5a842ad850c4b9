//! The schema and validation of `[store]`.

use std::path::{Path, PathBuf};

use logdrive_store::Options;
use serde::Deserialize;
use toml::Spanned;

use super::check::Check;
use super::program::StoreEngine;
use crate::base::units::Bytes;

/// A larger value is assumed to be a typo.
const BYTES_MAX: u64 = 1 << 44;

/// `[store]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoreTable {
    #[serde(default)]
    engine: StoreEngine,
    pub(super) directory: Option<Spanned<PathBuf>>,
    memory_bytes: Option<Spanned<Bytes>>,
    reserve_bytes: Option<Spanned<Bytes>>,
    scrub_bytes_per_s: Option<Spanned<Bytes>>,
}

/// The store as configured.
#[derive(Clone, Debug)]
pub struct StoreSettings {
    pub engine: StoreEngine,
    pub options: Options,
}

impl Check<'_> {
    /// `dir` is the node's data directory.
    pub(super) fn store(&mut self, table: &StoreTable, dir: &Path) -> StoreSettings {
        let mut options = Options::new(dir.join("store"));
        self.size(
            "store.memory_bytes",
            &table.memory_bytes,
            Options::MEMORY_BYTES_MIN,
            BYTES_MAX,
            &mut options.memory_bytes,
        );
        self.size("store.reserve_bytes", &table.reserve_bytes, 0, BYTES_MAX, &mut options.reserve_bytes);
        self.size(
            "store.scrub_bytes_per_s",
            &table.scrub_bytes_per_s,
            0,
            BYTES_MAX,
            &mut options.scrub_bytes_per_s,
        );
        let engine = self.program.store.unwrap_or(table.engine);
        if engine == StoreEngine::Memory && !self.program.is_guessed {
            let reason = match self.program.store {
                Some(_) => format!(
                    "this key has no effect, because {} keeps its state in memory",
                    self.program.name()
                ),
                None => "this key has no effect unless `store.engine` is \"disk\"".to_owned(),
            };
            for value in
                [&table.memory_bytes, &table.reserve_bytes, &table.scrub_bytes_per_s].into_iter().flatten()
            {
                self.warn(value.span(), &reason);
            }
            if let Some(value) = &table.directory {
                self.warn(value.span(), &reason);
            }
        }
        StoreSettings { engine, options }
    }
}
