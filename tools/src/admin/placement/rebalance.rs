//! `logdrive rebalance`: plans the moves to an even cluster, and hands them to the catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use logdrive_catalog::{
    CATALOG_GROUPS, Catalog, CatalogService, Change, Command, GroupRecord, Move, Operation, Phase, Plan,
    Reply, Request, Wait, plan,
};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::output::{count, listed, to_json};
use logdrive_server::base::units::Bytes;
use serde::Serialize;

use super::coverage::Unindexed;
use super::nodes::place;
use super::{
    CatalogClient, OperationArgs, PLANS_MAX, admin_failure, exit_of, is_overtaken, no_plan,
    policy_operations, print_operations, refused, refused_after, seconds_left,
};
use crate::admin::args::{CommonArgs, node_number};
use crate::admin::cluster::Deadline;

/// The most moves in the table. The JSON has all.
const SHOWN_MAX: usize = 20;
/// Roughly how many rounds of the catalog the move of an empty group takes.
const ROUNDS_PER_MOVE: u32 = 6;
/// How long a repair waits for the moves that it has called off.
const STOP_WAIT_S: u32 = 60;

/// Arguments of `rebalance`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    options: PlanOptions,
    /// Drop the queued moves, splits and merges, and call off the moves that are still copying. A later rebalance continues from there.
    #[arg(long, conflicts_with_all = ["PlanOptions", "resume"])]
    stop: bool,
    /// Wait for the moves that are under way, and then plan whatever is left.
    #[arg(long)]
    resume: bool,
    /// Pause automatic placement: the cluster starts no move, split or merge by itself, not even to replace a lost node.
    #[arg(long, conflicts_with_all = ["PlanOptions", "resume", "stop"])]
    pause: bool,
    /// End that pause.
    #[arg(long, conflicts_with_all = ["PlanOptions", "resume", "stop", "pause"])]
    unpause: bool,
    #[command(flatten)]
    operation: OperationArgs,
}

#[derive(Debug, Default, clap::Args)]
struct PlanOptions {
    /// Print the plan, and change nothing.
    #[arg(long)]
    dry_run: bool,
    /// The number of voters for every group, from now on. At first, it is what most groups have.
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// How many groups move at once, and how many split, from now on. At first, 4.
    #[arg(long, value_name = "N")]
    moves: Option<u16>,
    /// Move all replicas off these nodes, and keep them off.
    #[arg(long, value_name = "NODE,...", value_delimiter = ',', value_parser = node_number())]
    drain: Vec<u32>,
    /// If there are too few zones, let one hold so many of a group's replicas that its loss stops the group.
    #[arg(long)]
    allow_zone_majority: bool,
}

/// A plan, its cost, and what became of it.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    plan: Plan,
    /// The data to copy.
    bytes: u64,
    /// How long one core takes to send it at its limit, plus the fixed cost of the moves.
    seconds: u64,
    bytes_per_s: u64,
    moves_at_once: u16,
    #[serde(flatten)]
    unindexed: Unindexed,
    operations: Vec<Operation>,
    /// What the groups wait for when the command ends.
    waits: Vec<Wait>,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let OperationArgs { wait, common } = &args.operation;
    let mut client = CatalogClient::open(common)?;
    if args.pause || args.unpause {
        return pause(client, args.pause, common);
    }
    if args.stop {
        let stopped = stop(&mut client, *wait)?;
        print_operations(&stopped, common)?;
        return Ok(if *wait == 0 || stopped.iter().all(Operation::has_ended) {
            Exit::Done
        } else {
            Exit::TimedOut
        });
    }
    make_way(&mut client, &args.options)?;
    if args.resume {
        let moving = moving(&client);
        let followed = client.follow(moving, *wait, progress(common))?;
        if !followed.iter().all(Operation::has_ended) {
            return print_operations(&followed, common).map(|()| Exit::TimedOut);
        }
    }
    rebalance(client, &args.options, *wait, common)
}

fn stop(client: &mut CatalogClient, wait_s: u32) -> Result<Vec<Operation>, Failure> {
    let mut moving = moving(client);
    let is_queued = |operation: &&Operation| {
        matches!(
            (&operation.change, &operation.phase),
            (Change::Split { .. } | Change::Merge { .. }, Phase::Queued)
        )
    };
    moving.extend(client.catalog.under_way().filter(is_queued).cloned());
    let reply = client.ask::<Reply>(&["CATALOG", "STOP"]).map_err(|failed| admin_failure(&failed))?;
    reply.map_err(|refusal| refused(&refusal))?;
    client.follow(moving, wait_s, |_| {})
}

