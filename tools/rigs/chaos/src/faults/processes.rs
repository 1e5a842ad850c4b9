//! Processes that end or stand still.

use rustix::process::Signal;

use crate::cluster::{Cluster, Host};
use crate::report::sleep_ms;

pub(super) fn kill(cluster: &mut Cluster) -> String {
    let (nodes, is_gentle) = (cluster.some(), cluster.chance(15));
    end_together(cluster, &nodes, if is_gentle { Signal::TERM } else { Signal::KILL });
    sleep_ms(cluster.one_of(&[100, 500, 1000, 2000, 4000]));
    cluster.each(&nodes, Host::start);
    format!("{} {:?}", if is_gentle { "SIGTERM" } else { "SIGKILL" }, cluster.ids(&nodes))
}

pub(super) fn kill_all(cluster: &mut Cluster) -> String {
    let nodes = cluster.shuffled();
    end_together(cluster, &nodes, Signal::KILL);
    for &at in &nodes {
        cluster.hosts[at].start();
        sleep_ms(cluster.one_of(&[0, 0, 300, 1000]));
    }
    format!("started as {:?}", cluster.ids(&nodes))
}

pub(super) fn stop(cluster: &mut Cluster) -> String {
    let nodes = if cluster.chance(30) { cluster.some() } else { vec![cluster.leader()] };
    cluster.each(&nodes, |host| host.signal(Signal::STOP));
    sleep_ms(if cluster.chance(50) { cluster.rng.u64(200..1500) } else { cluster.rng.u64(1000..8000) });
    cluster.each(&nodes, |host| host.signal(Signal::CONT));
    format!("{:?}", cluster.ids(&nodes))
}

/// Signals all the nodes before it waits for any.
pub(super) fn end_together(cluster: &mut Cluster, nodes: &[usize], signal: Signal) {
    cluster.each(nodes, |host| host.signal(signal));
    cluster.each(nodes, |host| _ = host.wait_stopped());
}
