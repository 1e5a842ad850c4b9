//! `logdrive slow`: the slowest recent requests of all nodes.

use std::cmp::Reverse;
use std::time::Duration;

use logdrive::core::stages::Stage;
use logdrive_server::admin::slow::SlowRequest;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, align, printable, to_json};
use serde_json::json;

use crate::admin::args::CommonArgs;
use crate::admin::client::Connection;
use crate::admin::cluster::words;
use crate::admin::survey::{FirstAt, Survey};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The most requests to list.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(1..))]
    count: u16,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) fn run(Args { count, common }: &Args) -> Result<Exit, Failure> {
    let timeout = Duration::from_millis(common.timeout_ms);
    let survey = Survey::take(&common.addr, FirstAt::Given, timeout).map_err(|error| {
        Failure::with_help(Exit::Unhealthy, format!("{}: {error}", common.addr), error.help())
    })?;
    let (mut requests, mut missing) = (Vec::new(), Vec::new());
    for (node, (address, reply)) in survey.replies {
        let ask = |_| Connection::open(&address, timeout)?.ask::<Vec<SlowRequest>>(&words(&["SLOW"], &[]));
        match reply.and_then(ask) {
            Ok(listed) => requests.extend(listed),
            Err(error) => missing.push(printable(&format!("node {node}: {error}"))),
        }
    }
    // As on the nodes, a slow call comes before the requests that have waited for it.
    requests.sort_by_key(|it| Reverse(it.total_us.saturating_add(stage_us(it, "code"))));
    requests.truncate(usize::from(*count));
    output::print(&match requests.is_empty() {
        _ if common.json => to_json(&json!({ "requests": requests, "complete": missing.is_empty() }))?,
        true => "no requests in the last five minutes, or `stage_sampling` is 0\n".to_owned(),
        false => table(&requests),
    })?;
    if missing.is_empty() {
        return Ok(Exit::Done);
    }
    let help = "check `logdrive status`; nodes before 0.1.4 keep no such list";
    Err(Failure::with_help(Exit::Unhealthy, format!("the list is incomplete: {}", missing.join("; ")), help))
}

fn stage_us(request: &SlowRequest, stage: &str) -> u64 {
    request.stages_us.get(stage).copied().unwrap_or(0)
}

fn table(requests: &[SlowRequest]) -> String {
    let head = [&["ago", "node", "group", "kind", "total ms"][..], &Stage::NAMES, &["key"]].concat();
    let (mut rows, millis) = (vec![words(&head, &[])], |us: u64| format!("{:.1}", us as f64 / 1e3));
    for it in requests {
        let key = match &it.key {
            Some(key) => format!("\"{key}\"{}", if it.is_key_cut { "..." } else { "" }),
            None => if it.is_key_hidden { "(needs the read right)" } else { "-" }.to_owned(),
        };
        let error = it.error.as_ref().map(|error| format!("  failed: {error}")).unwrap_or_default();
        let mut row = vec![format!("{} s", it.ms_ago / 1_000), it.node.to_string(), it.group.to_string()];
        row.extend([printable(&it.kind), millis(it.total_us)]);
        row.extend(Stage::NAMES.map(|stage| millis(stage_us(it, stage))));
        row.push(printable(&(key + &error)));
        rows.push(row);
    }
    align(&rows)
}
