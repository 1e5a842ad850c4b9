//! What the program decides instead of the file, and the keys that only the Redis server has.

use std::ops::Range;

use logdrive::wire::program::{Agreement, Build, Kind, Mismatch};
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, DeValue};

use crate::base::product::{Keyspace, Product};

/// The keys of `[clients]` that any node has.
const COMMON_CLIENT_KEYS: [&str; 5] =
    ["connections_max", "memory_bytes_max", "files_reserved", "request_bytes_max", "large_write_percent"];

/// Where a node keeps its keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum StoreEngine {
    #[default]
    Memory,
    Disk,
}

/// The program that reads a file.
#[derive(Clone, Debug)]
pub struct Program {
    pub product: Product,
    pub build: Build,
    /// Its source commit, or "unknown".
    pub commit: &'static str,
    /// The default of `groups`.
    pub groups: u64,
    /// Where its machine keeps the state; `None` if the file chooses.
    pub store: Option<StoreEngine>,
    /// The file may be another program's, so a key that has no effect here may have one there.
    pub is_guessed: bool,
}

impl Program {
    /// The Redis server.
    pub fn redis(commit: &'static str) -> Program {
        let build = Build { kind: Kind::Redis, ..Build::default() };
        Program { product: Product::default(), build, commit, groups: 1024, store: None, is_guessed: false }
    }

    /// Any program that is built on `logdrive-db`.
    pub fn rows() -> Program {
        let product = Product { program: "a logdrive-db program".to_owned(), keyspace: Keyspace::Ranges };
        let build = Build { kind: Kind::Rows, ..Build::default() };
        Program { product, build, groups: 1, store: Some(StoreEngine::Disk), ..Program::redis("unknown") }
    }

    /// For a command that reads the file of any node. The Redis server accepts all keys.
    pub fn any() -> Program {
        Program { is_guessed: true, ..Program::redis("unknown") }
    }

    /// The command that creates and runs its nodes.
    pub fn name(&self) -> &str {
        &self.product.program
    }

    /// Fails if data with this agreement is another program's.
    pub(crate) fn check(&self, agreement: Option<&Agreement>) -> Result<(), Mismatch> {
        // A machine of the lower level may wrap rows. The engine finds that out when it starts.
        let may_have_rows = self.build.kind == Kind::Lower && self.store == Some(StoreEngine::Disk);
        agreement
            .filter(|it| !may_have_rows || it.kind != Kind::Rows)
            .map_or(Ok(()), |it| it.check(&self.build))
    }

    /// The keys in a file that this program does not have, with their places.
    pub(super) fn foreign_keys(&self, file: &DeTable<'_>) -> Vec<(String, Range<usize>)> {
        let mut found = Vec::new();
        for (table, value) in file.iter().filter(|_| !self.product.is_redis()) {
            let entries = match value.get_ref() {
                DeValue::Array(entries) => entries.iter().collect(),
                _ => vec![value],
            };
            let keys =
                entries.into_iter().filter_map(|entry| entry.get_ref().as_table()).flat_map(|it| it.keys());
            let table = table.get_ref();
            let foreign = keys.filter(|key| is_only_for_redis(table, key.get_ref()));
            found.extend(foreign.map(|key| (format!("{table}.{}", key.get_ref()), key.span())));
        }
        found.sort_by_key(|(_, place)| place.start);
        found
    }
}

pub(super) fn is_only_for_redis(table: &str, key: &str) -> bool {
    match table {
        "listen" | "nodes" => key == "replicas",
        "store" => key == "engine",
        "clients" => !COMMON_CLIENT_KEYS.contains(&key),
        _ => false,
    }
}
