//! `logdrive node replace`: gives a node's replicas to a new one, which may have its addresses, and removes it. Each step can be repeated.

use std::collections::BTreeSet;
use std::time::Duration;

use logdrive::NodeId;
use logdrive::wire::Reject;
use logdrive_catalog::{CATALOG_GROUPS, ReplicaRole};
use logdrive_server::admin_json::{Addresses, LedGroups};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, count, to_json};
use logdrive_server::base::units;
use serde::{Deserialize, Serialize};

use super::add::{address, check_distinct, register};
use super::remove::{Memberships, Removed, check_level, try_remove};
use crate::admin::args::{CommonArgs, node_number};
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};
use crate::admin::group;
use crate::admin::placement::replicas::Account;

const REPEAT: &str = "repeat the command to continue";

/// Arguments of `node replace`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The node to replace; it may be down.
    #[arg(value_name = "OLD", value_parser = node_number())]
    old: u32,
    /// The new node's id, which no earlier node of this cluster may have had.
    #[arg(value_name = "NEW", value_parser = node_number())]
    new: u32,
    /// Where the other nodes reach the new one. Defaults to the old node's address.
    #[arg(long, value_name = "HOST:PORT", value_parser = address, requires = "clients")]
    peers: Option<String>,
    /// Where clients reach it. Defaults to the old node's address.
    #[arg(long, value_name = "HOST:PORT", value_parser = address, requires = "peers")]
    clients: Option<String>,
    /// How long to wait in all, for the new node to start and to catch up.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_value_t = 3600, default_missing_value = "3600", value_parser = units::seconds::<u32>)]
    wait: u32,
    #[command(flatten)]
    common: CommonArgs,
}

#[derive(Serialize)]
struct Replaced {
    #[serde(flatten)]
    removed: Removed,
    replaced_by: u32,
    /// The groups that this run has changed.
    groups: BTreeSet<u64>,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let Args { old, new, common, .. } = args;
    if old == new {
        let help =
            "a node that has lost its data may have forgotten votes and writes: choose an unused number";
        return Err(Failure::with_help(Exit::Refused, format!("node {old} cannot replace itself"), help));
    }
    let deadline = Deadline::after(Duration::from_secs(args.wait.into()));
    let mut cluster = common.cluster()?;
    if is_newcomer(&mut cluster, args) {
        let what = format!("{} is node {new} itself, which the cluster has not admitted yet", common.addr);
        return Err(Failure::with_help(Exit::Refused, what, "pass the --addr of another node"));
    }
    check_level(&mut cluster, common)?;
    if args.peers.is_none() && cluster.nodes().iter().any(|known| known.node == *new) {
        Account::read(common)?.check_successor(*old, *new)?;
    }
    let clients = introduce(&mut cluster, args)?;
    let mut cluster = common.cluster()?;
    await_start(&mut cluster, args, &clients, deadline)?;
    check_program(&mut cluster, *new, &clients)?;
    let groups = swap(&mut cluster, args, deadline)?;
    let replaced = Replaced { removed: try_remove(*old, common)?, replaced_by: *new, groups };
    let groups = count(replaced.groups.len() as u64, "group");
    let text = format!("node {new} has replaced node {old} in {groups}\n{}", replaced.removed.text());
    output::print(&if common.json { to_json(&replaced)? } else { text })?;
    Ok(replaced.removed.exit())
}

/// Whether the node at `--addr` is the new one, and has not learned the cluster's feature level.
fn is_newcomer(cluster: &mut ClusterClient, Args { new, common, .. }: &Args) -> bool {
    let asked = cluster.ask::<LedGroups>(&common.addr, &words(&["NODE", "GROUPS"], &[(*new).into()]));
    asked.is_ok_and(|asked| asked.node == *new) && check_level(cluster, common).is_err()
}

/// Registers the new node, unless it is known and no addresses were given. Returns its client address.
fn introduce(cluster: &mut ClusterClient, args: &Args) -> Result<String, Failure> {
    let Args { old, new, common, .. } = args;
    let known = cluster.nodes().iter().find(|known| known.node == *new).map(|known| known.address.clone());
    let mut of_old = || {
        cluster.ask::<Addresses>(&common.addr, &words(&["NODE", "ADDRESSES"], &[(*old).into()])).map_err(
            |error| {
                let help = "`logdrive status` lists the nodes. An older release needs --peers and --clients";
                Failure::with_help(Exit::Refused, format!("cannot look up node {old}: {error}"), help)
            },
        )
    };
    let Addresses { peers, clients } = match (args.peers.clone().zip(args.clients.clone()), known) {
        (Some((peers, clients)), _) => Addresses { peers, clients },
        (None, Some(clients)) => return Ok(clients),
        (None, None) => of_old()?,
    };
    check_distinct(*new, &peers, &clients)?;
    // Nodes that are down learn of it later, and the removal names them.
    let added = register(cluster, *new, &peers, &clients)?;
    if added.known_to.is_empty() {
        return Err(Failure::with_help(Exit::Unhealthy, added.errors.join("; "), REPEAT));
    }
    Ok(clients)
}

