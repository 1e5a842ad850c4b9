//! `logdrive node can-stop`: collects the reports for [`stop::judge`].

use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, printable, to_json};
use logdrive_server::base::units::split_address;
use logdrive_server::diagnosis::stop::{self, Verdict};
use serde_json::json;

use crate::admin::args::{CommonArgs, Wait, node_number};
use crate::admin::survey::{FirstAt, Survey};

/// Each attempt makes every node visit its groups.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The node's id; by default, the node at --addr.
    #[arg(value_name = "NODE", value_parser = node_number())]
    node: Option<u32>,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    common: CommonArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let deadline = args.wait.deadline();
    let outcome = loop {
        let outcome = ask(args);
        let is_final =
            outcome.as_ref().map_or_else(|failure| failure.exit == Exit::Refused, |it| it.can_stop);
        if is_final || deadline.is_over() {
            break outcome;
        }
        std::thread::sleep(PAUSE.min(deadline.left()));
    };
    if let (Err(failure), true) = (&outcome, args.common.json) {
        output::say(json!({ "node": args.node, "can_stop": false, "reasons": [failure.report.to_string()] }));
    }
    let verdict = outcome?;
    output::print(&if args.common.json { to_json(&verdict)? } else { verdict.text() + "\n" })?;
    Ok(match args.wait.wait {
        _ if verdict.can_stop => Exit::Done,
        Some(_) => Exit::TimedOut,
        None => Exit::Unhealthy,
    })
}

fn ask(Args { node, common: CommonArgs { addr, timeout_ms, .. }, .. }: &Args) -> Result<Verdict, Failure> {
    split_address(addr)
        .map_err(|reason| Failure::with_help(Exit::Refused, printable(&reason), "correct --addr"))?;
    let survey = Survey::take(addr, FirstAt::Given, Duration::from_millis(*timeout_ms)).map_err(|error| {
        Failure::with_help(Exit::Unhealthy, printable(&format!("{addr}: {error}")), error.help())
    })?;
    let (cluster, node) = (survey.cluster(), node.unwrap_or(survey.first));
    if cluster.nodes.iter().chain(&cluster.strays).all(|known| known.node != node) {
        let what = format!("the cluster has no node {node}");
        return Err(Failure::with_help(Exit::Refused, what, "`logdrive status` lists the nodes"));
    }
    let verdict = stop::judge(&cluster, node);
    let copies = cluster.overview().and_then(|it| it.nodes.get(&node)).map_or(0, |it| it.copies);
    if verdict.can_stop && copies > 0 {
        let groups = output::count(copies, "group");
        output::note(format_args!(
            "node {node} has the copies of {groups}: meanwhile, their reads go to the voters"
        ));
    }
    Ok(verdict)
}