/// Calls off another command's moves if a feed holds them up, and this command has a repair to make.
fn make_way(client: &mut CatalogClient, options: &PlanOptions) -> Result<(), Failure> {
    let is_held = client.overview.waits_for_feed();
    if options.dry_run || !is_held || moving(client).iter().all(|it| it.reason.is_some()) {
        return Ok(());
    }
    // Nothing is called off for a plan that cannot be made.
    let request = request_for(client, options)?;
    let Ok((Report { plan, .. }, _)) = prepare(client, &request, options) else { return Ok(()) };
    let (catalog, down, replicas) = (&client.catalog, client.goal().down, client.catalog.replicas());
    // Stopping would throw away what such a repair has copied, and its slot goes to the next one.
    let is_repairing = |it: &Operation| match &it.change {
        Change::Move { group, voters } if it.phase == Phase::Running => {
            it.before.voters.iter().any(|node| down.contains(node) && !voters.contains(node))
                && !client.overview.stalls.contains_key(group)
        }
        _ => false,
    };
    if catalog.under_way().any(is_repairing) {
        return Ok(());
    }
    let is_given_up = |node: &u32| options.drain.contains(node) && down.contains(node);
    let drained =
        catalog.groups.iter().filter(|(_, it)| it.voters.iter().any(is_given_up)).map(|(id, _)| *id);
    let mut groups =
        plan.moves.iter().map(|planned| planned.group).chain(plan.busy.iter().copied()).chain(drained);
    if groups.any(|group| awaits_repair(catalog, &down, replicas, group)) {
        output::note("a feed holds up the moves under way: calling them off, so that the repair goes first");
        stop(client, STOP_WAIT_S)?.iter().for_each(output::note);
    }
    Ok(())
}

/// Whether a group lacks a living voter, and no running move gives it one.
fn awaits_repair(catalog: &Catalog, down: &BTreeSet<u32>, replicas: u8, group: u64) -> bool {
    let up = |voters: &[u32]| {
        voters.iter().filter(|it| catalog.nodes.contains_key(it) && !down.contains(it)).count()
    };
    let Some(GroupRecord { voters, .. }) = catalog.groups.get(&group) else { return false };
    let repairs = |it: &Operation| match &it.change {
        Change::Move { group: of, voters: to } => {
            *of == group && it.phase == Phase::Running && up(to) > up(voters)
        }
        _ => false,
    };
    up(voters) < voters.len().max(replicas.into()) && !catalog.under_way().any(repairs)
}

fn request_for(client: &CatalogClient, options: &PlanOptions) -> Result<Request, Failure> {
    let mut request = client.request()?;
    (request.replicas, request.moves_max) = (options.replicas, options.moves);
    request.draining.extend(options.drain.iter().map(|node| (*node, true)));
    Ok(request)
}

fn pause(mut client: CatalogClient, is_paused: bool, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut request = client.request()?;
    request.is_paused = Some(is_paused);
    client.submit(&request)?;
    let deadline = Deadline::after(client.patience);
    while client.overview.is_paused != is_paused {
        // A leader of an older version ignores the request.
        if !deadline.pause() {
            let help = "this needs feature level 7: see `logdrive cluster upgrade`";
            return Err(Failure::with_help(Exit::Refused, "the catalog has not taken the change", help));
        }
        client.refresh()?;
    }
    let under_way = client.catalog.under_way().count() as u64;
    output::print(&match (common.json, is_paused) {
        (true, _) => to_json(&serde_json::json!({ "paused": is_paused, "under_way": under_way }))?,
        (false, false) => "automatic placement is not paused\n".to_owned(),
        (false, true) => format!(
            "automatic placement is paused until `logdrive rebalance --unpause`; {} under way\n",
            count(under_way, "operation")
        ),
    })
    .map(|()| Exit::Done)
}

/// `logdrive node drain --replicas`.
pub(crate) fn drain(node: u32, wait_s: u32, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut client = CatalogClient::open(common)?;
    let options = PlanOptions { drain: vec![node], ..PlanOptions::default() };
    make_way(&mut client, &options)?;
    rebalance(client, &options, wait_s, common)
}

