//! LOGDRIVE CLUSTER CORRECT-TIME: one node's part of a correction.

use logdrive::api::CorrectTimeError;
use logdrive::runtime::CoreClient;

use super::reply::{AdminResult, json, refuse};
use crate::resp::request::Arguments;

/// Parses the option. Returns whether the time may go forward.
pub(super) fn parse(arguments: Arguments<'_>) -> Result<bool, String> {
    match arguments.len() {
        3 => Ok(false),
        4 if arguments.get(3).eq_ignore_ascii_case(b"forward") => Ok(true),
        _ => Err("ERR use CLUSTER CORRECT-TIME [FORWARD]".to_owned()),
    }
}

pub(super) async fn perform(client: &CoreClient, may_advance: bool) -> AdminResult {
    let Err(error) = client.correct_time(may_advance).await else {
        return Ok(json(&serde_json::json!({ "node": client.node().0 })));
    };
    let code = match error {
        CorrectTimeError::NeedsLevel => "LEVEL",
        CorrectTimeError::Behind { .. } => "FORWARD",
        _ => "ERR",
    };
    Err(refuse(code, error.to_string()))
}
