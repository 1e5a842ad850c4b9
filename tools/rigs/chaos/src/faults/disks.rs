//! Disks that fill up, fail, or forget what was not durable.

use anyhow::Result;
use rustix::process::Signal;

use super::processes::end_together;
use crate::cluster::{Cluster, Host, listed};
use crate::report::{say, sleep_ms};
use crate::workloads::Load;

pub(super) fn fill(cluster: &mut Cluster) -> String {
    let (nodes, restarts) = (cluster.all_or_some(15), cluster.chance(30));
    for &at in &nodes {
        cluster.hosts[at].disk().fill_except(cluster.rng.u64(..5) << 16);
    }
    sleep_ms(cluster.rng.u64(4000..12_000));
    if restarts {
        let host = &mut cluster.hosts[nodes[0]];
        host.stop(Signal::KILL);
        host.start();
        sleep_ms(cluster.rng.u64(1000..4000));
        if let Some(status) = host.node.poll_end() {
            say(format_args!("node {} does not start while its disk is full: {status}", host.node.id));
        }
    }
    cluster.each(&nodes, |host| host.disk().make_room());
    cluster.each(&nodes, Host::start);
    cluster.wait_for_repairs();
    format!("{:?}{}", cluster.ids(&nodes), if restarts { ", with a restart" } else { "" })
}

pub(super) fn power(cluster: &mut Cluster, load: &Load) -> Result<String> {
    let mut client = cluster.client("bursts");
    for key in load.each(|workload| workload.burst(&mut client))?.into_iter().flatten() {
        if cluster.chance(70) {
            try_move(cluster, &key)?;
        }
        sleep_ms(cluster.one_of(&[0, 30, 100, 300, 1000, 2000]));
    }
    let nodes = cluster.all_or_some(60);
    lose_power(cluster, &nodes);
    Ok(format!("{:?}", cluster.ids(&nodes)))
}

/// Returns while a key's range is sent, or while its old replica is dropped. The cluster may also refuse the move.
fn try_move(cluster: &mut Cluster, key: &str) -> Result<()> {
    let Some(range) = cluster.admin.groups().into_iter().flatten().find(|range| range.has(key)) else {
        return Ok(());
    };
    let (mut nodes, wait) = (cluster.admin.directory.nodes(), cluster.one_of(&[0, 4]));
    cluster.rng.shuffle(&mut nodes);
    nodes.sort_by_key(|node| range.is_on(*node));
    nodes.truncate(cluster.options.replicas as usize);
    cluster.admin.run(&format!("group move {} --to {} --wait {wait}", range.id, listed(&nodes))).map(drop)
}

pub(super) fn die(cluster: &mut Cluster) -> String {
    let (nodes, time_ms) = (cluster.all_or_some(40), cluster.one_of(&[50, 300, 1000, 3000]));
    fail_under_process(cluster, &nodes, time_ms);
    cluster.each(&nodes, Host::start);
    format!("{:?}", cluster.ids(&nodes))
}

pub(super) fn lag(cluster: &mut Cluster) -> Result<String> {
    let at = cluster.any();
    cluster.isolate(&[at])?;
    sleep_ms(cluster.rng.u64(2000..6000));
    // The others drop the entries that it lacks, however light the load is.
    let other = cluster.any_but(at);
    cluster.admin.run_at(cluster.hosts[other].address(), "group snapshot all --timeout-ms 2000")?;
    cluster.heal()?;
    sleep_ms(cluster.one_of(&[0, 10, 30, 60, 100, 200, 400]));
    let nodes = if cluster.chance(50) { cluster.all() } else { vec![at] };
    lose_power(cluster, &nodes);
    Ok(format!("{} was behind, and then {:?} lost power", cluster.hosts[at].node.id, cluster.ids(&nodes)))
}

/// Leaders have writes in their logs that nobody else has. What a client was told is not written must never be seen.
pub(super) fn limbo(cluster: &mut Cluster) -> Result<String> {
    for speaker in cluster.all() {
        cluster.all().into_iter().for_each(|deaf| cluster.mute(speaker, deaf));
    }
    cluster.apply_filters()?;
    sleep_ms(cluster.one_of(&[20, 50, 100, 200, 400]));
    let nodes = if cluster.chance(50) { cluster.all() } else { vec![cluster.any()] };
    let ending = cluster.one_of(&["SIGTERM", "SIGTERM", "SIGKILL", "dead disk", "transfer", "wait"]);
    match ending {
        "SIGTERM" => end_together(cluster, &nodes, Signal::TERM),
        "SIGKILL" => end_together(cluster, &nodes, Signal::KILL),
        "dead disk" => fail_under_process(cluster, &nodes, 300),
        "transfer" => {
            cluster.admin.run("group transfer all --timeout-ms 400")?;
            cluster.admin.run("group transfer all --cancel --timeout-ms 400")?;
        }
        _ => sleep_ms(cluster.rng.u64(300..6000)),
    }
    cluster.heal()?;
    cluster.each(&nodes, Host::start);
    Ok(format!("{ending} {:?}", cluster.ids(&nodes)))
}

fn lose_power(cluster: &mut Cluster, nodes: &[usize]) {
    end_together(cluster, nodes, Signal::KILL);
    cluster.each(nodes, |host| host.disk().cut_power());
    cluster.each(nodes, |host| host.disk().restore_power());
    cluster.each(nodes, Host::start);
}

/// The nodes may end by themselves meanwhile. They are not started again.
fn fail_under_process(cluster: &mut Cluster, nodes: &[usize], time_ms: u64) {
    cluster.each(nodes, |host| host.disk().cut_power());
    sleep_ms(time_ms);
    end_together(cluster, nodes, Signal::KILL);
    cluster.each(nodes, |host| host.disk().restore_power());
}
