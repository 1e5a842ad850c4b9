//! Encodes the replies and refusals of the admin commands.

use logdrive::api::Error;
use logdrive::runtime::{CoreClient, PeerAddress};
use logdrive_shard::NodeId;
use serde::Serialize;

use crate::admin_json::Refusal;

/// JSON, or the text of an error.
pub type AdminResult = Result<Vec<u8>, String>;

pub(crate) fn json(answer: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(answer).expect("numbers and strings always serialize")
}

/// A node's client address; `None` if the node is unknown.
pub(crate) fn client_address(client: &CoreClient, node: NodeId) -> Option<String> {
    let known = |of: &&PeerAddress| of.node == node;
    client.nodes().iter().find(known).map(|node| node.client.clone())
}

/// The text of an error: code and JSON.
pub(super) fn refusal(client: &CoreClient, error: Error) -> String {
    let mut refusal = Refusal { message: error.to_string(), ..Refusal::default() };
    let code = match error {
        Error::NotLeader { leader } => {
            refusal.leader = leader.is_some().then_some(leader.0);
            refusal.address = client_address(client, leader);
            "NOTLEADER"
        }
        Error::Busy { retry_after, .. } => {
            refusal.retry_ms = Some(retry_after.as_millis() as u64);
            "BUSY"
        }
        Error::BadTransferee { .. } | Error::NobodyToTakeOver => "BADTARGET",
        Error::TransferTimedOut { .. } => "TIMEOUT",
        Error::TransferCancelled { .. } => "CANCELLED",
        Error::TransferElsewhere { leader, .. } => {
            refusal.leader = leader.is_some().then_some(leader.0);
            refusal.address = client_address(client, leader);
            "ELSEWHERE"
        }
        Error::MembershipMismatch { expected, actual } => {
            (refusal.expected, refusal.actual) = (Some(expected.0), Some(actual.0));
            "MISMATCH"
        }
        Error::LearnerBehind { .. } | Error::LearnerUnknown { .. } => "BEHIND",
        Error::NoQuorum => "NOQUORUM",
        Error::BadChange(_) => "BADCHANGE",
        Error::NoSuchGroup => "NOGROUP",
        Error::Timeout => "TIMEOUT",
        Error::Indeterminate => "INDETERMINATE",
        Error::OutOfSpace { .. } => "OUTOFSPACE",
        Error::SnapshotFailed => "SNAPSHOTFAILED",
        Error::NotQuarantined => "NOTQUARANTINED",
        _ => "ERR",
    };
    refused(code, &refusal)
}

pub(super) fn refused(code: &str, refusal: &Refusal) -> String {
    format!("{code} {}", serde_json::to_string(refusal).expect("numbers and strings always serialize"))
}

/// A refusal that has only a message.
pub(super) fn refuse(code: &str, message: impl Into<String>) -> String {
    refused(code, &Refusal { message: message.into(), ..Refusal::default() })
}
