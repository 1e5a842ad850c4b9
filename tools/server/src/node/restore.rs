//! `restore`: creates the data directory of one node of a new cluster from a backup.

use std::collections::BTreeMap;
use std::path::PathBuf;

use logdrive::maintenance::archive::Reader;
use logdrive::runtime::{RestoreError, RestoreOptions, restore};
use logdrive::wire::program::Kind;
use logdrive_catalog::{RestoreRulesError, restore_rules};
use serde_json::json;

use super::failures::start_failure;
use crate::base::backups::{self, Progress};
use crate::base::failure::{Exit, Failure};
use crate::base::output::{count, note, printable, say};
use crate::base::product::Keyspace;
use crate::base::units::Bytes;
use crate::config::{NodeConfig, StoreEngine};
use crate::memory;

/// Arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The backup directory, or a file that a recovery has set aside. It is only read.
    dir: PathBuf,
    /// The new node's configuration file. It needs an unused cluster id, and `groups` as in the backup.
    #[arg(long, value_name = "FILE")]
    pub(super) config: PathBuf,
    /// Restore the backup with this number [default: the newest].
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    /// Give each group without a rule this many voters [default: all nodes of the configuration].
    #[arg(long, value_name = "N")]
    replicas: Option<usize>,
    /// Drop the backup's rules, so that any node may get any keys. That is the default if no node has a region.
    #[arg(long)]
    without_rules: bool,
    /// Print JSON instead of text.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &Args, config: &NodeConfig) -> Result<Exit, Failure> {
    let kind = check_program(args, config)?;
    let mut options = RestoreOptions::default();
    (options.backup, options.replicas) = (args.backup, args.replicas);
    options.system_entry = Some(logdrive_catalog::Command::Restored.encode());
    let keeps_rules = place_by_rules(args, config, &mut options)?;
    options.directories = config.directories.clone();
    let (limit, is_in_memory) =
        (config.resources.memory_bytes_max, config.store.engine == StoreEngine::Memory);
    // Another program's snapshots may be larger than its state. A directory with a node has an answer of its own.
    if is_in_memory && kind == Some(Kind::Redis) && !config.has_data() {
        // A higher limit says that the node will run with more memory than this command has.
        options.memory_bytes = memory::available_bytes().map(|available| available.max(limit));
    }
    let (settings, mut progress) = (&config.engine, Progress::start());
    let restored =
        restore(settings, &args.dir, &options, &mut |done, total| progress.show("read", done, total));
    let restored = restored.map_err(|error| match error {
        RestoreError::Archive(error) => backups::failure(error),
        RestoreError::Node(error) => start_failure(&config.program, &error),
        RestoreError::Write { .. } => Failure::with_help(Exit::Failed, error.to_string(), ""),
        RestoreError::TooLarge { bytes, memory_bytes } => Failure::with_help(
            Exit::Refused,
            format!(
                "this node's snapshots in the backup have {} uncompressed, but it has only {} of memory for them",
                Bytes(bytes),
                Bytes(memory_bytes)
            ),
            format!(
                "nothing was written. {} If the node will have more memory than this command, set `memory_bytes_max` under [clients]",
                room_advice(config)
            ),
        ),
        _ => Failure::with_help(Exit::Refused, error.to_string(), ""),
    })?;
    if is_in_memory && (1..restored.bytes).contains(&limit) {
        note(format_args!(
            "warning: this node's part of the backup has {}, but its memory limit is {}. It may be full or run out of memory when it starts. {}",
            Bytes(restored.bytes),
            Bytes(limit),
            room_advice(config)
        ));
    }
    let (backup, node, cluster) = (&restored.backup, settings.node, settings.cluster);
    if args.json {
        say(format_args!(
            "{:#}",
            json!({
                "backup": backups::to_json(backup),
                "cluster": cluster,
                "node": node.0,
                "groups": restored.groups,
                "bytes": restored.bytes,
                "keeps_rules": keeps_rules,
                "was_done": restored.was_done,
            })
        ));
        return Ok(Exit::Done);
    }
    let source = match args.dir.is_file() {
        true => args.dir.display().to_string(),
        false => format!(
            "backup {} of cluster {}, taken {}",
            backup.number,
            backup.cluster,
            backups::utc(backup.unix_ms)
        ),
    };
    let product = &config.program.product;
    if args.dir.is_file() && product.keyspace == Keyspace::Ranges {
        say(format_args!(
            "the file has one range; once the nodes run, `logdrive recover --dry-run` shows which keys it has or lacks"
        ));
    } else if let Some(lacks) = backup.lacks.as_deref().map(printable) {
        let (parts, flag) =
            (if product.is_redis() { "slots" } else { "groups" }, product.keyspace.empty_lost_flag());
        say(format_args!(
            "the backup lacks {lacks}\nif {parts} are down once the nodes run, `logdrive recover {flag}` serves them, without their keys"
        ));
    }
    say(format_args!(
        "node {node} of cluster {cluster} {} restored from {source}: {}, {}\n\
         before it serves, it writes new snapshots of about that size, so keep that much free besides the reserve\n\
         restore the other nodes from the same backup, and start this one with `{} serve --config {}`",
        if restored.was_done { "was already" } else { "is" },
        count(restored.groups, "group"),
        Bytes(restored.bytes),
        config.program.name(),
        args.config.display(),
    ));
    Ok(Exit::Done)
}

