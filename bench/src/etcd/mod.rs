//! etcd's members, and a client for them.

mod client;

use std::path::Path;
use std::process::Command;

use anyhow::Result;

pub(crate) use self::client::Connection;
use crate::process::{Process, free_ports};

/// Starts three members with additional `settings`, and returns their client addresses.
/// They have no leader yet.
pub(crate) fn start(
    program: &Path,
    settings: &str,
    directory: &Path,
    servers: &mut Vec<Process>,
) -> Result<Vec<String>> {
    let addresses: Vec<String> = free_ports(6)?.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    let (clients, peers) = addresses.split_at(3);
    let members: Vec<String> = (1..).zip(peers).map(|(id, peer)| format!("{id}=http://{peer}")).collect();
    for (id, (client, peer)) in (1..).zip(clients.iter().zip(peers)) {
        let options = format!(
            "--name {id} --data-dir etcd-{id} --logger zap --log-level error --initial-cluster {} \
             --listen-client-urls http://{client} --advertise-client-urls http://{client} \
             --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer} {settings}",
            members.join(","),
        );
        let mut command = Command::new(program);
        // Collects garbage less often, for more memory.
        command.args(options.split_whitespace()).env("GOGC", "400");
        servers.push(Process::serve(&format!("etcd member {id}"), &mut command, directory)?);
    }
    Ok(clients.to_vec())
}
