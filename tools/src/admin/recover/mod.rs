//! `logdrive recover`: the way back from a lost majority.
//!
//! The library recovers the groups. This adds what only a key-value node knows: the hash slots in the plan (`plan.rs`), the cuts for
//! missed splits (`slots.rs`), and afterwards the catalog's map. Every step depends only on the present state, so it can be repeated.

mod plan;
mod slots;

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal;
use std::rc::Rc;
use std::time::Duration;

use logdrive::maintenance::{RecoverError, RecoverOptions, RecoveryPlan, plan_recovery, recover};
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_catalog::{CATALOG_GROUPS, Change};
use logdrive_shard::NodeId;
use serde_json::json;

use self::plan::{CatalogFate, Plan};
use self::slots::{Gap, Survey};
use crate::admin::args::{CommonArgs, node_number};
use crate::admin::cluster::{ClusterClient, Deadline, words};
use crate::admin::placement::losses::{Losses, RecoveredCatalog};
use crate::admin::transport::ClientPorts;
use crate::base::failure::{Exit, Failure};
use crate::base::output::{self, count, printable, to_json};

const UNCHANGED: &str = "nothing was changed";
const REPEAT: &str = "the recovery is not finished: repeat this command, and it continues";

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
    /// Print the plan, and change nothing.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
    /// How long to wait for the other survivors to copy the recovered groups, and for the catalog to list them.
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    wait: u32,
    #[command(flatten)]
    common: CommonArgs,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let lost = Vec::from_iter(BTreeSet::from_iter(args.lost.iter().copied()));
    let mut cluster = args.common.cluster()?;
    check_level(&mut cluster, &args.common.addr)?;
    let before = Rc::new(survey(&mut cluster, &lost, UNCHANGED)?);
    let mut options = RecoverOptions::new(&lost.iter().copied().map(NodeId).collect::<Vec<_>>());
    options.discard_lost_groups = args.empty_lost_slots;
    let slots = before.clone();
    options.split_argument = Box::new(move |parent, child, crc| slots.cut(parent.0, child.0, crc));
    options.on_step = Box::new(|step| output::note(step));

    let mut transport = ClientPorts::open(&args.common)?;
    let planned = plan_recovery(&mut transport, &options).map_err(|error| failure(&error, UNCHANGED))?;
    let plan = Plan::new(&lost, &planned, &before);
    let (text, json) = (plan.text(args.empty_lost_slots), args.common.json);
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
    let done = Plan::new(&lost, &recovered, &survey(&mut cluster, &lost, REPEAT)?);
    output::note("waiting for the other survivors and the catalog");
    let replicas = mend_catalog(args, &mut cluster, &recovered, &done)?;
    let down = if args.empty_lost_slots { 0 } else { done.lost_slots() };
    output::print(&match json {
        true => to_json(&json!({ "plan": plan, "done": done, "slots_down": down }))?,
        false => conclusion(&done, down, replicas),
    })?;
    Ok(if down == 0 { Exit::Done } else { Exit::Unhealthy })
}

fn check_level(cluster: &mut ClusterClient, address: &str) -> Result<(), Failure> {
    match cluster.status(address).map(|status| status.level.max(1)) {
        Ok(level) if level < LEVEL_WITH_LIMITS => Err(Failure::with_help(
            Exit::Refused,
            format!("the cluster is at level {level}: a recovery requires level {LEVEL_WITH_LIMITS}"),
            "run this version on all survivors, then `logdrive cluster upgrade --without NODE,...` with the lost nodes",
        )),
        // The next question reports a node that does not answer.
        _ => Ok(()),
    }
}

