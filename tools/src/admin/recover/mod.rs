//! `logdrive recover`: the way back from a lost majority.
//!
//! The library recovers the groups. This adds what only a key-value node knows: the hash slots in the plan (`plan.rs`), the cuts for
//! missed splits (`slots.rs`), and afterwards the catalog's map (`mend.rs`).
//! Every step depends only on the present state, so it can be repeated.

mod mend;
mod plan;
mod slots;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::rc::Rc;

use logdrive::levels;
use logdrive::maintenance::{RecoverError, RecoverOptions, plan_recovery, recover};
use logdrive_shard::{GroupId, NodeId};
use serde_json::json;

use self::mend::{Outcome, REPEAT, mend_catalog};
use self::plan::Plan;
use self::slots::Survey;
use crate::admin::args::{CommonArgs, node_number};
use crate::admin::cluster::ClusterClient;
use crate::admin::transport::ClientPorts;
use crate::base::failure::{Exit, Failure};
use crate::base::output::{self, count, printable, to_json};
use crate::base::units;

const UNCHANGED: &str = "nothing was changed";

/// Arguments of `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The nodes that are gone for good. They are removed, and their ids can never be used again.
    ///
    /// Leave it out if all nodes run: after a start from copies, or for a group whose copies are all damaged.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = node_number())]
    lost: Vec<u32>,
    /// Serve the hash slots that have no survivor again, without their keys. Otherwise they stay down.
    #[arg(long)]
    empty_lost_slots: bool,
    /// Delete the copies of these groups that the plan lists as unusable. Each continues from an older copy, or has no survivor.
    #[arg(long, value_name = "GROUP,...", value_delimiter = ',')]
    give_up: Vec<u64>,
    /// Go on if a state cannot be set aside in a file. Keys that only it has are lost.
    #[arg(long)]
    delete_unsaved: bool,
    /// Print the plan, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// How long to wait for the other survivors to copy the recovered groups, and for the catalog to list them.
    #[arg(long, value_name = "SECONDS", default_value_t = 3600, value_parser = units::seconds::<u32>)]
    wait: u32,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let lost = Vec::from_iter(BTreeSet::from_iter(args.lost.iter().copied()));
    let mut cluster = args.common.cluster()?;
    check_level(&mut cluster, &args.common.addr)?;
    for node in lost.iter().filter(|node| cluster.nodes().iter().all(|known| known.node != **node)) {
        output::note(format_args!(
            "node {node} is not in the cluster: it was removed already, or never existed"
        ));
    }
    let before = Rc::new(Survey::take(&mut cluster, &lost).map_err(|error| failure(&error, UNCHANGED))?);
    let mut options = RecoverOptions::new(&lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    options.discard_lost_groups = args.empty_lost_slots;
    options.deletes_unsaved = args.delete_unsaved;
    options.give_up = args.give_up.iter().copied().map(GroupId).collect();
    let slots = before.clone();
    options.split_argument = Box::new(move |parent, child, crc| slots.cut(parent.0, child.0, crc));
    options.on_step = Box::new(|step| output::note(printable(step)));

    let mut transport = ClientPorts::open(&args.common)?;
    let planned = plan_recovery(&mut transport, &options).map_err(|error| failure(&error, UNCHANGED))?;
    let plan = Plan::new(&lost, &planned, &before);
    let (text, json) = (plan.text(args.empty_lost_slots, args.delete_unsaved), args.common.json);
    if !json {
        output::print(&text)?;
    }
    if args.dry_run || !(args.yes || confirm(json.then_some(&text))) {
        if json {
            output::print(&to_json(&json!({ "plan": plan, "done": null }))?)?;
        }
        let help = "to carry out this plan, answer yes on a terminal, or add --yes";
        return if args.dry_run {
            Ok(Exit::Done)
        } else {
            Err(Failure::with_help(Exit::Refused, UNCHANGED, help))
        };
    }

    let recovered = recover(&mut transport, &options, &planned).map_err(|error| failure(&error, REPEAT))?;
    let after = Survey::take(&mut cluster, &lost).map_err(|error| failure(&error, REPEAT))?;
    let done = Plan::new(&lost, &recovered, &after);
    output::note(
        "the recovered groups serve again; waiting until the other survivors have them, and the catalog lists them",
    );
    let replicas = mend_catalog(
        &args.common,
        &mut cluster,
        &Outcome { plan: &plan, recovered: &recovered, done: &done, empties_slots: args.empty_lost_slots },
        args.wait,
    )?;
    let down = if args.empty_lost_slots { 0 } else { done.lost_slots() };
    output::print(&match json {
        true => to_json(&json!({ "plan": plan, "done": done, "slots_down": down }))?,
        false => conclusion(&done, down, replicas),
    })?;
    Ok(if down == 0 && done.hindered.is_empty() { Exit::Done } else { Exit::Unhealthy })
}

