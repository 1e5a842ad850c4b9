//! The admin commands LOGDRIVE GROUP and LOGDRIVE NODE. A reply is JSON. A refusal is an error reply: a code followed by JSON.
//!
//! Requests are never forwarded. A follower refuses a leader-only request with `NOTLEADER` and the leader's address, and
//! `logdrive group` follows that redirect.

mod catalog;
mod compare;
mod feeds;
mod maintain;
mod nodes;
pub(crate) mod ranges;
mod replicas;
mod reply;
pub(crate) mod slots;
pub mod slow;
pub mod stages;
pub mod status;
mod time;
mod upgrade;

use logdrive::api::ApplyFailure;
use logdrive::core::{DigestHash, GroupStatus, GroupSummary, TransferStatus};
use logdrive::runtime::{CoreClient, Scope};
use logdrive_catalog::CatalogService;
use logdrive_shard::{
    GroupId, HistoryEntry, HistoryEvent, LogIndex, MemberKind, MemberStep, MembershipChange, NodeId,
    PeerReport, Report, Role,
};

use self::catalog::CatalogRequest;
use self::maintain::MaintainRequest;
use self::nodes::NodeRequest;
pub use self::reply::AdminResult;
pub(crate) use self::reply::{client_address, json};
use self::reply::{refusal, refuse};
use crate::admin_json::{
    Cancelled, Changed, Configuration, Digest, GroupDetails, GroupEvent, GroupList, GroupRow, LeaderReply,
    Peer, Snapshot, Snapshots, Transfer,
};
use crate::observer::Observer;
use crate::resp::request::{Arguments, decimal};

/// The largest reply to LOGDRIVE MAINTAIN, on a node with memory to spare.
pub const MAINTAIN_BYTES_MAX: u64 = 256 << 20;

/// A parsed admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// `REPORT`: what `logdrive doctor` and `logdrive check` read.
    Report,
    /// `SLOW`
    Slow,
    /// `STAGES`
    Stages,
    /// `GROUP LIST`
    List,
    /// `GROUP REPLICAS`
    Replicas,
    /// `GROUP SLOTS`
    Slots,
    /// `GROUP SHOW group`
    Show(GroupId),
    /// `GROUP TRANSFER group [node]`: waits for the transfer to finish. Without a node, picks the best candidate.
    Transfer(GroupId, NodeId),
    /// `GROUP TRANSFER group CANCEL`: cancels the transfer in progress.
    CancelTransfer(GroupId),
    /// `GROUP DIGEST group`: blocks the group's core for a time proportional to the group's size. `GROUP HASH group` uses XXH3.
    Digest(GroupId, DigestHash),
    /// `GROUP COMPARE group [node]`: compares all members at one index, with a node to trust.
    Compare(GroupId, Option<NodeId>),
    /// `GROUP REFILL group`
    Refill(GroupId),
    /// `GROUP SNAPSHOT group`
    Snapshot(GroupId),
    /// `GROUP CAMPAIGN group`
    Campaign(GroupId),
    /// `GROUP ADD-LEARNER | ADD-VOTER | PROMOTE | DEMOTE | REMOVE group node`, `GROUP REPLACE group old new` or
    /// `GROUP LEAVE group`, optionally followed by `EXPECT index` and `FORCE`.
    Change(GroupId, MembershipChange),
    /// `CATALOG ...`
    Catalog(CatalogRequest),
    /// `FEED RELEASE name`: ends its holds in the groups that this node has.
    ReleaseFeed(String),
    /// `NODE ...`
    Node(NodeRequest),
    /// `CLUSTER UPGRADE [WITHOUT node...]`
    Upgrade(Vec<NodeId>),
    /// `CLUSTER CORRECT-TIME [FORWARD]`
    CorrectTime(bool),
    /// `MAINTAIN milliseconds request...`, whose reply is binary.
    Maintain(MaintainRequest),
}

