//! A node's `node.toml`. Logs are small and snapshots frequent, so that a run of minutes recycles and transfers them often.

use fastrand::Rng;

use super::host::Host;
use super::memory::{STORE_BYTES, limit_bytes};
use crate::client::CA;
use crate::options::{Mode, Options};
use crate::sandbox::Sandbox;

const RANGE_BYTES_MAX: u64 = 192 << 10;

pub(super) fn range_bytes_max(options: &Options) -> u64 {
    options.bulk_bytes().map_or(RANGE_BYTES_MAX, |bytes| (bytes / 30).clamp(1 << 20, 64 << 20))
}

/// The configuration of `host`, which lists `nodes`. It has only keys that the last release knows.
pub(super) fn text(
    options: &Options,
    sandbox: &Sandbox,
    cluster: u64,
    host: &Host,
    nodes: &[Host],
    rng: &mut Rng,
) -> String {
    let addresses =
        |host: &Host| format!("peers = \"{}\"\nclients = \"{}\"\n", host.node.peers, host.node.clients);
    let mut text = format!(
        "cluster = {cluster}\nnode = {}\ndirectory = {:?}\ngroups = {}\ncores = {}\n[listen]\n{}",
        host.node.id,
        host.node.dir,
        options.configured_groups(),
        host.cores,
        addresses(host)
    );
    // A file lists at most nine nodes, and a node that joins is the last.
    for node in &nodes[nodes.len().saturating_sub(9)..] {
        text += &format!("[[nodes]]\nid = {}\n{}", node.node.id, addresses(node));
        if options.has_rules() {
            text += &format!("region = \"r{}\"\n", node.region);
        }
    }
    if options.bulk_bytes().is_some() {
        return text + &clients(options, sandbox) + &life(options, host.node.id);
    }
    text += "[security]\ninsecure = true\n[limits]\npayload_bytes = \"256 KiB\"\n";
    text += &(timing(options) + &clients(options, sandbox) + &storage(options, host, rng));

    if options.automatic {
        text += &format!(
            "[ranges]\nautomatic = true\nbytes_max = {RANGE_BYTES_MAX}\nload_max = 400\ninterval_ms = 500\nmerge_after_s = 3\n"
        );
    } else if options.has_rows() {
        text += "[ranges]\nautomatic = false\n";
    }
    text
}

/// As users run a node. With 2 GB and 90 minutes, `[ranges]` and the cache of entries have about their defaults. A smaller run is a
/// scale model, in which the remaining rows still fill the caches and the log, and ranges have the time to merge.
fn life(options: &Options, id: u32) -> String {
    let range_bytes = range_bytes_max(options);
    // A log may keep half of its budget, however few rows remain.
    let log_bytes = (4 * range_bytes).max(32 << 20);
    let (cache_bytes, segment_bytes) = (range_bytes.max(4 << 20), range_bytes.div_ceil(8 << 20).max(2) << 20);
    let (interval_ms, merge_after_s) = ((options.seconds * 2).clamp(1000, 10_000), options.seconds / 18);
    let (automatic, replace_after_s) = (options.automatic, (options.seconds / 45).max(15));
    format!(
        "[security]\ntls = \"require\"\nca = \"{CA}\"\ncertificate = \"node-{id}.pem\"\nkey = \"node-{id}.key\"\n\
         accounts = \"accounts.toml\"\n\
         [timing]\npreset = \"wan\"\ndisk_stall_ms = 60000\n\
         [log]\nbudget_bytes = {log_bytes}\nsegment_bytes = {segment_bytes}\n\
         [snapshots]\nkeep_trailing_bytes = {}\n\
         [limits]\ncache_bytes = {cache_bytes}\n[store]\nmemory_bytes = {cache_bytes}\n\
         [placement]\nreplace_after = \"{replace_after_s}s\"\n\
         [ranges]\nautomatic = {automatic}\nbytes_max = {range_bytes}\ninterval_ms = {interval_ms}\nmerge_after_s = {merge_after_s}\n",
        range_bytes / 8
    )
}

fn timing(options: &Options) -> String {
    let keys = match (options.mode, options.slow) {
        // An election is a failure, so a stall of the machine must not cause one.
        (Mode::Planned, true) => "preset = \"wan\"\nelection_base_ms = 20000\ndisk_stall_ms = 600000",
        (Mode::Planned, false) => "preset = \"wan\"\ndisk_stall_ms = 60000",
        (_, true) => "preset = \"cross-zone\"\ndisk_stall_ms = 60000",
        (_, false) => "preset = \"lan\"",
    };
    format!("[timing]\n{keys}\n")
}

fn clients(options: &Options, sandbox: &Sandbox) -> String {
    let mut text = "[clients]\n".to_owned();
    if sandbox.cgroup.is_none() {
        text += &format!("memory_bytes_max = {}\n", limit_bytes(options));
    }
    if options.has_rows() {
        return text;
    }
    // This also raises a script's limit on CPU time, which an unoptimised Lua would reach.
    text += "script_work_max = 200000000\n";
    if options.mode == Mode::Planned && options.slow {
        text += "park_ms = 120000\nbusy_ms = 120000\n";
    }
    text
}

fn storage(options: &Options, host: &Host, rng: &mut Rng) -> String {
    let (budget_bytes, group_bytes) = (options.log_bytes(), options.log_bytes() / 8);
    // Large groups would do nothing but write snapshots.
    let every_entries = if options.fills_memory() { 20_000 } else { 400 };
    let durable_writes = if rng.bool() { "dsync" } else { "fsync" };
    let compression = if rng.bool() { "lz4" } else { "off" };
    let path = |drive: &&str| host.node.dir.with_file_name(drive);
    let [logs, snapshots, store] = host.drives.as_ref().map_or_else(Default::default, |drives| {
        [
            format!("directories = {:?}\n", Vec::from_iter(drives.logs.iter().map(path))),
            format!("directory = {:?}\n", path(&drives.snapshots)),
            format!("directory = {:?}\n", path(&drives.store)),
        ]
    });
    let mut text = format!(
        "[log]\n{logs}budget_bytes = {budget_bytes}\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"128 KiB\"\n\
         durable_writes = \"{durable_writes}\"\n\
         [snapshots]\n{snapshots}every_entries = {every_entries}\nevery_bytes = {}\n\
         keep_trailing_entries = 60\nkeep_trailing_bytes = \"256 KiB\"\ngroup_log_bytes = {group_bytes}\n\
         compression = \"{compression}\"\n",
        group_bytes / 4
    );
    if host.is_on_disk {
        let engine = if options.has_rows() { "" } else { "engine = \"disk\"\n" };
        // With the least memory, a store flushes every few seconds, and so compacts often.
        let bytes = if options.has_rows() && host.node.id.is_multiple_of(2) { 4 << 20 } else { STORE_BYTES };
        text += &format!("[store]\n{engine}{store}memory_bytes = {bytes}\n");
    }
    text
}