fn check_level(cluster: &mut ClusterClient, address: &str) -> Result<(), Failure> {
    match cluster.status(address).map(|status| status.level.max(1)) {
        Ok(level) if level < levels::RECOVERY => Err(Failure::with_help(
            Exit::Refused,
            format!("the cluster is at level {level}: a recovery requires level {}", levels::RECOVERY),
            "run this version on all survivors, then `logdrive cluster upgrade --without NODE,...` with the lost nodes",
        )),
        Ok(level) if level < levels::HISTORIES => {
            output::note(format_args!(
                "below feature level {}, only the nodes named as lost are kept away, and `backup prune` does not know of the recovery. \
                 To raise it first, run `logdrive cluster upgrade --without NODE,...`",
                levels::HISTORIES
            ));
            Ok(())
        }
        // The next question reports a node that does not answer.
        _ => Ok(()),
    }
}

/// Asks on the terminal, if there is one. `plan` is shown first.
fn confirm(plan: Option<&String>) -> bool {
    if !std::io::stdin().is_terminal() {
        return false;
    }
    output::note(format_args!(
        "{}\nThis cannot be undone. Type yes to go on:",
        plan.map_or("", String::as_str)
    ));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok() && answer.trim() == "yes"
}

fn conclusion(done: &Plan, down: u64, replicas: u8) -> String {
    if done.lost.is_empty() && done.groups.is_empty() && done.hindered.is_empty() && done.lost_slots() == 0 {
        return "\nthere was nothing to recover\n".to_owned();
    }
    let mut text = format!("\nrecovered {}\n", count(done.groups.len() as u64, "group"));
    if down > 0 {
        text += &format!(
            "{} stay down; `logdrive recover --empty-lost-slots` serves them again, without their keys\n",
            count(down, "slot")
        );
    } else if done.lost_slots() > 0 {
        text += &format!("{} are empty now\n", count(done.lost_slots(), "slot"));
    }
    if !done.set_aside.is_empty() {
        text += &format!("\n{}\n", done.files_text());
    }
    if !done.hindered.is_empty() {
        text += &format!("\n{}\n", done.hindered_text());
    }
    let missing = usize::from(replicas).saturating_sub(done.survivors.len()) as u64;
    if missing > 0 {
        text += &format!("add {} with new ids (`logdrive node add`), then ", count(missing, "node"));
    }
    text + &format!(
        "run `logdrive rebalance`, so that every group has {}\n",
        count(replicas.into(), "replica")
    )
}

fn failure(error: &RecoverError, help: &str) -> Failure {
    let exit = match error {
        RecoverError::NoSurvivors => Exit::Refused,
        RecoverError::PlanOutdated { .. } => Exit::Mismatch,
        RecoverError::Stuck { .. } | RecoverError::UnknownSplit { .. } => Exit::Failed,
        _ => Exit::Unhealthy,
    };
    let help = match error {
        RecoverError::CannotSetAside { .. } => {
            "fix that and repeat this command. To go on and lose that state, add --delete-unsaved"
        }
        _ => help,
    };
    Failure::with_help(exit, printable(&error.to_string()), help)
}
