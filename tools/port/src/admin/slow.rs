//! `LOGDRIVE SLOW`: this node's slowest recent requests.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use logdrive::core::stages::{RequestKind, Stage, Trace};
use logdrive::runtime::{CoreClient, Scope};
use logdrive_shard::Moment;
use serde::{Deserialize, Serialize};

/// The most requests in a reply.
const LISTED_MAX: usize = 128;

/// One element of the reply.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct SlowRequest {
    pub node: u32,
    pub group: u64,
    pub kind: String,
    /// The time since it ended.
    pub ms_ago: u64,
    pub total_us: u64,
    pub stages_us: BTreeMap<String, u64>,
    /// The start of the key as printable ASCII, with escapes. `None` if it is unknown or hidden.
    pub key: Option<String>,
    pub is_key_cut: bool,
    /// The account lacks the read right.
    pub is_key_hidden: bool,
    pub error: Option<String>,
}

pub(crate) async fn list(client: &CoreClient, shows_keys: bool) -> Vec<SlowRequest> {
    let (reading, now) = (client.measure(Scope::Cores).await, Moment(client.now_nanos()));
    let mut traces = Vec::from_iter(reading.cores.iter().flat_map(|core| core.stages.slowest(now)));
    traces.sort_unstable_by_key(|trace| Reverse(trace.rank()));
    let describe = |trace: &Trace| {
        let key = trace.key().filter(|_| shows_keys);
        SlowRequest {
            node: client.node().0,
            group: trace.group.0,
            kind: RequestKind::NAMES[trace.kind as usize].to_owned(),
            ms_ago: now.since(trace.ended).as_millis() as u64,
            total_us: trace.total_nanos() / 1_000,
            stages_us: Stage::NAMES
                .map(str::to_owned)
                .into_iter()
                .zip(trace.nanos.map(|it| it / 1_000))
                .collect(),
            key: key.map(|(start, _)| start.escape_ascii().to_string()),
            is_key_cut: key.is_some_and(|(_, is_cut)| is_cut),
            is_key_hidden: trace.key().is_some() && !shows_keys,
            error: trace.error.map(|error| error.to_string()),
        }
    };
    traces.into_iter().take(LISTED_MAX).map(describe).collect()
}
