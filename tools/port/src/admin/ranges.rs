//! LOGDRIVE RANGE: the steps of `logdrive recover` that need a client of the key ranges.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use logdrive::maintenance::{RecoverOptions, RecoveryPlan};
use logdrive::runtime::CoreClient;
use logdrive_catalog::{CatalogService, Key, MendError, RangeClient};
use logdrive_shard::{GroupId, NodeId};

use super::reply::{AdminResult, json, refusal, refuse};
use crate::admin_json::{Mend, Mended};
use crate::resp::request::{Arguments, decimal, is};

const PATIENCE_MAX: Duration = Duration::from_secs(3_600);
/// Each request blocks a thread, even after its client has gone.
const THREADS_MAX: usize = 8;
static THREADS: AtomicUsize = AtomicUsize::new(0);

pub(crate) enum RangeRequest {
    /// `RANGE START group`: the key at which a parent that missed this group's split must be cut, or `null`.
    Start(GroupId),
    /// `RANGE MEND json`: see [`RangeClient::mend_by`].
    Mend(Mend),
}

pub(crate) fn parse(arguments: Arguments<'_>) -> Result<RangeRequest, String> {
    let request = match arguments.len() {
        4 if is(arguments.get(2), "start") => {
            let group = decimal(arguments.get(3)).and_then(|group| u64::try_from(group).ok());
            group.map(GroupId).map(RangeRequest::Start)
        }
        4 if is(arguments.get(2), "mend") => {
            serde_json::from_slice(arguments.get(3)).ok().map(RangeRequest::Mend)
        }
        _ => None,
    };
    request.ok_or_else(|| "ERR use RANGE START group | RANGE MEND json".to_owned())
}

pub(crate) async fn perform(
    client: &CoreClient,
    catalog: &CatalogService,
    request: RangeRequest,
) -> AdminResult {
    let ranges = catalog.client(client.client(GroupId(1))).map_err(|error| refusal(client, error))?;
    let place =
        ThreadPlace::take().ok_or_else(|| refuse("BUSY", "earlier steps of a recovery still run here"))?;
    let (sender, answer) = futures_channel::oneshot::channel();
    let work = move || {
        let reply = match request {
            RangeRequest::Start(child) => {
                let key = ranges.split_argument()(GroupId(1), child, 0);
                json(&key.as_deref().map(Key::from))
            }
            RangeRequest::Mend(request) => json(&mend(&ranges, &request)),
        };
        drop(place);
        // The client may have gone.
        let _ = sender.send(reply);
    };
    let thread = std::thread::Builder::new().name("recovery".to_owned()).spawn(work);
    thread.map_err(|error| refuse("ERR", format!("cannot start a thread: {error}")))?;
    answer.await.map_err(|_| refuse("ERR", "the recovery's thread has failed: see the node's log"))
}

fn mend(ranges: &RangeClient, request: &Mend) -> Mended {
    let nodes = |ids: &[u32]| Vec::from_iter(ids.iter().copied().map(NodeId));
    let groups = |ids: &[u64]| {
        let mut groups = Vec::from_iter(ids.iter().copied().map(GroupId));
        groups.sort_unstable();
        groups
    };
    let (mut options, mut plan) = (RecoverOptions::new(&nodes(&request.lost_nodes)), RecoveryPlan::default());
    options.discard_lost_groups = request.empties_lost;
    plan.survivors = nodes(&request.survivors);
    (plan.healthy, plan.without_survivor) = (groups(&request.living), groups(&request.without_survivor));
    #[allow(clippy::disallowed_methods, reason = "this thread waits for other nodes, in real time")]
    let deadline = Instant::now() + Duration::from_millis(request.patience_ms).min(PATIENCE_MAX);
    match ranges.mend_by(&options, &plan, deadline) {
        Ok(lost) => Mended { lost, unfinished: None },
        Err(MendError::Unfinished { lost, cause }) => Mended { lost, unfinished: Some(cause.to_string()) },
        Err(error) => Mended { lost: Vec::new(), unfinished: Some(error.to_string()) },
    }
}

/// One of [`THREADS_MAX`].
struct ThreadPlace;

impl ThreadPlace {
    fn take() -> Option<ThreadPlace> {
        let (before, place) = (THREADS.fetch_add(1, Ordering::Relaxed), ThreadPlace);
        (before < THREADS_MAX).then_some(place)
    }
}

impl Drop for ThreadPlace {
    fn drop(&mut self) {
        THREADS.fetch_sub(1, Ordering::Relaxed);
    }
}
