//! Holding back the version of a cluster's machine.

use logdrive_shard::NodeId;

use crate::ask::{PATIENCE, ask, for_nodes};
use crate::transport::{Transport, TransportError};
use crate::wire::maintenance::common::HoldVersion;

/// Keeps the version of a machine over rows from rising even when all nodes know a higher one, or lets it rise again. It needs
/// feature level 8, and can be repeated.
///
/// It fails without a majority of the nodes. Returns those that have not confirmed, with the reasons. They follow when they hear from one that has.
pub fn hold_version(
    transport: &mut dyn Transport,
    is_held: bool,
) -> Result<Vec<(NodeId, TransportError)>, TransportError> {
    let nodes = transport.nodes()?;
    let answers = ask(transport, &for_nodes(&nodes, &HoldVersion(is_held)), PATIENCE);
    let errors = answers.into_iter().map(|answer| answer.and_then(|saved| Ok(saved?)).err());
    let failed = Vec::from_iter(nodes.iter().zip(errors).filter_map(|(node, error)| Some((*node, error?))));
    match failed.first() {
        Some((node, error)) if 2 * failed.len() >= nodes.len() => {
            Err(format!("no majority has confirmed, so the change may not last; node {node}: {error}").into())
        }
        _ => Ok(failed),
    }
}
