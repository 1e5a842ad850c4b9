//! The schema and validation of `[store]`.

use std::path::Path;

use logdrive_store::Options;
use serde::{Deserialize, Serialize};
use toml::Spanned;

use super::check::Check;
use crate::base::units::Bytes;

/// A larger value is assumed to be a typo.
const BYTES_MAX: u64 = 1 << 44;

/// Where a node keeps its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StoreEngine {
    #[default]
    Memory,
    Disk,
}

/// `[store]`
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoreTable {
    #[serde(default)]
    engine: StoreEngine,
    memory_bytes: Option<Spanned<Bytes>>,
    reserve_bytes: Option<Spanned<Bytes>>,
    scrub_bytes_per_s: Option<Spanned<Bytes>>,
}

/// The store as configured.
#[derive(Clone, Debug)]
pub(crate) struct StoreSettings {
    pub(crate) engine: StoreEngine,
    pub(crate) options: Options,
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
        if table.engine == StoreEngine::Memory {
            for value in
                [&table.memory_bytes, &table.reserve_bytes, &table.scrub_bytes_per_s].into_iter().flatten()
            {
                self.warn(value.span(), "this key has no effect unless `store.engine` is \"disk\"");
            }
        }
        StoreSettings { engine: table.engine, options }
    }
}
