//! Cuts and losses between the nodes.

use anyhow::{Result, ensure};

use crate::client::{Outcome, command};
use crate::cluster::Cluster;
use crate::report::{now, require, retry, seconds, sleep_ms};
use crate::workloads::tags;

pub(super) fn partition(cluster: &mut Cluster) -> Result<String> {
    let mut side = vec![cluster.leader()];
    if cluster.hosts.len() > 3 && cluster.chance(50) {
        side.push(cluster.any_but(side[0]));
    }
    for &at in &side {
        cluster.hosts[at].network.filter.clients = cluster.chance(15);
    }
    cluster.isolate(&side)?;
    heal_after(cluster, 400..8000)?;
    Ok(format!("{:?} from the others", cluster.ids(&side)))
}

pub(super) fn one_way(cluster: &mut Cluster) -> Result<String> {
    let (at, is_deaf) = (cluster.leader(), cluster.chance(50));
    for other in cluster.all() {
        match cluster.chance(85) {
            true if is_deaf => cluster.mute(other, at),
            true => cluster.mute(at, other),
            false => {}
        }
    }
    heal_after(cluster, 1000..8000)?;
    Ok(format!("{} {}", cluster.hosts[at].node.id, if is_deaf { "does not hear" } else { "is not heard" }))
}

/// Three nodes form a line instead.
pub(super) fn ring(cluster: &mut Cluster) -> Result<String> {
    let order = cluster.shuffled();
    for (first, &speaker) in order.iter().enumerate() {
        for (second, &deaf) in order.iter().enumerate() {
            let distance = first.abs_diff(second);
            if distance > 1 && (distance < order.len() - 1 || order.len() == 3) {
                cluster.mute(speaker, deaf);
            }
        }
    }
    heal_after(cluster, 3000..9000)?;
    Ok(format!("{:?}", cluster.ids(&order)))
}

pub(super) fn loss(cluster: &mut Cluster) -> Result<String> {
    let permille = cluster.one_of(&[50, 100, 200, 350]);
    cluster.hosts.iter_mut().for_each(|host| host.network.filter.loss_permille = permille);
    heal_after(cluster, 4000..9000)?;
    Ok(format!("{} %", permille / 10))
}

pub(super) fn flap(cluster: &mut Cluster) -> Result<String> {
    let changes = cluster.rng.u32(8..20);
    for _ in 0..changes {
        cluster.clear_filters();
        for speaker in cluster.all() {
            for deaf in cluster.all() {
                if cluster.chance(30) {
                    cluster.mute(speaker, deaf);
                }
            }
        }
        cluster.apply_filters()?;
        sleep_ms(cluster.rng.u64(100..800));
    }
    cluster.heal()?;
    Ok(format!("{changes} changes"))
}

/// Until a node that was cut off has fresh data again, one more failure is too many, although every group has a leader.
pub(super) fn rejoin(cluster: &mut Cluster) -> Result<String> {
    let (at, cut_ms) = (cluster.any(), cluster.one_of(&[500, 1000, 2000, 4000, 8000, 12_000]));
    let (id, address) = (cluster.hosts[at].node.id, cluster.hosts[at].address());
    cluster.admin.run(&format!("node drain {id} --wait 5"))?;
    cluster.isolate(&[at])?;
    heal_after(cluster, cut_ms..cut_ms + 1)?;
    let (healed, mut client) = (now(), cluster.client("probes"));
    let is_fresh = tags(cluster.options).iter().try_for_each(|tag| {
        let key = format!("{tag}rejoin");
        client.insist(tag, &[command!["SET", key, healed]])?;
        // A new connection, because READONLY lasts.
        let mut reader = cluster.client("probes");
        retry(cluster.options.patience(), || {
            let read =
                reader.ask_node(address, &[command!["READONLY"], command!["GET", key]]).unwrap_or_default();
            let is_fresh = match read.get(1) {
                Some(Outcome::Done(reply)) => reply.number() == Some(healed as i64),
                // It has no replica of this group.
                Some(Outcome::Refused(text)) => text.starts_with("MOVED"),
                _ => false,
            };
            ensure!(is_fresh, "node {id} answers {read:?} for {key}, which is {healed}");
            Ok(())
        })
    });
    require("rejoining", is_fresh);
    let took = seconds(now() - healed);
    cluster.end_drain(at);
    Ok(format!("{id} was cut off for {cut_ms} ms, and fresh {took:.1} s later"))
}

fn heal_after(cluster: &mut Cluster, milliseconds: std::ops::Range<u64>) -> Result<()> {
    cluster.apply_filters()?;
    sleep_ms(cluster.rng.u64(milliseconds));
    cluster.heal()
}