fn rebalance(
    mut client: CatalogClient,
    options: &PlanOptions,
    wait_s: u32,
    common: &CommonArgs,
) -> Result<Exit, Failure> {
    check_alone(&client, &[])?;
    super::doubt::doubt_text(&client.overview, common).lines().for_each(output::note);
    let deadline = Deadline::after(Duration::from_secs(wait_s.into()));
    let mut report = carry_out(&mut client, options, deadline, common)?;
    report.waits = client.overview.waits.clone().unwrap_or_default();
    output::print(&if common.json { to_json(&report)? } else { report.conclusion() })?;
    if !options.dry_run && wait_s > 0 && client.catalog.binds_groups() && !options.drain.is_empty() {
        await_ruled(&mut client, &options.drain, deadline)?;
        output::note(format_args!("no group with a rule is left on node {}", listed(&options.drain)));
    }
    Ok(match exit_of(&report.operations, wait_s) {
        Exit::Done
            if !report.plan.without_quorum.is_empty()
                || !report.plan.busy.is_empty()
                || !report.unindexed.is_none() =>
        {
            Exit::Unhealthy
        }
        exit => exit,
    })
}

fn check_alone(client: &CatalogClient, own: &[Operation]) -> Result<(), Failure> {
    let is_foreign = |it: &Operation| it.reason.is_none() && own.iter().all(|own| own.id != it.id);
    let Some(first) = moving(client).into_iter().find(is_foreign) else { return Ok(()) };
    let help = "wait for them with `logdrive rebalance --resume`, or end them with `logdrive rebalance --stop` and repeat this command";
    Err(Failure::with_help(Exit::Mismatch, format!("another command's moves are under way ({first})"), help))
}

/// Plans and moves, and does so again if automatic placement was in the way. Reports the accepted moves of all plans.
fn carry_out(
    client: &mut CatalogClient,
    options: &PlanOptions,
    deadline: Deadline,
    common: &CommonArgs,
) -> Result<Report, Failure> {
    let (mut moves, mut operations) = (Vec::<Move>::new(), Vec::<Operation>::new());
    let (mut plans, mut bytes, mut seconds) = (0, 0, 0);
    loop {
        plans += 1;
        let mut request = request_for(client, options)?;
        let (mut report, sizes) = prepare(client, &request, options)?;
        if !common.json {
            let ruled = ruled_text(&client.catalog, &options.drain);
            if ruled.is_empty() || !report.plan.moves.is_empty() {
                output::print(&report.text(client, &sizes))?;
            }
            output::print(&ruled)?;
        }
        if options.dry_run {
            return Ok(report);
        }
        let own = BTreeSet::from_iter(
            operations.iter().filter(|it| !it.has_ended()).filter_map(|it| it.change.group()),
        );
        report.plan.busy.retain(|group| !own.contains(group));
        let obstacles = policy_operations(&client.catalog, &report.plan.busy);
        request.changes.extend(
            report.plan.moves.iter().map(|it| Change::Move { group: it.group, voters: it.to.clone() }),
        );
        let (started, refusal) = client.offer(&request)?;
        if let Some(refusal) = &refusal {
            if !is_overtaken(refusal) || plans == PLANS_MAX {
                return Err(refused_after(operations.len() + started.len(), refusal));
            }
            report.plan.moves.truncate(started.len());
        }
        bytes += report.plan.moves.iter().map(|it| bytes_of(it, &sizes)).sum::<u64>();
        seconds += report.seconds * report.plan.moves.len() as u64 / request.changes.len().max(1) as u64;
        moves.append(&mut report.plan.moves);
        operations.extend(client.follow(started, seconds_left(deadline), progress(common))?);
        let can_wait = plans < PLANS_MAX && operations.iter().all(|it| it.phase == Phase::Done);
        let goes_on = refusal.is_some()
            || (can_wait
                && !obstacles.is_empty()
                && client
                    .follow(obstacles, seconds_left(deadline), |_| {})?
                    .iter()
                    .all(Operation::has_ended));
        if !goes_on {
            report.plan.moves = moves;
            return Ok(Report { bytes, seconds, operations, ..report });
        }
        output::note("other operations have changed groups of the plan: planning again");
        client.refresh()?;
        client.settle()?;
        check_alone(client, &operations)?;
    }
}

