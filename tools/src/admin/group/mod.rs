//! `logdrive group`: shows groups, compares their states, moves their leaders, changes their members.

mod change;
mod digest;
mod refill;
mod selection;
mod show;

use std::time::Duration;

use logdrive_server::admin_json::{Cancelled, Configuration, LeaderReply, Refusal, Snapshot};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::groups::Groups;
use logdrive_server::base::output;
use logdrive_server::base::output::to_json;
use serde::Serialize;

use crate::admin::args::{CommonArgs, Wait, node_number};
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};
use crate::admin::placement;
use crate::admin::placement::replicas::Account;
use change::{ChangeOptions, Goal};
pub(crate) use change::{drop_learner, replace_member};
use selection::selected_groups;

/// How long a change is retried without `--wait`, for example while a leader is new or a learner is behind.
const CHANGE_S: u64 = 10;
const REFILL_S: u64 = 600;

/// `logdrive group ...`
#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    /// List all groups with their leaders, voters, and hash slots or keys.
    List {
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Show groups in detail: role, term, indexes, and each peer's progress.
    Show {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// Show this node's view instead of the leader's.
        #[arg(long, value_name = "NODE", value_parser = node_number())]
        node: Option<u32>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Compare digests of all members' states at the same applied index. Exits with 5 if any differ.
    ///
    /// A member that differs from a majority is quarantined: it neither leads nor serves reads until a comparison finds it equal.
    /// Exits with 7 if some member gave no digest; that is retried for 10 seconds in total. A large group may take up to 10 minutes.
    /// `--wait` replaces both limits.
    ///
    /// Groups go on serving meanwhile. Below feature level 7, a digest blocks its group, and a busy group may stay unsettled.
    Digest {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// Quarantine the members that differ from this node, even if they are the majority.
        #[arg(long, value_name = "NODE", value_parser = node_number())]
        trust: Option<u32>,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Replace a node's quarantined replicas by copies from their leaders, and keep the old data in a file on that node.
    ///
    /// Of several groups, those that are not quarantined on the node are left alone. Waits for 10 minutes unless `--wait` is given.
    Refill {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// The node's id.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: u32,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Move the leadership of groups to another voter.
    Transfer {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// The new leader. Defaults to the voter with the longest log among those that can take over immediately.
        #[arg(long, value_name = "NODE", value_parser = node_number())]
        to: Option<u32>,
        /// Cancel any transfers in progress instead, keeping the current leaders.
        #[arg(long, conflicts_with_all = ["to", "wait"])]
        cancel: bool,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Add a node to groups as a learner, which replicates the log but does not vote.
    AddLearner(MemberArgs),
    /// Add a node to groups as a voter. It stays a learner until it has caught up.
    AddVoter(MemberArgs),
    /// Promote a learner to voter once it has caught up.
    Promote(MemberArgs),
    /// Remove a node from groups, even if it is down or is the leader. Without NODE, remove whole groups that have no hash slots or keys.
    Remove {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// The node's id.
        #[arg(value_name = "NODE", value_parser = node_number())]
        node: Option<u32>,
        #[command(flatten)]
        options: ChangeArgs,
        #[command(flatten)]
        common: CommonArgs,
    },
    #[command(flatten)]
    Place(placement::groups::Command),
    /// Replace one node with another. The new node catches up as a learner, then takes over the vote in one joint change.
    ///
    /// In a group with a rule or with copies, it gets only the role that the old node has, and `all` includes the catalog's own group.
    Replace {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// The node to remove; it may be down.
        #[arg(value_name = "OLD", value_parser = node_number())]
        old: u32,
        /// The node to add.
        #[arg(value_name = "NEW", value_parser = node_number())]
        new: u32,
        #[command(flatten)]
        options: ChangeArgs,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Take snapshots of groups now, and wait until they are durable.
    Snapshot {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// Take them on this node only, instead of on all nodes.
        #[arg(long, value_name = "NODE", value_parser = node_number())]
        node: Option<u32>,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Make a member start an election now, for testing and repair. It gets no votes while the group has a working leader.
    Campaign {
        /// Groups: `7`, `1-16,20` or `all`.
        #[arg(value_name = "GROUPS")]
        groups: Groups,
        /// The candidate.
        #[arg(long, value_name = "NODE", value_parser = node_number())]
        node: u32,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        common: CommonArgs,
    },
}

/// The arguments of a change that affects one node.
#[derive(Debug, clap::Args)]
pub(crate) struct MemberArgs {
    /// Groups: `7`, `1-16,20` or `all`.
    #[arg(value_name = "GROUPS")]
    groups: Groups,
    /// The node's id.
    #[arg(value_name = "NODE", value_parser = node_number())]
    node: u32,
    #[command(flatten)]
    options: ChangeArgs,
    #[command(flatten)]
    common: CommonArgs,
}

/// Options for a membership change.
#[derive(Debug, clap::Args)]
pub(crate) struct ChangeArgs {
    /// Proceed only if the configuration has this index (see `group show`). Exits with 6 otherwise.
    #[arg(long, value_name = "INDEX")]
    expect: Option<u64>,
    /// Allow new voters whose logs are behind or unknown. The group may be unable to commit until they catch up.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: Wait,
}

impl ChangeArgs {
    fn options(&self) -> ChangeOptions {
        ChangeOptions {
            awaits_quorum: false,
            expected: self.expect,
            force: self.force,
            waits: self.wait.wait.is_some(),
            deadline: Deadline::after(Duration::from_secs(self.wait.wait.unwrap_or(CHANGE_S))),
        }
    }
}

/// The result for one group.
#[derive(Debug, Serialize)]
struct Outcome {
    group: u64,
    #[serde(flatten)]
    done: Done,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Refusal>,
    #[serde(skip)]
    exit: Exit,
}

#[derive(Debug, Serialize)]
struct Outcomes {
    done: usize,
    failed: usize,
    groups: Vec<Outcome>,
}

/// Runs the command and returns its exit code.
pub(crate) fn run(command: &Command) -> Result<Exit, Failure> {
    match command {
        Command::List { common } => show::list(common),
        Command::Show { groups, node, common } => show::show(groups, *node, common),
        Command::Digest { groups, trust, wait, common } => {
            let time = Duration::from_secs(wait.wait.unwrap_or(CHANGE_S));
            digest::digest(groups, *trust, (Deadline::after(time), wait.wait.is_some()), common)
        }
        Command::Refill { groups, node, wait, common } => {
            let deadline = Deadline::after(Duration::from_secs(wait.wait.unwrap_or(REFILL_S)));
            let mut cluster = common.cluster()?;
            cluster.check_known(*node)?;
            let (address, skips) =
                (cluster.address_of(*node)?, selected_groups(groups, &mut cluster, common)?.len() > 1);
            for_each(groups, common, |cluster, group| {
                let evidence = refill::refill(cluster, (group, *node, &address), skips, deadline)?;
                Ok(Done { is_skipped: evidence.is_none(), evidence, ..Done::default() })
            })
        }
        Command::Transfer { groups, cancel: true, common, .. } => for_each(groups, common, cancel_transfer),
        Command::Transfer { groups, to, wait, common, .. } => {
            let deadline = wait.deadline();
            let act = |cluster: &mut ClusterClient, group| transfer(cluster, group, *to, deadline);
            for_each(groups, common, act)
        }
        Command::Campaign { groups, node, wait, common } => {
            let deadline = wait.deadline();
            let address = common.cluster()?.address_of(*node)?;
            for_each(groups, common, |cluster, group| campaign(cluster, group, &address, deadline))
        }
        Command::Snapshot { groups, node, common } => {
            let mut cluster = common.cluster()?;
            let addresses = match node {
                Some(node) => vec![cluster.address_of(*node)?],
                None => cluster.addresses(),
            };
            for_each(groups, common, |cluster, group| snapshot(cluster, group, &addresses))
        }
        Command::AddLearner(member) => reach_one(member, Goal::Learner),
        Command::AddVoter(member) => reach_one(member, Goal::Voter),
        Command::Promote(member) => reach_one(member, Goal::Promoted),
        Command::Remove { groups, node: Some(node), options, common } => {
            reach_all(groups, Goal::Gone(*node), options, common)
        }
        Command::Remove {
            options: ChangeArgs { expect: Some(_), .. } | ChangeArgs { force: true, .. },
            ..
        } => Err(Failure::with_help(
            Exit::Refused,
            "--expect and --force are for removing a member",
            "name the node after the groups",
        )),
        Command::Remove { groups, options, common, .. } => {
            placement::groups::remove(groups, options.wait.seconds_or(60), common)
        }
        Command::Place(command) => placement::groups::run(command),
        Command::Replace { groups, old, new, options, common } => {
            reach_all(groups, Goal::Replaced(*old, *new), options, common)
        }
    }
}

fn reach_one(member: &MemberArgs, goal: impl Fn(u32) -> Goal) -> Result<Exit, Failure> {
    reach_all(&member.groups, goal(member.node), &member.options, &member.common)
}

/// Changes the membership of each group. A new member is first added to all groups as a learner, so that it catches up in
/// parallel.
fn reach_all(
    groups: &Groups,
    goal: Goal,
    options: &ChangeArgs,
    common: &CommonArgs,
) -> Result<Exit, Failure> {
    let options = options.options();
    if let Some(added) = goal.added() {
        let cluster = common.cluster()?;
        if !cluster.nodes().iter().any(|known| known.node == added) {
            let help =
                format!("register it with `logdrive node add {added} --peers HOST:PORT --clients HOST:PORT`");
            return Err(Failure::with_help(Exit::Refused, format!("there is no node {added}"), help));
        }
    }
    let account = match goal {
        Goal::Replaced(old, new) => Some((replace_placed(groups, (old, new), options, common)?, (old, new))),
        _ => None,
    };
    let goal_of = |cluster: &mut ClusterClient, group| match &account {
        Some((account, nodes)) => change::replacement(cluster, account, group, *nodes, options.deadline),
        None => Ok(goal),
    };
    let newcomer = match goal {
        Goal::Voter(new) | Goal::Replaced(_, new) if options.expected.is_none() => Some(new),
        _ => None,
    };
    if let Some(new) = newcomer {
        let mut cluster = common.cluster()?;
        for group in selected_groups(groups, &mut cluster, common)? {
            if goal_of(&mut cluster, group).ok() != Some(goal) {
                continue;
            }
            // Any failure here recurs below and is reported there.
            let _ = change::reach(
                &mut cluster,
                group,
                Goal::Learner(new),
                ChangeOptions { waits: false, ..options },
            );
        }
    }
    let mut first_voters = None;
    let exit = for_each(groups, common, |cluster, group| {
        let goal = goal_of(cluster, group)?;
        let reached = change::reach(cluster, group, goal, options)?;
        if group == 1 {
            first_voters = Some(reached.configuration.voters.clone());
        }
        let (leader, configuration) = (Some(reached.leader), Some(reached.configuration));
        Ok(Done { leader, configuration, ..Done::default() })
    })?;
    if let Some(voters) = first_voters.filter(|_| options.waits)
        && let Ok(mut cluster) = common.cluster()
    {
        placement::let_catalog_follow(&mut cluster, &voters);
    }
    Ok(exit)
}

/// The part of `group replace` that goes through the catalog. Returns the account afterwards.
fn replace_placed(
    groups: &Groups,
    nodes: (u32, u32),
    options: ChangeOptions,
    common: &CommonArgs,
) -> Result<Account, Failure> {
    let (mut account, mut placed) =
        (Account::read(common)?, selected_groups(groups, &mut common.cluster()?, common)?);
    placed.retain(|group| account.is_placed(*group) && options.expected.is_none());
    placed.extend(account.ruled_catalog().filter(|_| !placed.is_empty() && *groups == Groups::All));
    account.replace(&placed, nodes, false, options.deadline).map(|()| account)
}

/// The details of a successful operation.
#[derive(Debug, Default, Serialize)]
struct Done {
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u32>,
    /// The target of the cancelled transfer.
    #[serde(skip_serializing_if = "Option::is_none")]
    cancelled: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    configuration: Option<Configuration>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    snapshots: Vec<TakenSnapshot>,
    /// The file with the state that a refill has replaced.
    #[serde(skip_serializing_if = "Option::is_none")]
    evidence: Option<String>,
    /// The replica needed no refill.
    #[serde(skip)]
    is_skipped: bool,
}

/// A snapshot of a group on a node.
#[derive(Debug, Serialize)]
struct TakenSnapshot {
    node: u32,
    index: u64,
}

/// Applies `act` to each group and prints the results.
fn for_each(
    groups: &Groups,
    common: &CommonArgs,
    mut act: impl FnMut(&mut ClusterClient, u64) -> Result<Done, AdminError>,
) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let groups = selected_groups(groups, &mut cluster, common)?;
    let outcome = |group| match act(&mut cluster, group) {
        Ok(done) => Outcome { group, done, error: None, exit: Exit::Done },
        Err(failed) => {
            let (error, exit) = (Some(failed.refusal()), failed.exit());
            Outcome { group, done: Done::default(), error, exit }
        }
    };
    report(groups.into_iter().map(outcome).collect(), common)
}

fn report(mut outcomes: Vec<Outcome>, common: &CommonArgs) -> Result<Exit, Failure> {
    outcomes.retain(|outcome| !outcome.done.is_skipped);
    let exit = outcomes.iter().map(|outcome| outcome.exit).find(|exit| *exit != Exit::Done);
    let failed = outcomes.iter().filter(|outcome| outcome.error.is_some()).count();
    let outcomes = Outcomes { done: outcomes.len() - failed, failed, groups: outcomes };
    let text = if common.json { to_json(&outcomes)? } else { outcomes.table() };
    output::print(&text)?;
    Ok(exit.unwrap_or(Exit::Done))
}

impl Outcomes {
    fn table(&self) -> String {
        let mut rows = vec![vec!["group".to_owned(), "leader".to_owned(), String::new()]];
        rows.extend(self.groups.iter().map(|outcome| {
            let done = &outcome.done;
            let leader = done.leader.map_or_else(|| "-".to_owned(), |leader| leader.to_string());
            let said = outcome.error.as_ref().map(|error| format!("{}: {}", error.code, error.message));
            let members = done.configuration.as_ref().map(Configuration::to_string);
            let snapshots = done.snapshots.iter();
            let snapshots: Vec<String> = snapshots
                .map(|taken| format!("snapshot of entry {} on node {}", taken.index, taken.node))
                .collect();
            let taken = (!snapshots.is_empty()).then(|| snapshots.join(", "));
            let cancelled = done.cancelled.map(|to| format!("the transfer to node {to} was cancelled"));
            let refilled = done.evidence.as_ref().map(|file| format!("refilled; the old state is in {file}"));
            let said =
                said.or(refilled).or(cancelled).or(members).or(taken).unwrap_or_else(|| "done".to_owned());
            vec![outcome.group.to_string(), leader, said]
        }));
        output::align(&rows) + &format!("\n{} done, {} failed\n", self.done, self.failed)
    }
}

/// Transfers the leadership of one group and returns the new leader.
fn transfer(
    cluster: &mut ClusterClient,
    group: u64,
    to: Option<u32>,
    deadline: Deadline,
) -> Result<Done, AdminError> {
    let words = words(
        &["GROUP", "TRANSFER"],
        &[&[group][..], &to.map(u64::from).into_iter().collect::<Vec<_>>()].concat(),
    );
    loop {
        match cluster.ask_leader::<LeaderReply>(&words, deadline) {
            Ok(led) => return Ok(Done { leader: Some(led.leader), ..Done::default() }),
            // The target is not ready to take over yet.
            Err(AdminError::Refused(refusal))
                if ["TIMEOUT", "BADTARGET", "ELSEWHERE"].contains(&refusal.code.as_str())
                    && !deadline.is_over() =>
            {
                deadline.pause();
            }
            Err(failed) => return Err(failed),
        }
    }
}

/// Cancels a group's transfer, if one is in progress.
fn cancel_transfer(cluster: &mut ClusterClient, group: u64) -> Result<Done, AdminError> {
    let mut words = words(&["GROUP", "TRANSFER"], &[group]);
    words.push("CANCEL".to_owned());
    let answer = cluster.ask_leader::<Cancelled>(&words, Deadline::after(Duration::ZERO))?;
    let cancelled = (answer.cancelled > 0).then_some(answer.cancelled);
    Ok(Done { leader: Some(answer.leader), cancelled, ..Done::default() })
}

fn campaign(
    cluster: &mut ClusterClient,
    group: u64,
    address: &str,
    deadline: Deadline,
) -> Result<Done, AdminError> {
    let words = words(&["GROUP", "CAMPAIGN"], &[group]);
    loop {
        let failed = match cluster.ask::<LeaderReply>(address, &words) {
            Ok(led) => return Ok(Done { leader: Some(led.leader), ..Done::default() }),
            Err(crate::admin::client::RequestError::Refused(refusal)) => AdminError::Refused(refusal),
            Err(error) => AdminError::Unreachable(format!("{address}: {error}")),
        };
        if !deadline.pause() {
            return Err(failed);
        }
    }
}

/// Takes a snapshot of one group on each of the nodes.
fn snapshot(cluster: &mut ClusterClient, group: u64, addresses: &[String]) -> Result<Done, AdminError> {
    let words = words(&["GROUP", "SNAPSHOT"], &[group]);
    let mut done = Done::default();
    for address in addresses {
        match cluster.ask(address, &words) {
            Ok(Snapshot { node, index, .. }) => done.snapshots.push(TakenSnapshot { node, index }),
            Err(crate::admin::client::RequestError::Refused(refusal))
                if addresses.len() > 1 && refusal.code == "NOGROUP" => {}
            Err(crate::admin::client::RequestError::Refused(refusal)) => {
                return Err(AdminError::Refused(refusal));
            }
            Err(error) => return Err(AdminError::Unreachable(format!("{address}: {error}"))),
        }
    }
    Ok(done)
}