/// Parses the arguments of LOGDRIVE. Returns `None` if they are not an admin request.
pub fn parse(arguments: Arguments<'_>) -> Option<Result<AdminRequest, String>> {
    let word = |at: usize| arguments.from(at).next().map(<[u8]>::to_ascii_lowercase).unwrap_or_default();
    let number = |at: usize| {
        let number = arguments.from(at).next().and_then(decimal);
        number.and_then(|number| u64::try_from(number).ok())
    };
    let group = || number(3).map(GroupId).ok_or_else(|| "ERR the group id must be a number".to_owned());
    let node = |at| {
        let node = number(at).and_then(|node| u32::try_from(node).ok()).filter(|node| *node > 0);
        node.map(NodeId).ok_or_else(|| "ERR the node id must be a positive integer".to_owned())
    };
    let (area, sub) = (word(1), word(2));
    let request = match (area.as_slice(), sub.as_slice(), arguments.len()) {
        (b"report", _, 2) => Ok(AdminRequest::Report),
        (b"slow", _, 2) => Ok(AdminRequest::Slow),
        (b"stages", _, 2) => Ok(AdminRequest::Stages),
        (b"group", b"list", 3) => Ok(AdminRequest::List),
        (b"group", b"replicas", 3) => Ok(AdminRequest::Replicas),
        (b"group", b"slots", 3) => Ok(AdminRequest::Slots),
        (b"group", b"show", 4) => group().map(AdminRequest::Show),
        (b"group", b"transfer", 4) => group().map(|group| AdminRequest::Transfer(group, NodeId::NONE)),
        (b"group", b"transfer", 5) if word(4) == b"cancel" => group().map(AdminRequest::CancelTransfer),
        (b"group", b"transfer", 5) => group().and_then(|group| Ok(AdminRequest::Transfer(group, node(4)?))),
        (b"group", b"digest", 4) => group().map(|group| AdminRequest::Digest(group, DigestHash::Crc32c)),
        (b"group", b"hash", 4) => group().map(|group| AdminRequest::Digest(group, DigestHash::Xxh3)),
        (b"group", b"compare", 4) => group().map(|group| AdminRequest::Compare(group, None)),
        (b"group", b"compare", 5) => {
            group().and_then(|group| Ok(AdminRequest::Compare(group, Some(node(4)?))))
        }
        (b"group", b"refill", 4) => group().map(AdminRequest::Refill),
        (b"group", b"snapshot", 4) => group().map(AdminRequest::Snapshot),
        (b"group", b"campaign", 4) => group().map(AdminRequest::Campaign),
        (b"group", sub, describe_event)
            if describe_event >= 4 && change_nodes(sub).is_some_and(|nodes| describe_event >= 4 + nodes) =>
        {
            group().and_then(|group| Ok(AdminRequest::Change(group, change(sub, arguments, node)?)))
        }
        (b"feed", sub, _) => feeds::parse(sub, arguments).map(AdminRequest::ReleaseFeed),
        (b"maintain", _, _) => maintain::parse(arguments).map(AdminRequest::Maintain),
        (b"catalog", sub, _) => catalog::parse(sub, arguments).map(AdminRequest::Catalog),
        (b"cluster", b"correct-time", _) => time::parse(arguments).map(AdminRequest::CorrectTime),
        (b"cluster", b"upgrade", _) => upgrade::parse(arguments).map(AdminRequest::Upgrade),
        (b"group" | b"node", sub, _) => {
            if let Some(request) = nodes::parse(sub, arguments, node).filter(|_| area == b"node") {
                return Some(request.map(AdminRequest::Node));
            }
            let usage = "GROUP LIST | GROUP SHOW group | GROUP DIGEST|HASH group | GROUP TRANSFER group [node|CANCEL] | GROUP CAMPAIGN group | GROUP SNAPSHOT group | \
                         GROUP ADD-LEARNER|ADD-VOTER|PROMOTE|DEMOTE|REMOVE group node | GROUP REPLACE group old new | \
                         GROUP LEAVE group, these with [EXPECT index] [FORCE] | GROUP COMPARE group [node] | GROUP REFILL group";
            Err(format!("ERR invalid LOGDRIVE request: use {usage} | {}", nodes::USAGE))
        }
        _ => return None,
    };
    Some(request)
}

