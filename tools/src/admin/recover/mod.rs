//! `logdrive recover`: the way back from a lost majority.
//!
//! The library recovers the groups. This adds what only a key-value node knows: the hash slots in the plan (`plan.rs`), the cuts for
//! missed splits (`slots.rs`), and afterwards the catalog's map (`mend.rs`).
//! With key ranges, a survivor finds the cuts and the lost keys (`ranges.rs`). Plain groups have neither.
//! Every step depends only on the present state, so it can be repeated.

mod keys;
mod mend;
mod plan;
mod ranges;
mod slots;

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use logdrive::levels;
use logdrive::maintenance::{RecoverError, RecoverOptions, RecoveryPlan, plan_recovery, recover};
use logdrive_catalog::Keys;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, count, listed, printable, to_json};
use logdrive_server::base::product::Keyspace;
use logdrive_server::base::units;
use logdrive_shard::{GroupId, NodeId};
use serde_json::json;

use self::mend::{Outcome, REPEAT, mend_catalog};
use self::plan::Plan;
use self::slots::Survey;
use crate::admin::args::{CommonArgs, is_confirmed, node_number};
use crate::admin::cluster::{Deadline, OUT_OF_REACH_HELP};
use crate::admin::transport::ClientPorts;

const UNCHANGED: &str = "nothing was changed";

/// Arguments of `recover`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The nodes that are gone for good. They are removed, and their ids can never be used again.
    ///
    /// Name also those that were shut down without `node remove`. Leave it out if all nodes run: after a start from copies, or for a group whose copies are all damaged.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = node_number())]
    lost: Vec<u32>,
    /// Serve the hash slots, key ranges or plain groups that have no survivor again, without their data. Otherwise they stay down.
    #[arg(long, visible_alias = "empty-lost")]
    empty_lost_slots: bool,
    /// Delete the copies of these groups that the plan lists as unusable. Each continues from an older copy, or has no survivor.
    /// For a group that has ended, accept that its parent may bring older data of it back.
    #[arg(long, value_name = "GROUP,...", value_delimiter = ',')]
    give_up: Vec<u64>,
    /// Where on this machine to save the intact entries that follow damage in a log.
    #[arg(long, value_name = "DIR", default_value = ".")]
    entries_dir: PathBuf,
    /// Go on if a state, or such entries, cannot be set aside in a file. Data that only they have is lost.
    #[arg(long)]
    delete_unsaved: bool,
    /// Print the plan, and change no data.
    ///
    /// Each group that has a leader commits an empty entry. Old copies that a group has left on a node are kept for an hour, or until a
    /// recovery ends.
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
    let status = cluster.first_status()?;
    check_level(status.level.max(1))?;
    // The library asks only at the advertised address, which may be unreachable from here.
    if lost.contains(&status.node) {
        let node = NodeId(status.node);
        return Err(failure(&RecoverError::StillAnswers { node, heard_by: node }, UNCHANGED));
    }
    let product = status.product;
    for node in lost.iter().filter(|node| cluster.nodes().iter().all(|known| known.node != **node)) {
        output::note(format_args!(
            "node {} does not list node {node}; it is removed if a survivor knows it and has not removed it already",
            status.node
        ));
    }
    let before = match Survey::take(&mut cluster, &product, &lost) {
        Ok(survey) => Rc::new(survey),
        Err(RecoverError::Unreachable { node, error })
            if cluster.running(&args.common.addr).contains(&node.0) =>
        {
            let what = format!(
                "node {node} does not answer this machine ({error}), but it runs and is not lost; {UNCHANGED}"
            );
            return Err(Failure::with_help(Exit::Unhealthy, printable(&what), OUT_OF_REACH_HELP));
        }
        Err(error) => return Err(failure(&error, UNCHANGED)),
    };
    let mut options = RecoverOptions::new(&lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    options.discard_lost_groups = args.empty_lost_slots;
    options.deletes_unsaved = args.delete_unsaved;
    options.entries_dir = Some(args.entries_dir.clone());
    options.give_up = args.give_up.iter().copied().map(GroupId).collect();
    let slots = before.clone();
    options.split_argument = match product.keyspace {
        Keyspace::Ranges => ranges::split_argument(&args.common),
        _ => Box::new(move |parent, child, crc| slots.cut(parent.0, child.0, crc)),
    };
    let slots = before.clone();
    options.cut_at = match product.keyspace {
        Keyspace::Ranges => Some(Box::new(|_, _, key| Some(key.to_vec()))),
        Keyspace::Slots => Some(Box::new(move |parent, first, at| slots.cut_at(parent.0, first, at))),
        Keyspace::Plain => None,
    };
    options.on_step = Box::new(|step| output::note(printable(step)));

    let mut transport = ClientPorts::open(&args.common)?;
    let planned = plan_recovery(&mut transport, &options).map_err(|error| failure(&error, UNCHANGED))?;
    note_not_given_up(&options, &planned);
    let mut plan = Plan::new(&lost, &planned, &before);
    plan.find_earlier_files(&mut cluster);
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
    note_unsaved(&recovered);
    let after = Survey::take(&mut cluster, &product, &lost).map_err(|error| failure(&error, REPEAT))?;
    let done = Plan::new(&lost, &recovered, &after);
    if !done.groups.is_empty() {
        output::note(
            "the recovered groups serve again; waiting until the other survivors have them, and the catalog lists them",
        );
    }
    let (deadline, empties) = (Deadline::after(Duration::from_secs(args.wait.into())), args.empty_lost_slots);
    let outcome = Outcome { plan: &plan, recovered: &recovered, done: &done, empties_slots: empties };
    let losses = match product.keyspace {
        Keyspace::Slots => Losses::Slots(done.lost_slots()),
        Keyspace::Plain => Losses::Groups(done.without_survivor.iter().map(|gone| gone.group).collect()),
        Keyspace::Ranges if !done.hindered.is_empty() => {
            mend_catalog(&args.common, &mut cluster, &outcome, deadline)?;
            let what = "the other groups are recovered, but lost keys cannot be found while one is hindered";
            return Err(Failure::with_help(Exit::Unhealthy, what, done.hindered_text()));
        }
        Keyspace::Ranges if let Some(keys) = &done.keys.lone_range => {
            let what = format!("this cluster serves the keys {keys}, and cannot get others");
            let help = "read those keys, write them to the cluster that has lost them, and delete this one";
            return Err(Failure::with_help(Exit::Unhealthy, what, help));
        }
        Keyspace::Ranges => Losses::Keys(ranges::mend(&args.common, (&lost, empties), &recovered, deadline)?),
    };
    let mut catalog = mend_catalog(&args.common, &mut cluster, &outcome, deadline)?;
    let is_down = !empties && !losses.is_empty();
    let mut report = json!({ "plan": plan, "done": done, "rules_in_doubt": catalog.await_verdict() });
    match &losses {
        Losses::Slots(slots) => report["slots_down"] = json!(if empties { 0 } else { *slots }),
        Losses::Keys(keys) => (report["lost_keys"], report["is_down"]) = (json!(keys), json!(is_down)),
        Losses::Groups(_) => report["is_down"] = json!(is_down),
    }
    output::print(&if json {
        to_json(&report)?
    } else {
        conclusion(&done, &losses, (empties, catalog.replicas()), &args.common)
            + &catalog.rules_text(&args.common)
    })?;
    Ok(if !is_down && done.hindered.is_empty() { Exit::Done } else { Exit::Unhealthy })
}

