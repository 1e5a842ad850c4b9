//! `logdrive group refill`: replacing a quarantined replica's state.

use logdrive_server::admin_json::{Refilled, Refusal};

use super::digest::ask_leader;
use crate::admin::client::RequestError;
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};

/// Refills a node's replica, and compares it until its quarantine has ended. Returns the path of the evidence.
/// If it `skips`, a replica that is not quarantined is no error.
pub(super) fn refill(
    cluster: &mut ClusterClient,
    (group, node, address): (u64, u32, &str),
    skips: bool,
    deadline: Deadline,
) -> Result<Option<String>, AdminError> {
    let refused = |code: &str, message: String| {
        AdminError::Refused(Box::new(Refusal { code: code.to_owned(), message, ..Refusal::default() }))
    };
    let Refilled { evidence } = loop {
        match cluster.ask(address, &words(&["GROUP", "REFILL"], &[group])) {
            Ok(refilled) => break refilled,
            Err(RequestError::Refused(refusal))
                if skips && ["NOTQUARANTINED", "NOGROUP"].contains(&refusal.code.as_str()) =>
            {
                return Ok(None);
            }
            Err(RequestError::Refused(refusal)) => return Err(AdminError::Refused(refusal)),
            // The next request joins the same refill.
            Err(RequestError::TimedOut) if !deadline.is_over() => {}
            Err(RequestError::TimedOut) => {
                return Err(refused(
                    "TIMEOUT",
                    format!(
                        "the refill goes on: repeat this command to wait for it. If node {node} lacks room for the leader's snapshot, its log says so"
                    ),
                ));
            }
            Err(error) => return Err(AdminError::Unreachable(format!("{address}: {error}"))),
        }
    };
    let next = format!("Its old state is in {evidence}. Run `logdrive group digest {group}`");
    loop {
        match ask_leader(cluster, group, None, deadline) {
            Ok(compared) if !compared.quarantined.contains(&node) => {
                return Ok(Some(evidence));
            }
            Ok(compared) if compared.digests.contains_key(&node) && compared.digests.len() > 1 => {
                return Err(refused(
                    "DIFFERENT",
                    format!("the replica differs again after its refill. {next}"),
                ));
            }
            _ if deadline.pause() => {}
            _ => {
                return Err(refused(
                    "TIMEOUT",
                    format!("the replica is refilled, but not compared yet. {next}"),
                ));
            }
        }
    }
}
