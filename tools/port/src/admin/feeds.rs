//! `LOGDRIVE FEED RELEASE name`. It needs neither keys nor the catalog, so it ends any program's holds.

use std::time::Duration;

use logdrive::api::{Caller, Request};
use logdrive::runtime::{CoreClient, Scope};
use logdrive_shard::LogIndex;

use super::reply::{AdminResult, json};
use crate::resp::request::Arguments;

/// The most groups of one request, and how long their leaders may take.
const GROUPS_MAX: usize = 1024;
const PATIENCE: Duration = Duration::from_secs(2);
/// No log reaches this index.
const END: LogIndex = LogIndex(1 << 62);

pub(super) fn parse(sub: &[u8], arguments: Arguments<'_>) -> Result<String, String> {
    let name = arguments.from(3).next().filter(|_| sub == b"release" && arguments.len() == 4);
    let name = name.and_then(|name| String::from_utf8(name.to_vec()).ok());
    name.ok_or_else(|| "ERR invalid LOGDRIVE request: use FEED RELEASE name".to_owned())
}

/// Answers with the groups that had the hold, each with its error or null. Splits and merges pass holds on, so repeat it until there is none.
pub(super) async fn release(client: &CoreClient, name: &str) -> AdminResult {
    let reading = client.measure(Scope::Groups).await;
    let holds = reading.cores.iter().flat_map(|core| &core.survey.holds);
    let calls =
        Vec::from_iter(holds.filter(|hold| hold.consumer.name == name).take(GROUPS_MAX).map(|hold| {
            // A merged group refuses a release, and ends once the hold has passed its last change.
            let request = match hold.is_merged {
                true => Request::hold_changes(name, END, hold.consumer.bytes_max),
                false => Request::release_changes(name),
            };
            (hold.group.0, client.client(hold.group).call(request, PATIENCE))
        }));
    let mut results = Vec::new();
    for (group, call) in calls {
        results.push((group, call.await.err().map(|failure| failure.to_string())));
    }
    Ok(json(&results))
}