fn note_not_given_up(options: &RecoverOptions, planned: &RecoveryPlan) {
    for group in options.give_up.iter().filter(|group| planned.healthy.contains(group)) {
        output::note(format_args!(
            "group {group} is not given up: it commits, and its leader knows of no damage. After a restart, read the damaged keys first"
        ));
    }
}

fn note_unsaved(recovered: &RecoveryPlan) {
    for unsaved in &recovered.saved_entries {
        if let Some(why) = unsaved.obstacle.as_deref().map(printable) {
            let (group, node) = (unsaved.group, unsaved.node);
            output::note(format_args!(
                "the entries of group {group} that follow the damage on node {node} are not saved: {why}"
            ));
        }
    }
}

/// The data that no survivor has.
enum Losses {
    Slots(u64),
    Keys(Vec<Keys>),
    Groups(Vec<u64>),
}

impl Losses {
    fn is_empty(&self) -> bool {
        match self {
            Losses::Slots(slots) => *slots == 0,
            Losses::Keys(keys) => keys.is_empty(),
            Losses::Groups(groups) => groups.is_empty(),
        }
    }

    fn text(&self, keyspace: Keyspace, are_emptied: bool, common: &CommonArgs) -> String {
        let what = match self {
            Losses::Slots(slots) => count(*slots, "slot"),
            Losses::Keys(keys) => {
                format!("the keys {}", Vec::from_iter(keys.iter().map(Keys::to_string)).join(", "))
            }
            Losses::Groups(groups) => format!("the groups {}", listed(groups)),
        };
        let again = common.command(format_args!("recover {}", keyspace.empty_lost_flag()));
        match (self, are_emptied) {
            (Losses::Groups(_), true) => {
                format!("{what} are empty now if they are configured, and otherwise removed\n")
            }
            (_, true) => format!("{what} are empty now\n"),
            (Losses::Slots(_), false) => {
                format!("{what} stay down; {again} serves them again, without their keys\n")
            }
            (_, false) => format!("{what} stay down; {again} goes on without their data\n"),
        }
    }
}

