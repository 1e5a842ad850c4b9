//! LOGDRIVE MAINTAIN: carries the requests of a backup or a recovery to the engine. It needs no quorum.
//!
//! `LOGDRIVE MAINTAIN milliseconds request...` runs several requests at a time, in order, for at most that long. The reply is one string with a
//! record for each request, in order: a byte that is 1 for a reply and 0 for the text of an error, the length (4 bytes, little-endian),
//! and the bytes.

use std::collections::VecDeque;
use std::time::Duration;

use futures_lite::FutureExt as _;
use futures_lite::future::poll_once;
use logdrive::api::Error;
use logdrive::runtime::CoreClient;

use crate::resp::request::{Arguments, decimal};

const PATIENCE_MAX_MS: u64 = 3_600_000;
/// The requests that run at the same time. Their replies are held before the budget can count them.
const RUNNING_MAX: usize = 32;

const TOO_LARGE: &str =
    "the replies do not fit into the memory that the node has for clients (clients.memory_bytes_max)";

/// The requests of one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MaintainRequest {
    patience: Duration,
    requests: Vec<Vec<u8>>,
    /// Replies beyond this total are dropped, and no further request begins. The connection sets it from the budget.
    pub reply_bytes_max: u64,
}

pub(super) fn parse(arguments: Arguments<'_>) -> Result<MaintainRequest, String> {
    let mut words = arguments.from(2);
    let patience_ms = words.next().and_then(decimal).and_then(|ms| u64::try_from(ms).ok());
    let patience_ms = patience_ms.ok_or("ERR use MAINTAIN milliseconds request...")?;
    Ok(MaintainRequest {
        patience: Duration::from_millis(patience_ms.min(PATIENCE_MAX_MS)),
        requests: words.map(<[u8]>::to_vec).collect(),
        reply_bytes_max: 0,
    })
}

pub(super) async fn perform(client: &CoreClient, request: MaintainRequest) -> Vec<u8> {
    let deadline_nanos = client.now_nanos() + request.patience.as_nanos() as u64;
    // A backup asks all cores to hold at the same time.
    let running_max = RUNNING_MAX.max(client.cores().into());
    let (mut waiting, mut running) = (request.requests.into_iter(), VecDeque::new());
    let (mut records, mut is_full) = (Vec::new(), false);
    loop {
        while running.len() < running_max
            && !is_full
            && (records.is_empty() || client.now_nanos() < deadline_nanos)
            && let Some(request) = waiting.next()
        {
            let mut call = Box::pin(client.maintain(request));
            running.push_back((poll_once(&mut call).await, call));
        }
        let Some((outcome, call)) = running.pop_front() else { break };
        let timeout = async {
            client.sleep(Duration::from_nanos(deadline_nanos.saturating_sub(client.now_nanos()))).await;
            Err(Error::Timeout)
        };
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => call.or(timeout).await,
        };
        match outcome {
            Ok(reply) if (records.len() + reply.len()) as u64 <= request.reply_bytes_max => {
                put(&mut records, true, &reply);
            }
            Ok(_) => {
                is_full = true;
                put(&mut records, false, TOO_LARGE.as_bytes());
            }
            Err(error) => put(&mut records, false, error.to_string().as_bytes()),
        }
    }
    let why = if is_full { TOO_LARGE.to_owned() } else { Error::Timeout.to_string() };
    waiting.for_each(|_| put(&mut records, false, why.as_bytes()));
    records
}

fn put(records: &mut Vec<u8>, is_reply: bool, bytes: &[u8]) {
    records.reserve(5 + bytes.len());
    records.push(is_reply.into());
    records.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    records.extend_from_slice(bytes);
}
