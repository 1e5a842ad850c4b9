//! The cluster's program: what `status` says of it, and `logdrive cluster hold-version`.

use std::collections::BTreeSet;

use logdrive::maintenance::hold_version;
use logdrive::wire::program::Kind;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, listed, to_json};
use serde_json::json;

use crate::admin::args::CommonArgs;
use crate::admin::client::NodeReport;
use crate::admin::transport::ClientPorts;

pub(crate) fn hold(is_held: bool, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let refuse = |what: String, help| Err(Failure::with_help(Exit::Refused, what, help));
    match cluster.first_status()?.machine.and_then(|it| it.agreement) {
        Some(agreement) if agreement.kind == Kind::Rows => {}
        Some(agreement) => {
            return refuse(format!("the cluster runs {agreement}, which has no versions to hold"), "");
        }
        None => {
            let help = "that needs feature level 8: see `logdrive status` and `logdrive cluster upgrade`";
            return refuse(format!("{} knows no agreed version", common.addr), help);
        }
    }
    let failed = hold_version(&mut ClientPorts::open(common)?, is_held)
        .map_err(|error| Failure::with_help(Exit::Failed, error.to_string(), "repeat the command"))?;
    for (node, error) in &failed {
        output::note(format_args!(
            "node {node} has not confirmed, and follows when it hears from the others: {error}"
        ));
    }
    let version = cluster.first_status()?.machine.and_then(|it| it.agreement).map_or(0, |it| it.usable());
    let unconfirmed = Vec::from_iter(failed.iter().map(|(node, _)| node.0));
    output::print(&match is_held {
        _ if common.json => {
            to_json(&json!({ "held": is_held, "version": version, "unconfirmed": unconfirmed }))?
        }
        true => format!("the machine's version is held at {version}\n"),
        false => "the machine's version rises once all nodes know a higher one\n".to_owned(),
    })?;
    Ok(Exit::Done)
}

/// The program and its version, and the nodes that differ. Empty if all are Redis servers.
pub(crate) fn summary<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> String {
    let nodes = Vec::from_iter(reports.filter_map(|report| Some((report.node, report.machine.as_ref()?))));
    if nodes.iter().all(|(_, it)| [Kind::Redis, Kind::Embedded].contains(&it.build.kind)) {
        return String::new();
    }
    let at =
        |kind, version| if kind == Kind::Rows { format!(" at version {version}") } else { String::new() };
    let agreement = nodes.iter().filter_map(|(_, it)| it.agreement.clone()).reduce(|mut merged, next| {
        merged.merge(&next);
        merged
    });
    let agreed = agreement.as_ref().map(|it| format!("{it}{}", at(it.kind, it.usable())));
    let mut lines = Vec::from_iter(agreed.iter().map(|agreed| format!("the cluster runs {agreed}\n")));
    for (node, status) in &nodes {
        let runs = format!("{}{}", status.build, at(status.build.kind, status.build.version));
        lines.extend((agreed.as_ref() != Some(&runs)).then(|| format!("node {node} runs {runs}\n")));
    }
    let Some(agreement) = agreement else { return lines.concat() };
    let is_ahead_of = |version| nodes.iter().any(|(_, it)| it.build.version > version);
    let unheard = BTreeSet::from_iter(nodes.iter().flat_map(|(_, it)| it.unheard.iter().copied()));
    if agreement.is_held() {
        lines.push("the version is held: `logdrive cluster hold-version --undo` lets it rise\n".to_owned());
    } else if is_ahead_of(agreement.usable()) && !unheard.is_empty() {
        let unheard = listed(&Vec::from_iter(unheard));
        lines
            .push(format!("the version cannot rise until these nodes are connected or removed: {unheard}\n"));
    }
    if is_ahead_of(agreement.used) {
        lines.push(format!("nodes can roll back to version {}\n", agreement.used));
    }
    lines.concat()
}

#[cfg(test)]
mod tests {
    use logdrive::wire::program::{Agreement, Build, Name, ProgramStatus};

    use super::*;

    #[test]
    fn summary_names_what_keeps_the_version_back() {
        let build =
            |version| Build { kind: Kind::Rows, name: Name::declared("shop"), version, ..Build::default() };
        let text = |holds| {
            let agreement =
                Agreement::settle(None, &build(1), &[], 0).map(|it| Agreement { holds, used: 1, ..it });
            let reports = [1, 2].map(|node| {
                let machine = Some(ProgramStatus {
                    build: build(node),
                    agreement: agreement.clone(),
                    unheard: vec![3],
                    lacks_version_of: false,
                });
                NodeReport { node, machine, ..NodeReport::default() }
            });
            summary(reports.iter())
        };
        assert_eq!(
            text(0),
            "the cluster runs the rows program \"shop\" at version 1\nnode 2 runs the rows program \"shop\" at version 2\n\
             the version cannot rise until these nodes are connected or removed: 3\nnodes can roll back to version 1\n"
        );
        assert!(text(1).contains("the version is held"));
    }
}