fn check_level(level: u16) -> Result<(), Failure> {
    match level {
        level if level < levels::RECOVERY => Err(Failure::with_help(
            Exit::Refused,
            format!("the cluster is at level {level}: a recovery requires level {}", levels::RECOVERY),
            "run this version on all survivors, then `logdrive cluster upgrade --without NODE,...` with the lost nodes",
        )),
        level if level < levels::HISTORIES => {
            output::note(format_args!(
                "below feature level {}, only the nodes named as lost are kept away, and `backup prune` does not know of the recovery. \
                 To raise it first, run `logdrive cluster upgrade --without NODE,...`",
                levels::HISTORIES
            ));
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Asks on the terminal, if there is one. `plan` is shown first.
fn confirm(plan: Option<&String>) -> bool {
    let plan = plan.map_or("", String::as_str);
    std::io::stdin().is_terminal() && is_confirmed(format_args!("{plan}\nThis cannot be undone."))
}

fn conclusion(
    done: &Plan,
    losses: &Losses,
    (are_emptied, replicas): (bool, u8),
    common: &CommonArgs,
) -> String {
    if done.lost.is_empty() && done.groups.is_empty() && done.hindered.is_empty() && losses.is_empty() {
        return "\nthere was nothing to recover\n".to_owned();
    }
    let mut text = format!("\nrecovered {}\n", count(done.groups.len() as u64, "group"));
    if !losses.is_empty() {
        text += &losses.text(done.product.keyspace, are_emptied, common);
    }
    text += &done.overlaps_text();
    if !done.set_aside.is_empty() {
        text += &format!("\n{}\n", done.files_text());
    }
    if !done.hindered.is_empty() {
        text += &format!("\n{}\n", done.hindered_text());
    }
    let missing = usize::from(replicas).saturating_sub(done.survivors.len()) as u64;
    if missing > 0 {
        text +=
            &format!("add {} with new ids ({}), then ", count(missing, "node"), common.command("node add"));
    }
    text += &format!(
        "run {}, so that every group has {}\n",
        common.command("rebalance"),
        count(replicas.into(), "replica")
    );
    // A rebuilt catalog learns the old number only from a command that has itself recovered groups.
    if replicas < 3 {
        let raise = common.command("rebalance --replicas 3");
        let first = if done.survivors.len() < 3 { "add nodes, and " } else { "" };
        text += &format!("to survive a failure, groups need 3 replicas: {first}run {raise}\n");
    }
    text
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
        RecoverError::CannotSaveEntries { .. } => {
            "fix that or choose another --entries-dir, and repeat this command. To go on and lose those entries, add --delete-unsaved"
        }
        RecoverError::UnknownSplit { .. } => {
            "restart the nodes of the group that was split off, and repeat this command. If its copies are unusable, name it in --give-up and add --empty-lost, which loses its writes. If it was removed or merged away, name it in --give-up, which may bring older data of it back"
        }
        _ => help,
    };
    Failure::with_help(exit, printable(&error.to_string()), help)
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    #[test]
    fn conclusion_says_how_to_get_three_replicas_back() {
        let matches = CommonArgs::augment_args(clap::Command::new("recover"))
            .get_matches_from(["recover", "--addr", "a:1"]);
        let common = CommonArgs::from_arg_matches(&matches).unwrap();
        let text = |survivors: &[u32], replicas| {
            let mut done = Plan::default();
            (done.lost, done.survivors) = (vec![9], survivors.to_vec());
            conclusion(&done, &Losses::Slots(0), (false, replicas), &common)
        };
        assert!(
            text(&[1], 1).contains("add nodes, and run `logdrive rebalance --replicas 3"),
            "{}",
            text(&[1], 1)
        );
        assert!(text(&[1, 2, 3], 1).contains("replicas: run `logdrive rebalance --replicas 3"));
        assert!(!text(&[1], 3).contains("--replicas"));
    }
}