/// The number of node arguments of a membership change; `None` for any other subcommand.
fn change_nodes(sub: &[u8]) -> Option<usize> {
    match sub {
        b"add-learner" | b"add-voter" | b"promote" | b"demote" | b"remove" => Some(1),
        b"replace" => Some(2),
        b"leave" => Some(0),
        _ => None,
    }
}

/// Parses a membership change: its nodes, starting at argument 4, and then its options.
fn change(
    sub: &[u8],
    arguments: Arguments<'_>,
    node: impl Fn(usize) -> Result<NodeId, String>,
) -> Result<MembershipChange, String> {
    let mut change = match sub {
        b"add-learner" => MembershipChange::of(&[MemberStep::AddLearner(node(4)?)]),
        b"add-voter" => MembershipChange::of(&[MemberStep::AddVoter(node(4)?)]),
        b"promote" => MembershipChange::of(&[MemberStep::Promote(node(4)?)]),
        b"demote" => MembershipChange::of(&[MemberStep::Demote(node(4)?)]),
        b"remove" => MembershipChange::of(&[MemberStep::Remove(node(4)?)]),
        b"replace" => MembershipChange::replace(node(4)?, node(5)?),
        _ => MembershipChange::leave(),
    };
    let mut options = arguments.from(4 + change_nodes(sub).unwrap_or(0));
    while let Some(option) = options.next() {
        let index = || options.clone().next().and_then(decimal).and_then(|index| u64::try_from(index).ok());
        match (option.to_ascii_lowercase().as_slice(), index()) {
            (b"expect", Some(index)) => {
                change.expected = Some(LogIndex(index));
                options.next();
            }
            (b"force", _) => change.even_if_behind = true,
            _ => return Err("ERR only EXPECT index and FORCE may follow the nodes of a change".to_owned()),
        }
    }
    Ok(change)
}

