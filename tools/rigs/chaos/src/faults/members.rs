//! Changes of leaders and members while nodes are cut off.

use std::sync::Mutex;

use anyhow::{Result, anyhow};
use rustix::process::Signal;

use crate::cluster::{Admin, Cluster};
use crate::operator::Operator;
use crate::report::{lock, require, say, sleep_ms};

pub(super) fn drain(cluster: &mut Cluster) -> Result<String> {
    let at = cluster.leader();
    let (id, address, other) = (cluster.hosts[at].node.id, cluster.hosts[at].address(), cluster.any_but(at));
    if cluster.chance(50) {
        cluster.isolate(&[other])?;
    }
    while_transferring(cluster, |cluster| {
        cluster.admin.run_at(address, &format!("node drain {id} --wait 3"))
    })?;
    cluster.heal()?;
    cluster.end_drain(at);
    Ok(format!("{id}, with transfers"))
}

/// Half of the time, the old node still runs when a member that was cut off comes back.
pub(super) fn replace(cluster: &mut Cluster, operator: &Mutex<Operator>) -> Result<String> {
    let _operator = lock(operator);
    cluster.wait_for_repairs();
    let old = cluster.any();
    let mut others = cluster.shuffled();
    others.retain(|at| *at != old);
    let (asked, new) = (cluster.hosts[others[0]].address(), cluster.join(cluster.hosts[old].region)?);
    let how = cluster.one_of(&["old cut off", "other cut off", "old dead", "new lossy", "transfers"]);
    match how {
        "old cut off" => cluster.isolate(&[old])?,
        "other cut off" => cluster.isolate(&[others[1]])?,
        "old dead" => _ = cluster.hosts[old].stop(Signal::KILL),
        "new lossy" => cluster.hosts[new].network.filter.loss_permille = 200,
        _ => {}
    }
    cluster.apply_filters()?;
    let line = format!("{} --wait 15 --timeout-ms 1000", replace_command(cluster, old, new));
    let attempt = |cluster: &mut Cluster| cluster.admin.run_at(asked, &line);
    let answer = if how == "transfers" { while_transferring(cluster, attempt)? } else { attempt(cluster)? };
    if answer.code != Some(0) {
        say(format_args!("{:.300}", answer.to_string()));
    }
    if answer.code == Some(0) && cluster.chance(50) {
        cluster.hosts[old].stop(Signal::KILL);
    }
    cluster.heal()?;
    sleep_ms(cluster.one_of(&[0, 1000, 3000]));
    let ids = cluster.ids(&[old, new]);
    replace_node(cluster, old, new);
    Ok(format!("{} by {}, {how}", ids[0], ids[1]))
}

/// Repeats `node replace` until it succeeds, and ends the old node.
pub(super) fn replace_node(cluster: &mut Cluster, old: usize, new: usize) {
    let (id, line) =
        (cluster.hosts[old].node.id, format!("{} --wait 30", replace_command(cluster, old, new)));
    let asked = cluster.hosts[usize::from(old == 0)].address();
    let replaced = cluster.wait_for(cluster.options.long_patience(), |cluster| {
        let answer = cluster.admin.run_at(asked, &line)?;
        if answer.code == Some(2) {
            // The catalog has given the new node a group of the old one.
            cluster.admin.run_at(asked, &format!("node drain {id} --replicas --wait 30"))?;
        }
        answer.success()
    });
    require("replacing a node", replaced);
    cluster.retire(old);
}

fn replace_command(cluster: &Cluster, old: usize, new: usize) -> String {
    let (old, new) = (&cluster.hosts[old].node, &cluster.hosts[new].node);
    format!("node replace {} {} --peers {} --clients {}", old.id, new.id, new.peers, new.clients)
}

fn while_transferring<T>(cluster: &mut Cluster, during: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
    let admin = cluster.admin.fork();
    std::thread::scope(|threads| {
        let transfers = threads.spawn(|| transfer_all(admin));
        let result = during(cluster);
        transfers.join().map_err(|_| anyhow!("the transfers have panicked"))?.and(result)
    })
}

fn transfer_all(mut admin: Admin) -> Result<()> {
    for _ in 0..4 {
        let to = admin.rng.choice(admin.directory.nodes()).filter(|_| admin.rng.bool());
        let to = to.map(|node| format!(" --to {node}")).unwrap_or_default();
        admin.run(&format!("group transfer all{to} --timeout-ms 500"))?;
        sleep_ms(admin.rng.u64(50..600));
    }
    Ok(())
}