fn await_start(
    cluster: &mut ClusterClient,
    args: &Args,
    clients: &str,
    deadline: Deadline,
) -> Result<(), Failure> {
    let mut is_noted = false;
    let program = cluster.first_status().map(|status| status.product).unwrap_or_default().program;
    let start = format!(
        "start it as node {} with an empty directory and `{} serve --join`",
        args.new,
        output::printable(&program)
    );
    loop {
        let status = words(&["NODE", "GROUPS"], &[args.new.into()]);
        let why = match cluster.ask::<Responder>(clients, &status) {
            Ok(Responder { node }) if node == args.new => return Ok(()),
            Ok(Responder { node }) => format!("node {node} answers there"),
            Err(error) => error.to_string(),
        };
        if !deadline.pause() {
            let what = format!("node {} is registered, but does not run at {clients}: {why}", args.new);
            return Err(Failure::with_help(Exit::TimedOut, what, format!("{start}, and {REPEAT}")));
        }
        if !std::mem::replace(&mut is_noted, true) {
            output::note(format_args!("waiting for node {} at {clients}: {start}", args.new));
        }
    }
}

/// Fails at once if the cluster would refuse the new node's program. Nodes of older releases refuse none, and report only their keyspace.
fn check_program(cluster: &mut ClusterClient, new: u32, clients: &str) -> Result<(), Failure> {
    let (Ok(ours), Ok(theirs)) = (cluster.first_status(), cluster.status(clients)) else { return Ok(()) };
    let what = match ours.machine.zip(theirs.machine) {
        Some((ours, theirs)) => match ours.build.judge(ours.agreement.as_ref(), NodeId(new), &theirs.build) {
            Ok(()) => return Ok(()),
            Err(Reject::OtherProgram { .. }) => {
                format!("node {new} runs {}, but the cluster runs {}", theirs.build, ours.build)
            }
            Err(reject) => reject.to_string(),
        },
        None if ours.product.keyspace == theirs.product.keyspace => return Ok(()),
        None => {
            // Those nodes have accepted it, and remember its directory.
            let help = format!(
                "stop it, run `logdrive node remove {new}`, and start the cluster's program under an unused number"
            );
            return Err(Failure::with_help(
                Exit::Refused,
                format!("node {new} runs another program than the cluster"),
                help,
            ));
        }
    };
    let program = output::printable(&ours.product.program);
    let help = format!(
        "restart it with the cluster's build of `{program} serve --join`, and {REPEAT}. Empty its directory only if another program has created it"
    );
    Err(Failure::with_help(Exit::Refused, what, help))
}

#[derive(Deserialize)]
struct Responder {
    node: u32,
}

/// Goes on until no group has the old node, since groups may split or lack a leader meanwhile. Returns those that it has changed.
fn swap(cluster: &mut ClusterClient, args: &Args, deadline: Deadline) -> Result<BTreeSet<u64>, Failure> {
    let (old, new, mut changed) = (args.old, args.new, BTreeSet::new());
    let mut is_noted = false;
    loop {
        let memberships = Memberships::of(cluster, old, &args.common)?;
        let groups: Vec<u64> = memberships.with_member.range(..CATALOG_GROUPS.start).copied().collect();
        if memberships.with_member.is_empty() && memberships.is_complete() {
            return Ok(changed);
        }
        if !memberships.is_complete()
            && groups.iter().all(|it| changed.contains(it))
            && !std::mem::replace(&mut is_noted, true)
        {
            output::note(
                "waiting for all groups and the catalog to have a leader: `logdrive doctor` says why they have none",
            );
        }
        if groups.iter().any(|group| !changed.contains(group)) {
            output::note(format_args!("moving {} to node {new}", count(groups.len() as u64, "replica")));
        }
        let mut account = Account::read(&args.common)?;
        let (placed, mut others): (Vec<u64>, Vec<u64>) = memberships.with_member.iter().partition(|group| {
            account.is_placed(**group) && account.role_of(**group, old) != Some(ReplicaRole::Learner)
        });
        // Such a catalog follows group 1.
        others.retain(|group| !CATALOG_GROUPS.contains(group));
        group::replace_member(cluster, &account, &others, (old, new), deadline)
            .map_err(|failed| not_swapped(&failed, old))?;
        account.replace(&placed, (old, new), true, deadline)?;
        changed.extend(groups);
        if !deadline.pause() {
            return Memberships::of(cluster, old, &args.common)?.verdict(old, &args.common).map(|()| changed);
        }
    }
}

fn not_swapped(failed: &AdminError, old: u32) -> Failure {
    match failed.refusal().code.as_str() {
        "BOTHVOTE" => Failure::with_help(
            Exit::Refused,
            failed.to_string(),
            format!("run `logdrive node drain {old} --replicas --wait 3600`, and then {REPEAT}"),
        ),
        _ => Failure::with_help(failed.exit(), failed.to_string(), REPEAT),
    }
}
