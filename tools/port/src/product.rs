//! What kind of node a process is. Nodes report it, so that commands and advice fit them.

use logdrive::core::CoreStatus;
use logdrive_catalog::{Change, Directory, Operation, Overview};
use serde::{Deserialize, Serialize};

/// How a cluster divides its data among its groups.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Keyspace {
    /// The hash slots of the Redis server.
    #[default]
    Slots,
    /// Ranges of ordered keys.
    Ranges,
    /// The program itself assigns its data to numbered groups.
    Plain,
}

impl Keyspace {
    /// The number of groups in the cluster. Only the catalog counts key ranges: without its leader, a node knows just those on its `cores`.
    pub fn count_groups<'a>(
        self,
        configured: u64,
        cores: impl Iterator<Item = &'a CoreStatus>,
        directory: &Directory,
    ) -> u64 {
        if self != Keyspace::Ranges {
            return configured + directory.dynamic_groups.len() as u64;
        }
        // `CoreStatus::groups` still counts those that were merged or moved away.
        let local = cores.map(|core| u64::from(core.leaders + core.followers + core.candidates)).sum();
        let ranges = directory.overview.as_ref().and_then(|overview| overview.ranges.as_ref());
        ranges.map_or(0, |ranges| ranges.count).max(local).max(configured)
    }

    /// The flag with which `logdrive recover` serves again what has no survivor.
    pub fn empty_lost_flag(self) -> &'static str {
        if self == Keyspace::Slots { "--empty-lost-slots" } else { "--empty-lost" }
    }
}

/// The default is the Redis server, whose reports do not say what it is.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Product {
    /// The command that has `init`, `serve` and `restore` for it.
    pub program: String,
    pub keyspace: Keyspace,
}

impl Default for Product {
    fn default() -> Product {
        Product { program: "logdrive".to_owned(), keyspace: Keyspace::Slots }
    }
}

impl Product {
    /// What to do with a file in which a state was set aside.
    pub fn aside_advice(&self) -> String {
        format!(
            "`{} restore FILE --config NEW.toml` makes such a file a cluster of its own: give that an unused id, an empty directory and \
             `groups = 1`. Once it is not needed, run `rm FILE` on its node.",
            self.program
        )
    }

    pub fn is_redis(&self) -> bool {
        self.keyspace == Keyspace::Slots
    }
}

/// The bounds of key ranges are taken from the data. This removes them for a reader who may not see that.
/// The texts of waits, stalls, doubts and failures stay, so they must name groups and never keys.
pub fn hide_keys(overview: &mut Overview) {
    overview.running.iter_mut().for_each(hide_keys_of);
    for (number, found) in (1..).zip(&mut overview.rules).filter(|(_, it)| it.span.starts_with("keys")) {
        (found.rule.keys, found.span) = (Default::default(), format!("span {number}"));
    }
    for span in overview.unowned.iter_mut().filter(|span| span.starts_with("keys")) {
        "keys (hidden)".clone_into(span);
    }
    if let Some(ranges) = &mut overview.ranges {
        ranges.largest.iter_mut().chain(&mut ranges.busiest).for_each(|range| range.keys = None);
        ranges.decisions.iter_mut().for_each(hide_keys_of);
    }
}

fn hide_keys_of(operation: &mut Operation) {
    if operation.before.keys.is_some() {
        // The record also has the key at which the range would be split.
        let before = std::mem::take(&mut operation.before);
        operation.before.voters = before.voters;
    }
    match &mut operation.change {
        Change::SplitAt { key, .. } => *key = HIDDEN.into(),
        Change::ReclaimKeys { from, next, .. } => (*from, *next) = (HIDDEN.into(), None),
        _ => {}
    }
}

const HIDDEN: &[u8] = b"(hidden)";