/// Asks every node that is not lost for its slots.
fn survey(cluster: &mut ClusterClient, lost: &[u32], help: &str) -> Result<Survey, Failure> {
    let mut nodes = BTreeMap::new();
    for known in cluster.nodes().to_vec().into_iter().filter(|known| !lost.contains(&known.node)) {
        let slots = cluster.ask(&known.address, &words(&["GROUP", "SLOTS"], &[])).map_err(|error| {
            let error = format!("{}: {error}", known.address).into();
            failure(&RecoverError::Unreachable { node: NodeId(known.node), error }, help)
        })?;
        nodes.insert(known.node, slots);
    }
    Ok(Survey::new(nodes))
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

/// Drops the lost groups from the catalog, gives their slots to new ones if that is wanted, and waits until it lists what the groups
/// hold. Returns the number of replicas that groups should have.
fn mend_catalog(
    args: &Args,
    cluster: &mut ClusterClient,
    recovered: &RecoveryPlan,
    done: &Plan,
) -> Result<u8, Failure> {
    let deadline = Deadline::after(Duration::from_secs(args.wait.into()));
    let mut catalog = RecoveredCatalog::open(&args.common, done.catalog == CatalogFate::Rebuilt)?;
    let given_up: BTreeSet<u64> = recovered.without_survivor.iter().map(|group| group.0).collect();
    let stays_down = |group: &u64| !args.empty_lost_slots && given_up.contains(group);
    // A new catalog knows only the shrunken groups.
    let replicas = done.groups.iter().map(|group| group.old_voters.len() as u8).max();
    let mut losses = Losses {
        nodes: done.lost.iter().copied().collect(),
        replicas: replicas.filter(|replicas| *replicas > 0 && done.catalog == CatalogFate::Rebuilt),
        ..Losses::default()
    };
    loop {
        // A group has replicas before anything mentions it, so the catalog is read first.
        let listed = catalog.groups();
        let now = survey(cluster, &done.lost, REPEAT)?;
        let mut living = now.replicated();
        living.retain(|group| !stays_down(group));
        let map = now.map(&living.iter().map(|group| (*group, None)).collect());
        let is_gone = |group: &u64| {
            !living.contains(group) && !now.is_configured(*group) && *group < CATALOG_GROUPS.start
        };
        // Slots that stay down must not be routed to the group below them.
        let is_kept = |group: &u64| !args.empty_lost_slots && map.gaps.iter().any(|gap| gap.group == *group);
        losses.groups = listed
            .into_iter()
            .chain(now.mentioned())
            .filter(|group| is_gone(group) && !is_kept(group))
            .collect();
        let gaps = if args.empty_lost_slots { &map.gaps[..] } else { &[] };
        let unlisted =
            map.owners.iter().find(|(group, slots)| !stays_down(group) && !catalog.has_slots(**group, slots));
        let is_ready = |gap: &&Gap| {
            losses.groups.contains(&gap.group) && catalog.is_idle(gap.below, &map.owners[&gap.below])
        };
        let reclaim = |gap: &Gap| Change::Reclaim {
            group: gap.below,
            lost: gap.group,
            end: gap.slots.end,
            next: gap.above,
        };
        let changes = gaps.iter().filter(is_ready).map(reclaim).collect();
        let uncopied = done.groups.iter().find(|group| {
            catalog.record(group.group).is_some_and(|record| !group.has_settled(record, &now, &done.lost))
        });
        let obstacle = if let Some((lower, upper)) = map.overlaps.first() {
            Some(format!("group {lower} has slots of group {upper}"))
        } else if let Some(group) = uncopied.map(|group| group.group).or(unlisted.map(|(group, _)| *group)) {
            Some(format!("group {group} is still being copied, or the catalog does not list it yet"))
        } else {
            gaps.first().map(|gap| format!("the slots of group {} have no new group yet", gap.group))
        };
        let was_told = catalog.tell(&mut losses, changes)?;
        match obstacle
            .or_else(|| (!was_told).then(|| "the catalog still lists lost groups or nodes".to_owned()))
        {
            None => return Ok(catalog.replicas()),
            Some(what) if deadline.is_over() => {
                return Err(Failure::with_help(
                    Exit::TimedOut,
                    format!("the groups are recovered, but {what}"),
                    REPEAT,
                ));
            }
            Some(_) => catalog.pause()?,
        }
    }
}

fn conclusion(done: &Plan, down: u64, replicas: u8) -> String {
    let mut text = format!("\nrecovered {}\n", count(done.groups.len() as u64, "group"));
    if down > 0 {
        text += &format!(
            "{} stay down; `logdrive recover --empty-lost-slots` serves them again, without their keys\n",
            count(down, "slot")
        );
    } else if done.lost_slots() > 0 {
        text += &format!("{} are empty now\n", count(done.lost_slots(), "slot"));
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
    Failure::with_help(exit, printable(&error.to_string()), help)
}
