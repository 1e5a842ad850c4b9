//! `logdrive feed`: the holds of change feeds, in any program's cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, align, count, listed, printable, to_json};
use logdrive_server::base::units::{self, Bytes};
use logdrive_server::diagnosis::{Cluster, Node, feeds};
use serde_json::json;

use crate::admin::args::CommonArgs;
use crate::admin::client::{Connection, RequestError};
use crate::admin::cluster::{Deadline, words};
use crate::admin::survey::{FirstAt, Survey};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List the feeds, with their lag and the log that they hold.
    ///
    /// The figures come from the groups' leaders. Exits with 5 if some are missing.
    List(CommonArgs),
    /// End a feed's holds in all groups. The changes that it has not read are then lost to it.
    ///
    /// Stop its consumer first: an acknowledgement takes holds again.
    Release {
        /// As `logdrive feed list` shows it.
        #[arg(allow_hyphen_values = true)]
        name: String,
        /// Retry until done, for at most SECONDS.
        #[arg(long, value_name = "SECONDS", default_value_t = 60, value_parser = units::seconds::<u64>)]
        wait: u64,
        #[command(flatten)]
        common: CommonArgs,
    },
}

pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::List(common) => list(common),
        Command::Release { name, wait, common } => {
            release(name, Deadline::after(Duration::from_secs(*wait)), common)
        }
    }
}

fn list(common: &CommonArgs) -> Result<Exit, Failure> {
    let cluster = survey(common)?.cluster();
    let (feeds, gap) = (feeds::total(cluster.reports()), gap(&cluster));
    let mut rows =
        vec![words(&["feed", "groups", "lag (entries)", "lag", "held", "of its bound", "state"], &[])];
    for (name, feed) in &feeds {
        let trouble = feeds::TROUBLES.iter().find_map(|trouble| (trouble.evidence)(feed));
        rows.push(vec![
            printable(name),
            feed.groups.to_string(),
            feed.lag_entries.to_string(),
            Bytes(feed.lag_bytes).to_string(),
            Bytes(feed.held_bytes).to_string(),
            format!("{:.0}%", 100.0 * feed.hold_ratio),
            trouble.unwrap_or_else(|| if feed.groups > 0 { "ok" } else { "unknown" }.to_owned()),
        ]);
    }
    output::print(&match feeds.is_empty() {
        _ if common.json => to_json(&json!({ "feeds": feeds, "complete": gap.is_none() }))?,
        true => "no feeds\n".to_owned(),
        false => align(&rows),
    })?;
    gap.map_or(Ok(Exit::Done), Err)
}

fn release(name: &str, deadline: Deadline, common: &CommonArgs) -> Result<Exit, Failure> {
    let (mut survey, request) = (survey(common)?, words(&["FEED", "RELEASE", name], &[]));
    let has_hold =
        |node: &&Node| node.report().and_then(|it| it.feeds.as_ref()).is_some_and(|it| it.contains_key(name));
    let (mut released, mut obstacle) = (BTreeSet::new(), None);
    loop {
        let cluster = survey.cluster();
        let holding = Vec::from_iter(cluster.nodes.iter().filter(has_hold));
        if holding.is_empty() {
            match gap(&cluster) {
                None => break,
                Some(gap) if deadline.is_over() => return Err(gap),
                Some(_) => {}
            }
        } else if let Some(why) =
            obstacle.replace("its holds return".to_owned()).filter(|_| deadline.is_over())
        {
            let what = printable(&format!("feed {name:?} is not released everywhere: {why}"));
            let help = "stop its consumer, check `logdrive status`, and repeat the command";
            return Err(Failure::with_help(Exit::TimedOut, what, help));
        }
        for node in holding {
            let connection = Connection::open(&node.address, Duration::from_millis(common.timeout_ms));
            match connection.and_then(|mut it| it.ask::<Vec<(u64, Option<String>)>>(&request)) {
                Ok(groups) => {
                    released.extend(groups.iter().map(|(group, _)| *group));
                    obstacle = groups.into_iter().find_map(|(_, error)| error).or(obstacle);
                }
                Err(error @ (RequestError::Refused(_) | RequestError::Denied(_))) => {
                    return Err(Failure::with_help(Exit::Failed, format!("node {}: {error}", node.node), ""));
                }
                Err(error) => obstacle = Some(format!("node {}: {error}", node.node)),
            }
        }
        deadline.pause();
        survey.repeat();
    }
    if obstacle.is_none() {
        return Err(Failure::with_help(
            Exit::Refused,
            format!("there is no feed {name:?}"),
            "`logdrive feed list` shows the names",
        ));
    }
    output::print(&match common.json {
        true => to_json(&json!({ "feed": name, "groups": released }))?,
        false => format!("feed {name:?} is released in {}\n", count(released.len() as u64, "group")),
    })?;
    Ok(Exit::Done)
}

fn survey(common: &CommonArgs) -> Result<Survey, Failure> {
    Survey::take(&common.addr, FirstAt::Given, Duration::from_millis(common.timeout_ms)).map_err(|error| {
        Failure::with_help(Exit::Unhealthy, format!("{}: {error}", common.addr), error.help())
    })
}

/// Why the reports may lack some holds.
fn gap(cluster: &Cluster) -> Option<Failure> {
    let old = Vec::from_iter(cluster.reports().filter(|it| it.feeds.is_none()).map(|it| it.node));
    let led = cluster.reports().map(|it| it.groups.leading).fold(0, u64::saturating_add);
    let (why, help) = if !old.is_empty() {
        (
            format!("these nodes do not report them: {}", listed(&old)),
            "upgrade those nodes, and repeat the command",
        )
    } else if led < cluster.groups().max(1) {
        (
            "some groups have no leader that answers".to_owned(),
            "check `logdrive status`, and repeat the command",
        )
    } else {
        return None;
    };
    Some(Failure::with_help(Exit::Unhealthy, format!("there may be further holds, because {why}"), help))
}