/// What a drain moves besides its plan.
fn ruled_text(catalog: &Catalog, nodes: &[u32]) -> String {
    let ruled = catalog.groups.range(..CATALOG_GROUPS.start).filter(|(_, it)| catalog.is_bound(it));
    match ruled.filter(|(_, it)| nodes.iter().any(|node| it.replicas().role_of(*node).is_some())).count() {
        0 => String::new(),
        groups => format!(
            "the catalog moves {} with a rule off node {}\n",
            count(groups as u64, "group"),
            listed(nodes)
        ),
    }
}

/// Waits while the catalog takes the groups that have rules off draining nodes, including those that split off meanwhile.
fn await_ruled(client: &mut CatalogClient, nodes: &[u32], deadline: Deadline) -> Result<(), Failure> {
    loop {
        client.pause_and_refresh()?;
        let is_ruled =
            |(id, it): &(&u64, &GroupRecord)| CATALOG_GROUPS.contains(id) || client.catalog.is_bound(it);
        let ruled = Vec::from_iter(client.catalog.groups.iter().filter(is_ruled).map(|(id, _)| *id));
        if client.still_on(nodes, &ruled).is_empty() {
            return Ok(());
        }
        client.await_departure(nodes, &ruled, deadline)?;
    }
}

/// Plans for the catalog as `request` would leave it. Also returns the size of each group.
fn prepare(
    client: &mut CatalogClient,
    request: &Request,
    options: &PlanOptions,
) -> Result<(Report, BTreeMap<u64, u64>), Failure> {
    let (mut catalog, mut goal) = (client.catalog.clone(), client.goal());
    catalog.execute(Command::Request(request.clone())).map_err(|refusal| refused(&refusal))?;
    goal.allows_zone_majority = options.allow_zone_majority;
    let plan = plan(&catalog, &goal).map_err(|error| no_plan(&error))?;
    if options.replicas.is_none()
        && let Some(Move { group, from, to, .. }) =
            plan.moves.iter().find(|planned| planned.to.len() < planned.from.len())
    {
        let what = format!("group {group} would go from {} voters to {}", from.len(), to.len());
        return Err(Failure::with_help(
            Exit::Refused,
            what,
            "say how many you want with `logdrive rebalance --replicas N`",
        ));
    }
    let waves = plan.moves.len().div_ceil(catalog.moves_max().into()) as u32;
    let fixed = CatalogService::round_time(catalog.groups.len() as u64) * ROUNDS_PER_MOVE * waves;
    let sizes = client.sizes();
    let bytes: u64 = plan.moves.iter().map(|planned| bytes_of(planned, &sizes)).sum();
    let rate =
        client.overview.nodes.values().map(|node| node.transfer_bytes_per_s).filter(|rate| *rate > 0).min();
    let report = Report {
        plan,
        bytes,
        seconds: rate.map_or(0, |rate| bytes.div_ceil(rate)) + fixed.as_secs(),
        bytes_per_s: rate.unwrap_or(0),
        moves_at_once: catalog.moves_max(),
        unindexed: client.unindexed(),
        operations: Vec::new(),
        waits: Vec::new(),
    };
    Ok((report, sizes))
}

fn moving(client: &CatalogClient) -> Vec<Operation> {
    let is_moving = |operation: &&Operation| {
        matches!((&operation.change, &operation.phase), (Change::Move { .. }, Phase::Queued | Phase::Running))
    };
    client.catalog.under_way().filter(is_moving).cloned().collect()
}

fn progress(common: &CommonArgs) -> impl Fn(&Operation) {
    |operation| {
        if !common.json {
            output::say(operation)
        }
    }
}

fn bytes_of(planned: &Move, sizes: &BTreeMap<u64, u64>) -> u64 {
    sizes.get(&planned.group).unwrap_or(&0)
        * planned.to.iter().filter(|node| !planned.from.contains(node)).count() as u64
}

