//! Damage that takes a node's store back before a split or merge, which its log has finished. No row may be lost.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use rustix::process::Signal;

use crate::cluster::{Cluster, Host};
use crate::report::{retry, say, sleep_ms};
use crate::workloads::{Load, cuts, is_among_spans};

pub(super) fn damage(cluster: &mut Cluster, load: &Load) -> Result<String> {
    let cut = cluster.rng.choice(cuts(cluster.options)).context("there are no keys")?;
    let range = cluster.merge(&cut)?;
    let at = cluster.one_of(&cluster.indexes(&range.voters));
    let (id, is_alone, merges) = (cluster.hosts[at].node.id, cluster.chance(70), cluster.chance(50));
    let change = if merges { "merge" } else { "split" };
    say(format_args!(
        "the journal of node {id} will be damaged before a {change} of group {} at {cut}",
        range.id
    ));
    let is_flipped = if is_alone {
        // Peers would hide a loss. Without them the log must reach back to the damage, so the load pauses.
        cluster.move_range(&cut, &[id])?;
        load.paused(|| {
            let (is_flipped, mut client) =
                (flip_before(cluster, at, &cut, merges)?, cluster.client("audits"));
            load.each(|workload| workload.check(&mut client)).map(|_| is_flipped)
        })?
    } else {
        flip_before(cluster, at, &cut, merges)?
    };
    let what = if is_flipped { "a bit flipped" } else { "the journal was replaced first" };
    Ok(format!("{what} on {id}{}", if is_alone { ", the only voter" } else { "" }))
}

/// Returns whether the journal was still there.
fn flip_before(cluster: &mut Cluster, at: usize, cut: &str, merges: bool) -> Result<bool> {
    if merges {
        cluster.split(cut)?;
    }
    cluster.wait_for_members()?;
    // A store writes its journal a little later than it applies.
    sleep_ms(1500);
    let path = newest_journal(&cluster.hosts[at])?;
    let place = path.metadata().map_or(0, |it| it.len()) + cluster.rng.u64(16..64);
    if merges {
        cluster.merge(cut)?
    } else {
        cluster.split(cut)?
    };
    if !is_among_spans(cut) {
        let (client, key) = (cluster.client("probes"), format!("{cut}-probe"));
        retry(cluster.options.long_patience(), || client.put(&key, ""))?;
    }
    sleep_ms(cluster.one_of(&[0, 2000, 6000]));
    let signal = cluster.one_of(&[Signal::TERM, Signal::KILL]);
    cluster.hosts[at].stop(signal);
    let is_there = path.metadata().is_ok_and(|it| it.len() > place);
    if is_there {
        let (file, mut byte) = (File::options().read(true).write(true).open(&path)?, [0]);
        file.read_exact_at(&mut byte, place)?;
        file.write_all_at(&[byte[0] ^ (1 << cluster.rng.u32(..8))], place)?;
    }
    cluster.hosts[at].start();
    cluster.wait_for_repairs();
    // As the manual asks, or these copies would fill the disk.
    _ = std::fs::remove_dir_all(cluster.hosts[at].node.dir.join("store/damaged"));
    Ok(is_there)
}

fn newest_journal(host: &Host) -> Result<PathBuf> {
    let tree = host.node.dir.join("store/tree");
    let numbered = tree.read_dir()?.flatten().filter_map(|entry| {
        Some((entry.file_name().to_str()?.strip_suffix(".jnl")?.parse::<u64>().ok()?, entry.path()))
    });
    Ok(numbered.max().with_context(|| format!("{} has no journal", tree.display()))?.1)
}