/// Executes a request and returns its reply.
pub async fn perform(
    client: &CoreClient,
    observer: Option<&dyn Observer>,
    placement: Option<&CatalogService>,
    request: AdminRequest,
) -> AdminResult {
    match request {
        AdminRequest::Report => {
            let observer = observer.ok_or("ERR this node runs without monitoring")?;
            observer.request_report(client.measure(Scope::Groups).await, false).await
        }
        AdminRequest::List => {
            let groups = client.group_list().await;
            let groups = groups.iter().map(group_row).collect();
            Ok(json(&GroupList { node: client.node().0, groups }))
        }
        AdminRequest::Slow => Ok(json(&slow::list(client, false).await)),
        AdminRequest::Stages => Ok(json(&stages::totals(client).await)),
        AdminRequest::Replicas => Ok(json(&replicas::list(client).await)),
        AdminRequest::Slots => Ok(json(&slots::list(client, placement).await)),
        AdminRequest::Show(group) => {
            let status = client.group_status(group).await.map_err(|error| refusal(client, error))?;
            let stopped = client.apply_failure(group).await.map_err(|error| refusal(client, error))?;
            Ok(json(&group_details(client, &status, stopped)))
        }
        AdminRequest::Digest(group, hash) => {
            let replica = client.group(group).map_err(|error| refusal(client, error))?;
            let state = replica.digest_by(hash).await.map_err(|error| refusal(client, error))?;
            let digest = format!("{:016x}", state.digest);
            Ok(json(&Digest { node: client.node().0, group: group.0, applied: state.applied.0, digest }))
        }
        AdminRequest::Compare(group, trusted) => compare::compare(client, group, trusted).await,
        AdminRequest::Refill(group) => compare::refill(client, group).await,
        AdminRequest::Transfer(group, to) => {
            let moved = client.transfer_leadership(group, to).await;
            let leader = moved.map_err(|error| refusal(client, error))?;
            Ok(json(&LeaderReply { group: group.0, leader: leader.0 }))
        }
        AdminRequest::CancelTransfer(group) => {
            let to = client.cancel_transfer(group).await.map_err(|error| refusal(client, error))?;
            let (leader, cancelled) = (client.node().0, to.map_or(0, |to| to.0));
            Ok(json(&Cancelled { group: group.0, leader, cancelled }))
        }
        AdminRequest::Campaign(group) => {
            client.campaign(group).await.map_err(|error| refusal(client, error))?;
            Ok(json(&LeaderReply { group: group.0, leader: client.leader_of(group).0 }))
        }
        AdminRequest::Snapshot(group) => {
            let index = client.snapshot(group).await.map_err(|error| refusal(client, error))?;
            Ok(json(&Snapshot { node: client.node().0, group: group.0, index: index.0 }))
        }
        AdminRequest::Change(group, change) => {
            if let Some(unknown_node) = unknown_node(client, &change) {
                let message = format!(
                    "there is no node {unknown_node}: register it with `logdrive node add {unknown_node} --peers HOST:PORT \
                     --clients HOST:PORT`"
                );
                return Err(refuse("NONODE", message));
            }
            let index = client.change_membership(group, change).await;
            let index = index.map_err(|error| refusal(client, error))?;
            Ok(json(&Changed { group: group.0, index: index.0 }))
        }
        AdminRequest::Catalog(request) => catalog::perform(client, placement, request).await,
        AdminRequest::Maintain(request) => Ok(maintain::perform(client, request).await),
        AdminRequest::ReleaseFeed(name) => feeds::release(client, &name).await,
        AdminRequest::Node(request) => nodes::perform(client, request).await,
        AdminRequest::CorrectTime(may_advance) => time::perform(client, may_advance).await,
        AdminRequest::Upgrade(without) => upgrade::perform(client, &without).await,
    }
}

/// Describes an event.
fn describe_event(event: HistoryEvent) -> String {
    match event {
        HistoryEvent::Rehearsed => "started a pre-vote".to_owned(),
        HistoryEvent::Campaigned { by_order: false } => "campaigned".to_owned(),
        HistoryEvent::Campaigned { by_order: true } => "campaigned at the leader's request".to_owned(),
        HistoryEvent::Elected => "was elected".to_owned(),
        HistoryEvent::Voted { candidate } => format!("voted for node {candidate}"),
        HistoryEvent::Refused { candidate, pre_vote, why } => {
            let what = if pre_vote { "pre-vote" } else { "vote" };
            format!("refused node {candidate} its {what}: {why:?}")
        }
        HistoryEvent::SteppedDown { why } => format!("stepped down: {why:?}"),
        HistoryEvent::TransferBegan { to } => format!("started a leadership transfer to node {to}"),
        HistoryEvent::TransferEnded { to, end } => {
            format!("the leadership transfer to node {to} ended: {end:?}")
        }
        HistoryEvent::SnapshotInstalled { index } => format!("installed a snapshot of entry {index}"),
        other => format!("{other:?}"),
    }
}

fn transfer(status: &TransferStatus) -> Transfer {
    Transfer {
        peer: status.peer.0,
        outgoing: status.outgoing,
        step: status.step.name().to_owned(),
        index: status.index.0,
        bytes: status.bytes,
        bytes_total: status.bytes_total,
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Follower => "follower",
        Role::PreCandidate => "pre-candidate",
        Role::Candidate => "candidate",
        Role::Leader => "leader",
    }
}

