//! `logdrive node add`: registers a node with all others.

use std::collections::BTreeSet;

use logdrive_server::admin_json::NodeAdded;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, to_json};
use logdrive_server::base::units::split_address;
use serde::Serialize;

use crate::admin::args::CommonArgs;
use crate::admin::client::RequestError;
use crate::admin::cluster::ClusterClient;

/// Validates an address and returns it unchanged.
pub(super) fn address(text: &str) -> Result<String, String> {
    split_address(text).map(|_| text.to_owned())
}

#[derive(Debug, Serialize)]
pub(super) struct Added {
    node: u32,
    /// Nodes that know it now.
    pub(super) known_to: BTreeSet<u32>,
    /// Nodes that do not, and why.
    pub(super) errors: Vec<String>,
}

pub(super) fn add(node: u32, peers: &str, clients: &str, common: &CommonArgs) -> Result<Exit, Failure> {
    check_distinct(node, peers, clients)?;
    let added = register(&mut common.cluster()?, node, peers, clients)?;
    output::print(&if common.json { to_json(&added)? } else { added.text() })?;
    Ok(if added.errors.is_empty() { Exit::Done } else { Exit::Unhealthy })
}

pub(super) fn register(
    cluster: &mut ClusterClient,
    node: u32,
    peers: &str,
    clients: &str,
) -> Result<Added, Failure> {
    let request = ["NODE", "ADD", &node.to_string(), peers, clients].map(str::to_owned);
    let mut added = Added { node, known_to: BTreeSet::new(), errors: Vec::new() };
    for address in cluster.addresses() {
        match cluster.ask::<NodeAdded>(&address, &request) {
            Ok(to) => _ = added.known_to.insert(to.node),
            // The other nodes would refuse it too.
            Err(RequestError::Refused(refusal)) if refusal.code == "BADNODE" && added.known_to.is_empty() => {
                return Err(Failure::with_help(
                    Exit::Refused,
                    refusal.message,
                    "`logdrive status` lists the nodes",
                ));
            }
            // The new node may not be running yet, and it knows its own address anyway.
            Err(_) if address == clients => {}
            Err(error) => added.errors.push(format!("{address}: {error}")),
        }
    }
    Ok(added)
}

impl Added {
    fn text(&self) -> String {
        let mut text = format!("node {} is known to {}\n", self.node, name_nodes(&self.known_to));
        for error in &self.errors {
            text += &format!("not notified: {error}\n");
        }
        text
    }
}

pub(super) fn name_nodes(nodes: &BTreeSet<u32>) -> String {
    let names: Vec<String> = nodes.iter().map(u32::to_string).collect();
    if names.is_empty() { "no node".to_owned() } else { format!("node {}", names.join(", ")) }
}

pub(super) fn check_distinct(node: u32, peers: &str, clients: &str) -> Result<(), Failure> {
    if peers == clients {
        let what = format!("node {node} cannot use {peers} for both peers and clients");
        return Err(Failure::with_help(
            Exit::Refused,
            what,
            "give it two addresses, as in its configuration",
        ));
    }
    Ok(())
}
