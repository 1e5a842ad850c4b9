//! Fills the nodes' memory. They must stay under their cap, also through a restart, and take writes again after deletes.

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use crate::client::{Client, Command, command};
use crate::cluster::{Cluster, cap_bytes};
use crate::options::Options;
use crate::report::{require, should_stop};
use crate::workloads::{noise, tags, wait_for_service};

const VALUE_BYTES: usize = 200_000;

/// One step adds this many values, or a copy of a hash that is as large.
const VALUES_PER_STEP: usize = 10;
const STEP_BYTES: u64 = (VALUES_PER_STEP * VALUE_BYTES) as u64;

/// The fields of that hash for each value.
const FIELDS: usize = 400;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Filler {
    Strings,
    /// They share their parts until they are loaded from a snapshot.
    Copies,
}

pub(super) fn fill(cluster: &mut Cluster, filler: Filler) -> Result<String> {
    let (options, mut client) = (cluster.options, cluster.client("filler"));
    cluster.wait_for_repairs();
    let (tags, value) = (tags(options), noise(&mut cluster.rng, VALUE_BYTES));
    if filler == Filler::Copies {
        tags.iter().try_for_each(|tag| create_template(&mut client, tag, &value))?;
    }
    let (mut accepted_bytes, mut refusals) = (0, 0);
    for step in 0..steps(options) {
        let tag = &tags[step % tags.len()];
        let count = if filler == Filler::Copies { 1 } else { VALUES_PER_STEP };
        let commands: Vec<Command> =
            keys(tag, step).take(count).map(|key| filling(filler, tag, &key, &value)).collect();
        match client.pipeline(tag, &commands).iter().all(|outcome| outcome.reply().is_some()) {
            true => (accepted_bytes, refusals) = (accepted_bytes + STEP_BYTES, 0),
            false => refusals += 1,
        }
        if refusals == tags.len() || should_stop() {
            break;
        }
    }
    ensure!(accepted_bytes > 0, "the nodes took nothing, so this fault would show nothing");
    let at = restart_from_snapshots(cluster)?;
    require("deletes on a full node", delete_filler(&mut client)).context("the memory stays full")?;
    require("writes after deletes", wait_for_service(&mut client, options.long_patience()));
    let full = if refusals == tags.len() { " until all groups refused" } else { "" };
    Ok(format!("{} MiB{full}, with a restart of node {}", accepted_bytes >> 20, cluster.hosts[at].node.id))
}

/// If nothing counted them, this many steps would take each node beyond its cap.
fn steps(options: &Options) -> usize {
    let bytes = cap_bytes(options) * 5 / 4 * u64::from(options.nodes) / u64::from(options.replicas);
    (bytes / STEP_BYTES) as usize
}

fn keys(tag: &str, step: usize) -> impl Iterator<Item = String> {
    (0..VALUES_PER_STEP).map(move |number| format!("{tag}filler{step}-{number}"))
}

/// Deletes every key that [`fill`] may have written.
pub(crate) fn delete_filler(client: &mut Client) -> Result<()> {
    let tags = tags(client.options);
    for (first, tag) in tags.iter().enumerate() {
        let steps = (first..steps(client.options)).step_by(tags.len());
        let keys = steps.flat_map(|step| keys(tag, step));
        client.insist(tag, &[command!["DEL", format!("{tag}template")].into_iter().chain(keys).collect()])?;
    }
    Ok(())
}

fn filling(filler: Filler, tag: &str, key: &str, value: &str) -> Command {
    match filler {
        Filler::Strings => command!["SET", key, value],
        Filler::Copies => command!["COPY", format!("{tag}template"), key],
    }
}

fn create_template(client: &mut Client, tag: &str, value: &str) -> Result<()> {
    let key = format!("{tag}template");
    for batch in 0..VALUES_PER_STEP {
        let fields =
            (0..FIELDS).flat_map(|field| command![batch * FIELDS + field, value[..VALUE_BYTES / FIELDS]]);
        client.insist(tag, &[command!["HSET", key].into_iter().chain(fields).collect()])?;
    }
    Ok(())
}

/// Restarts a node that keeps its keys in memory, if there is one, and returns its index.
fn restart_from_snapshots(cluster: &mut Cluster) -> Result<usize> {
    let order = cluster.shuffled();
    let at = order.iter().copied().find(|at| !cluster.hosts[*at].is_on_disk).unwrap_or(order[0]);
    cluster
        .admin
        .run(&format!("group snapshot all --node {} --timeout-ms 60000", cluster.hosts[at].node.id))?;
    cluster.check_alive();
    cluster.hosts[at].stop(Signal::KILL);
    cluster.hosts[at].start();
    cluster.wait_for_cores(cluster.options.long_patience());
    Ok(at)
}