fn kind_name(kind: MemberKind) -> &'static str {
    match kind {
        MemberKind::Voter => "voter",
        MemberKind::Outgoing => "outgoing",
        MemberKind::Learner => "learner",
        MemberKind::Stranger => "removed",
    }
}

fn configuration(raft: &Report) -> Configuration {
    let (membership, index) = (&raft.membership, raft.membership_index);
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
    Configuration {
        index: index.0,
        voters: ids(membership.voters()),
        outgoing: ids(membership.outgoing()),
        learners: ids(membership.learners()),
        learners_next: ids(membership.learners_next()),
        settled: index <= raft.commit && !membership.is_joint(),
    }
}

fn group_row(group: &GroupSummary) -> GroupRow {
    GroupRow {
        group: group.id.0,
        role: role_name(group.role).to_owned(),
        term: group.term.0,
        leader: group.leader.0,
        commit: group.commit.0,
        applied: group.applied.0,
        last: group.last.0,
    }
}

fn group_details(client: &CoreClient, status: &GroupStatus, stopped: Option<&ApplyFailure>) -> GroupDetails {
    let raft = &status.raft;
    let peer = |peer: &PeerReport| {
        let heard = status.heard_nanos_ago.iter().find(|(node, _)| *node == peer.node);
        Peer {
            node: peer.node.0,
            kind: kind_name(peer.kind).to_owned(),
            matched: peer.matched.0,
            next: peer.next.0,
            state: peer.state.to_owned(),
            in_flight: peer.inflight,
            in_flight_bytes: peer.inflight_bytes.into(),
            in_contact: peer.alive,
            last_contact_ms: heard.map(|(_, nanos)| nanos / 1_000_000),
        }
    };
    let happened = |(nanos_ago, entry): &(u64, HistoryEntry)| GroupEvent {
        ms_ago: nanos_ago / 1_000_000,
        term: entry.term.0,
        count: entry.count,
        what: describe_event(entry.event),
    };
    GroupDetails {
        node: client.node().0,
        group: status.id.0,
        core: client.core_of(status.id).map_or(0, |core| core.0),
        role: role_name(raft.role).to_owned(),
        term: raft.term.0,
        leader: raft.leader.0,
        leader_address: client_address(client, raft.leader).unwrap_or_default(),
        preferred_leader: status.preferred_leader.0,
        commit: raft.commit.0,
        applied: status.applied.0,
        durable: raft.durable.0,
        last: raft.last.0,
        lost: Some(lost(status)),
        stopped: Some(stopped.map(ToString::to_string)),
        configuration: configuration(raft),
        sessions: status.sessions.into(),
        snapshot: Snapshots {
            index: status.snapshot.index.0,
            bytes: status.snapshot.file_bytes,
            ms_ago: status.snapshot.nanos_ago.map(|nanos| nanos / 1_000_000),
            log_bytes: status.snapshot.log_bytes,
            log_first: status.snapshot.log_first.0,
            busy: status.snapshot.is_busy,
            failure: status.snapshot.failure.clone(),
        },
        transfers: status.transfers.iter().map(transfer).collect(),
        peers: raft.peers.iter().map(peer).collect(),
        history: status.history.iter().map(happened).collect(),
    }
}

/// Describes the data that a member has lost from disk.
fn lost(status: &GroupStatus) -> Option<String> {
    // A former member keeps the end of its log as a floor for its votes: nothing is missing there.
    let is_member = !status.raft.membership.is_empty();
    let before = (is_member && status.raft.lost.is_any()).then(|| status.raft.lost.to_string());
    let running = status.unreadable.map(|(first, last)| format!("entries {first} to {last}"));
    before.or(running)
}

/// Finds an unregistered node that the change would add. It would be unreachable, and the group would wait for it.
fn unknown_node(client: &CoreClient, change: &MembershipChange) -> Option<NodeId> {
    let mut added = change.steps.iter().filter_map(|step| match step {
        MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(*node),
        _ => None,
    });
    added.find(|node| !client.knows(*node))
}
