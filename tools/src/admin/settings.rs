//! `logdrive settings`: what each node has in force, from its report.

use std::collections::BTreeMap;
use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, printable};
use logdrive_server::diagnosis::report::Setting;
use logdrive_server::diagnosis::{Answer, Node};
use serde::Serialize;

use super::args::CommonArgs;
use super::survey::{FirstAt, Survey};

/// Arguments of `settings`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Only the keys that begin like this, as in `snapshots` or `log.batch_bytes`.
    #[arg(value_name = "KEY")]
    keys: Vec<String>,
    /// Leave out the keys that have their defaults, and no edit.
    #[arg(long)]
    changed: bool,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct NodeSettings {
    node: u32,
    /// Why it has told no settings.
    error: Option<String>,
    reload_error: Option<String>,
    settings: BTreeMap<String, Setting>,
}

impl From<Node> for NodeSettings {
    fn from(Node { node, answer, .. }: Node) -> NodeSettings {
        let (error, report) = match answer {
            Answer::Report(report) => {
                let why = "it is starting, or its version does not tell its settings";
                (report.in_force.is_empty().then(|| why.to_owned()), report)
            }
            Answer::Error(why) | Answer::Unasked(why) => (Some(why), Box::default()),
        };
        NodeSettings { node, error, reload_error: report.security.reload_error, settings: report.in_force }
    }
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let CommonArgs { addr, json, timeout_ms, .. } = &args.common;
    let survey = Survey::take(addr, FirstAt::Given, Duration::from_millis(*timeout_ms)).map_err(|error| {
        Failure::with_help(Exit::Unhealthy, printable(&format!("{addr}: {error}")), error.help())
    })?;
    let mut nodes = Vec::from_iter(survey.cluster().nodes.into_iter().map(NodeSettings::from));
    let known = Vec::from_iter(nodes.iter().flat_map(|node| node.settings.keys()));
    let is_unknown = |start: &&String| !known.is_empty() && !known.iter().any(|key| key.starts_with(*start));
    if let Some(start) = args.keys.iter().find(is_unknown) {
        let help = "name a key with its table, as in log.batch_bytes, or leave it out to see all";
        return Err(Failure::with_help(Exit::Refused, format!("no key begins with {start:?}"), help));
    }
    for node in &mut nodes {
        node.settings.retain(|key, it| {
            (args.keys.is_empty() || args.keys.iter().any(|start| key.starts_with(start)))
                && (!args.changed || it.line.is_some() || it.after_restart.is_some())
        });
    }
    output::print(&if *json {
        output::to_json(&BTreeMap::from([("nodes", &nodes)]))?
    } else {
        text(&nodes)
    })?;
    let is_well = nodes.iter().all(|node| node.error.is_none() && node.reload_error.is_none());
    Ok(if is_well { Exit::Done } else { Exit::Unhealthy })
}

/// Nodes that agree share a line.
fn text(nodes: &[NodeSettings]) -> String {
    let (mut rows, mut notes) = (BTreeMap::<_, Vec<u32>>::new(), BTreeMap::<_, Vec<u32>>::new());
    for NodeSettings { node, error, reload_error, settings } in nodes {
        let mut own = Vec::from_iter(error.clone());
        own.extend(reload_error.as_ref().map(|error| format!("not reloaded: {error}")));
        for (key, it) in settings {
            let line = it.line.map_or("default".to_owned(), |line| format!("line {line}"));
            let source = it.variables.iter().fold(line, |source, name| format!("{source}, ${name}"));
            let changes = if it.live { "live" } else { "at a restart" };
            rows.entry([key.clone(), it.text(key), source, changes.to_owned()]).or_default().push(*node);
            own.extend(
                it.after_restart.as_ref().map(|value| format!("waits for a restart: {key} becomes {value}")),
            );
            own.extend(it.warning.as_ref().map(|warning| format!("warning for {key}: {warning}")));
        }
        own.into_iter().for_each(|note| notes.entry(note).or_default().push(*node));
    }
    let mut table = vec![["key", "value", "source", "changes", "nodes"].map(str::to_owned).to_vec()];
    for (cells, ids) in rows {
        table.push(cells.iter().map(|cell| printable(cell)).chain([output::listed(&ids)]).collect());
    }
    let notes =
        notes.iter().map(|(note, ids)| format!("node {}: {}\n", output::listed(ids), printable(note)));
    output::align(&table) + &notes.collect::<String>()
}