fn room_advice(config: &NodeConfig) -> String {
    let disk = if config.program.store.is_none() { ", or set `engine = \"disk\"` under [store]" } else { "" };
    let spread = match config.engine.nodes.len() {
        0 | 1 => "",
        _ => " Or restore all nodes into empty directories with a lower --replicas.",
    };
    format!("Add memory{disk}.{spread}")
}

/// Returns whether the new cluster has the backup's rules.
fn place_by_rules(args: &Args, config: &NodeConfig, options: &mut RestoreOptions) -> Result<bool, Failure> {
    if args.without_rules || !args.dir.is_dir() {
        return Ok(false);
    }
    let refuse = |what: &str| {
        let help = "nothing was written. To drop the rules and let keys go to any node, add --without-rules on all nodes";
        Err(Failure::with_help(Exit::Refused, printable(what), help))
    };
    let regions = &config.monitoring.regions;
    // Each node would then come to another layout.
    let knows_only_own = config.engine.nodes.len() > 1 && regions.keys().eq([&config.engine.node.0]);
    let all = with_unknown(regions, config.engine.nodes.iter().map(|listed| listed.node.0));
    match restore_rules(&args.dir, &all, options) {
        Err(RestoreRulesError::Archive(error)) => Err(backups::failure(error)),
        Ok(true) | Err(RestoreRulesError::NoHome { .. }) if regions.is_empty() => {
            options.system_entry = Some(logdrive_catalog::Command::Restored.encode());
            note("the backup's rules are dropped, because no node has a region");
            Ok(false)
        }
        Err(_) if regions.is_empty() => Ok(false),
        Ok(true) | Err(RestoreRulesError::NoHome { .. }) if knows_only_own => refuse(
            "the backup has rules, so the configuration needs the `region` of each node under [[nodes]]",
        ),
        Err(RestoreRulesError::NoCatalog) if all.len() > regions.len() => refuse(
            "the backup lacks the catalog, so all nodes must be in one region: name the `region` of each under [[nodes]]",
        ),
        result => result.or_else(|error| refuse(&error.to_string())),
    }
}

/// A node whose region the file does not name may be anywhere, so it gets one that no rule can name.
fn with_unknown(regions: &BTreeMap<u32, String>, nodes: impl Iterator<Item = u32>) -> BTreeMap<u32, String> {
    nodes.map(|node| (node, regions.get(&node).cloned().unwrap_or_default())).collect()
}

/// Refuses another program's backup, and returns the kind that it names. The restore reports one that cannot be read.
fn check_program(args: &Args, config: &NodeConfig) -> Result<Option<Kind>, Failure> {
    let reader = args.dir.is_dir().then(|| Reader::open(&args.dir, args.backup));
    let Some(Ok(reader)) = reader else { return Ok(None) };
    config.program.check(reader.info().program.as_ref()).map_err(|mismatch| {
        let what = format!("backup {} in {} {mismatch}", reader.info().number, args.dir.display());
        Failure::with_help(Exit::Refused, what, "")
    })?;
    Ok(reader.info().program.as_ref().map(|agreement| agreement.kind))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_without_a_named_region_count_as_elsewhere() {
        for (named, expected) in [(0, 1), (1, 2), (2, 2), (3, 1)] {
            let regions = (1..=named).map(|node| (node, "eu".to_owned())).collect();
            let distinct = std::collections::BTreeSet::from_iter(with_unknown(&regions, 1..=3).into_values());
            assert_eq!(distinct.len(), expected);
        }
    }
}
