//! etcd's members, and a client for them.

mod client;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;

use anyhow::Result;

pub(crate) use self::client::Connection;
use crate::load::script::Script;
use crate::process::{Process, free_ports};

/// Rarer commits of its database. They do not weaken durability.
pub(crate) const TUNING: &str = "--backend-batch-interval 1s --backend-batch-limit 100000";
/// Room for the revisions of a long run.
const QUOTA: &str = "--quota-backend-bytes 34359738368";

/// The settings under a workload. [`TUNING`] slows one that reads: etcd 3.4 copies its buffer of recent writes for each
/// read and transaction, and rarer commits make that buffer larger (<https://github.com/etcd-io/etcd/pull/12529>).
pub(crate) fn settings(script: &Script) -> String {
    if script.only_writes() { format!("{TUNING} {QUOTA}") } else { QUOTA.to_owned() }
}

/// Starts three members with additional `settings`, and returns their client addresses.
/// They have no leader yet.
pub(crate) fn start(
    program: &Path,
    settings: &str,
    directory: &Path,
    servers: &mut Vec<Process>,
) -> Result<Vec<String>> {
    let addresses = Vec::from_iter(free_ports(6)?.into_iter().map(|port| (Ipv4Addr::LOCALHOST, port).into()));
    let (clients, peers) = addresses.split_at(3);
    for (index, client) in clients.iter().enumerate() {
        let mut command = member(program, index, *client, peers, settings);
        servers.push(Process::serve(&format!("etcd member {}", index + 1), &mut command, directory)?);
    }
    Ok(clients.iter().map(ToString::to_string).collect())
}

/// The command of the member with this index in `peers`.
pub(crate) fn member(
    program: &Path,
    index: usize,
    client: SocketAddr,
    peers: &[SocketAddr],
    settings: &str,
) -> Command {
    let members: Vec<String> = (1..).zip(peers).map(|(id, peer)| format!("{id}=http://{peer}")).collect();
    let (id, peer, mut command) = (index + 1, peers[index], Command::new(program));
    let options = format!(
        "--name {id} --data-dir etcd-{id} --logger zap --log-level error --initial-cluster {} \
         --listen-client-urls http://{client} --advertise-client-urls http://{client} \
         --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer} {settings}",
        members.join(","),
    );
    // Collects garbage less often, for five times the memory.
    command.args(options.split_whitespace()).env("GOGC", std::env::var_os("GOGC").unwrap_or("400".into()));
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_workloads_without_reads_get_rarer_commits() {
        for name in ["a", "e", "f", "r", "transfers", "writes"] {
            assert_eq!(settings(&Script::named(name).unwrap()).contains(TUNING), name == "writes", "{name}");
        }
    }
}