impl Report {
    fn text(&self, client: &CatalogClient, sizes: &BTreeMap<u64, u64>) -> String {
        let Plan { moves, replicas, leaders, .. } = &self.plan;
        if moves.is_empty() && !client.catalog.rules().is_empty() {
            return "nothing to move on request; the catalog balances the groups that have a rule\n"
                .to_owned();
        } else if moves.is_empty() {
            return "nothing to move\n".to_owned();
        }
        let mut groups = vec![["group", "from", "to", "to copy"].map(str::to_owned).to_vec()];
        groups.extend(moves.iter().take(SHOWN_MAX).map(|planned| {
            vec![
                planned.group.to_string(),
                listed(&planned.from),
                listed(&planned.to),
                Bytes(bytes_of(planned, sizes)).to_string(),
            ]
        }));
        groups
            .extend((moves.len() > SHOWN_MAX).then(|| vec![format!("and {} more", moves.len() - SHOWN_MAX)]));
        let mut nodes = vec![["node", "zone", "replicas", "leaders"].map(str::to_owned).to_vec()];
        nodes.extend(client.overview.nodes.iter().map(|(id, node)| {
            let change =
                |before, after: &BTreeMap<u32, u64>| format!("{before} -> {}", after.get(id).unwrap_or(&0));
            let name = if node.is_up { id.to_string() } else { format!("{id} (down)") };
            vec![name, place(&node.record), change(node.replicas, replicas), change(node.leaders, leaders)]
        }));
        let time = match self.bytes_per_s {
            0 => "at an unlimited rate".to_owned(),
            rate => format!("about {} s at {}/s", self.seconds, Bytes(rate)),
        };
        let cost = format!(
            "{}, {} at once: {} to copy, {time}",
            count(moves.len() as u64, "move"),
            self.moves_at_once,
            Bytes(self.bytes)
        );
        format!("{}\n{}\n{cost}\n", output::align(&groups), output::align(&nodes))
    }

    fn conclusion(&self) -> String {
        let mut text = String::new();
        let done = self.operations.iter().filter(|operation| operation.phase == Phase::Done).count();
        let _ = match self.operations.len() {
            0 => Ok(()),
            all if done == all => writeln!(text, "all moves are done"),
            all => writeln!(
                text,
                "{done} of {all} moves are done; `logdrive rebalance --resume` waits for the rest, and plans those that failed again"
            ),
        };
        for wait in self.waits.iter().filter(|_| self.plan.moves.is_empty()) {
            let _ = writeln!(text, "{wait}");
        }
        if !self.plan.without_quorum.is_empty() {
            let _ = writeln!(
                text,
                "groups {} cannot move until a majority of their voters is back",
                listed(&self.plan.without_quorum)
            );
        }
        if !self.plan.busy.is_empty() {
            let _ = writeln!(
                text,
                "groups {} are part of other operations: rebalance again when those have ended",
                listed(&self.plan.busy)
            );
        }
        if !self.unindexed.is_none() {
            let _ = writeln!(
                text,
                "the groups of {} were left out: they have had no leader to report them",
                self.unindexed
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_or_vanished_group_overtakes_a_plan_and_another_operator_does_not() {
        let (mut catalog, mut record) = (Catalog::default(), GroupRecord::default());
        record.voters = vec![1, 2, 3];
        catalog.nodes.extend((1..=4).map(|node| (node, logdrive_catalog::NodeRecord::default())));
        catalog.groups.insert(1, record);
        let outdated = catalog.request(9);
        let mut submit = |group| {
            let mut request = catalog.request(1);
            request.changes.push(Change::Move { group, voters: vec![1, 2, 4] });
            catalog.execute(Command::Request(request))
        };
        submit(1).unwrap();
        assert!(is_overtaken(&submit(1).unwrap_err()));
        assert!(is_overtaken(&submit(2).unwrap_err()));
        assert!(!is_overtaken(&catalog.execute(Command::Request(outdated)).unwrap_err()));
        assert!(policy_operations(&catalog, &[1]).is_empty());
    }

    #[test]
    fn only_a_repair_that_is_not_running_displaces_moves() {
        let (mut catalog, mut record) = (Catalog::default(), GroupRecord::default());
        record.voters = vec![1, 2, 3];
        catalog.nodes.extend((1..=4).map(|node| (node, logdrive_catalog::NodeRecord::default())));
        catalog.groups.extend((1..=3).map(|group| (group, record.clone())));
        let mut request = catalog.request(1);
        request.moves_max = Some(1);
        request.changes.extend((1..=2).map(|group| Change::Move { group, voters: vec![1, 2, 4] }));
        catalog.execute(Command::Request(request)).unwrap();
        let waiting = |down: BTreeSet<u32>| [1, 2, 3].map(|group| awaits_repair(&catalog, &down, 3, group));
        assert_eq!(waiting([].into()), [false; 3]);
        assert_eq!(waiting([3].into()), [false, true, true]);
        assert_eq!(waiting([1].into()), [true; 3]);
    }
}
