//! The admin commands LOGDRIVE GROUP and LOGDRIVE NODE. A reply is JSON. A refusal is an error reply: a code followed by JSON.
//!
//! Requests are never forwarded. A follower refuses a leader-only request with `NOTLEADER` and the leader's address, and
//! `logdrive group` follows that redirect.

mod catalog;
mod maintain;
mod nodes;
mod replicas;
mod slots;
mod time;
mod upgrade;

use logdrive::api::{ApplyFailure, Error};
use logdrive::core::{GroupStatus, GroupSummary, TransferStatus};
use logdrive::runtime::{CoreClient, PeerAddress, Scope};
use logdrive_catalog::CatalogService;
use logdrive_shard::{
    GroupId, HistoryEntry, HistoryEvent, LogIndex, MemberKind, MemberStep, MembershipChange, NodeId,
    PeerReport, Report, Role,
};
use serde::Serialize;

use self::catalog::CatalogRequest;
use self::maintain::MaintainRequest;
use self::nodes::NodeRequest;
use crate::observer::Observer;
use crate::resp::request::{Arguments, decimal};

/// A parsed admin command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AdminRequest {
    /// `REPORT`: what `logdrive doctor` and `logdrive check` read.
    Report,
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
    /// `GROUP DIGEST group`: blocks the group's core for a time proportional to the group's size.
    Digest(GroupId),
    /// `GROUP SNAPSHOT group`
    Snapshot(GroupId),
    /// `GROUP CAMPAIGN group`
    Campaign(GroupId),
    /// `GROUP ADD-LEARNER | ADD-VOTER | PROMOTE | DEMOTE | REMOVE group node`, `GROUP REPLACE group old new` or
    /// `GROUP LEAVE group`, optionally followed by `EXPECT index` and `FORCE`.
    Change(GroupId, MembershipChange),
    /// `CATALOG ...`
    Catalog(CatalogRequest),
    /// `NODE ...`
    Node(NodeRequest),
    /// `CLUSTER UPGRADE [WITHOUT node...]`
    Upgrade(Vec<NodeId>),
    /// `CLUSTER CORRECT-TIME [FORWARD]`
    CorrectTime(bool),
    /// `MAINTAIN milliseconds request...`, whose reply is binary.
    Maintain(MaintainRequest),
}

/// JSON, or the text of an error.
pub(crate) type AdminResult = Result<Vec<u8>, String>;

/// Parses the arguments of LOGDRIVE. Returns `None` if they are not an admin request.
pub(crate) fn parse(arguments: Arguments<'_>) -> Option<Result<AdminRequest, String>> {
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
        (b"group", b"list", 3) => Ok(AdminRequest::List),
        (b"group", b"replicas", 3) => Ok(AdminRequest::Replicas),
        (b"group", b"slots", 3) => Ok(AdminRequest::Slots),
        (b"group", b"show", 4) => group().map(AdminRequest::Show),
        (b"group", b"transfer", 4) => group().map(|group| AdminRequest::Transfer(group, NodeId::NONE)),
        (b"group", b"transfer", 5) if word(4) == b"cancel" => group().map(AdminRequest::CancelTransfer),
        (b"group", b"transfer", 5) => group().and_then(|group| Ok(AdminRequest::Transfer(group, node(4)?))),
        (b"group", b"digest", 4) => group().map(AdminRequest::Digest),
        (b"group", b"snapshot", 4) => group().map(AdminRequest::Snapshot),
        (b"group", b"campaign", 4) => group().map(AdminRequest::Campaign),
        (b"group", sub, describe_event)
            if describe_event >= 4 && change_nodes(sub).is_some_and(|nodes| describe_event >= 4 + nodes) =>
        {
            group().and_then(|group| Ok(AdminRequest::Change(group, change(sub, arguments, node)?)))
        }
        (b"maintain", _, _) => maintain::parse(arguments).map(AdminRequest::Maintain),
        (b"catalog", sub, _) => catalog::parse(sub, arguments).map(AdminRequest::Catalog),
        (b"cluster", b"correct-time", _) => time::parse(arguments).map(AdminRequest::CorrectTime),
        (b"cluster", b"upgrade", _) => upgrade::parse(arguments).map(AdminRequest::Upgrade),
        (b"group" | b"node", sub, _) => {
            if let Some(request) = nodes::parse(sub, arguments, node).filter(|_| area == b"node") {
                return Some(request.map(AdminRequest::Node));
            }
            let usage = "GROUP LIST | GROUP SHOW group | GROUP DIGEST group | GROUP TRANSFER group [node|CANCEL] | GROUP CAMPAIGN group | GROUP SNAPSHOT group | \
                         GROUP ADD-LEARNER|ADD-VOTER|PROMOTE|DEMOTE|REMOVE group node | GROUP REPLACE group old new | \
                         GROUP LEAVE group, these with [EXPECT index] [FORCE]";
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
pub(crate) async fn perform(
    client: &CoreClient,
    observer: Option<&dyn Observer>,
    placement: Option<&CatalogService>,
    request: AdminRequest,
) -> AdminResult {
    match request {
        AdminRequest::Report => {
            let observer = observer.ok_or("ERR this node runs without monitoring")?;
            Ok(observer.report_json(&client.measure(Scope::Groups).await))
        }
        AdminRequest::List => {
            let groups = client.group_list().await;
            let groups = groups.iter().map(GroupRow::from).collect();
            Ok(json(&GroupList { node: client.node().0, groups }))
        }
        AdminRequest::Replicas => Ok(json(&replicas::list(client).await)),
        AdminRequest::Slots => Ok(json(&slots::list(client, placement).await)),
        AdminRequest::Show(group) => {
            let status = client.group_status(group).await.map_err(|error| refusal(client, error))?;
            let stopped = client.apply_failure(group).await.map_err(|error| refusal(client, error))?;
            Ok(json(&GroupReply::new(client, &status, stopped)))
        }
        AdminRequest::Digest(group) => {
            let state = client.group_digest(group).await.map_err(|error| refusal(client, error))?;
            let digest = format!("{:016x}", state.digest);
            Ok(json(&Digest { node: client.node().0, group: group.0, applied: state.applied.0, digest }))
        }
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
                return Err(refused("NONODE", &Refusal { message, ..Refusal::default() }));
            }
            let index = client.change_membership(group, change).await;
            let index = index.map_err(|error| refusal(client, error))?;
            Ok(json(&Changed { group: group.0, index: index.0 }))
        }
        AdminRequest::Catalog(request) => catalog::perform(client, placement, request).await,
        AdminRequest::Maintain(request) => Ok(maintain::perform(client, request).await),
        AdminRequest::Node(request) => nodes::perform(client, request).await,
        AdminRequest::CorrectTime(may_advance) => time::perform(client, may_advance).await,
        AdminRequest::Upgrade(without) => upgrade::perform(client, &without).await,
    }
}

pub(super) fn json(answer: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(answer).expect("numbers and strings always serialize")
}

#[derive(Serialize)]
struct GroupList {
    node: u32,
    groups: Vec<GroupRow>,
}

#[derive(Serialize)]
struct GroupRow {
    group: u64,
    role: &'static str,
    term: u64,
    leader: u32,
    commit: u64,
    applied: u64,
    last: u64,
}

#[derive(Serialize)]
struct GroupReply {
    node: u32,
    group: u64,
    core: u16,
    role: &'static str,
    term: u64,
    leader: u32,
    /// Where the leader's clients connect; empty if there is none.
    leader_address: String,
    preferred_leader: u32,
    commit: u64,
    applied: u64,
    durable: u64,
    last: u64,
    /// Data lost from disk that the other members have not repaired yet.
    lost: Option<String>,
    /// The entry at which the state machine panicked, and the message. The group is stopped on this node.
    stopped: Option<String>,
    configuration: Configuration,
    /// The number of open sessions in the group's replicated state.
    sessions: u32,
    snapshot: Snapshots,
    /// Snapshot transfers to or from other nodes.
    transfers: Vec<Transfer>,
    peers: Vec<Peer>,
    /// The member's recent events, oldest first.
    history: Vec<EventReply>,
}

#[derive(Serialize)]
struct EventReply {
    ms_ago: u64,
    term: u64,
    /// The number of consecutive occurrences.
    count: u32,
    what: String,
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

#[derive(Serialize)]
struct Peer {
    node: u32,
    kind: &'static str,
    #[serde(rename = "match")]
    matched: u64,
    next: u64,
    state: &'static str,
    in_flight: u32,
    in_flight_bytes: u32,
    in_contact: bool,
    /// `null` if the peer is not connected or has not sent anything yet.
    last_contact_ms: Option<u64>,
}

#[derive(Serialize)]
struct LeaderReply {
    group: u64,
    leader: u32,
}

#[derive(Serialize)]
struct Cancelled {
    group: u64,
    leader: u32,
    /// The target of the cancelled transfer; 0 if none was in progress.
    cancelled: u32,
}

#[derive(Serialize)]
struct Digest {
    node: u32,
    group: u64,
    applied: u64,
    /// The digest of the whole state at the applied index, in hexadecimal.
    digest: String,
}

#[derive(Serialize)]
struct Snapshot {
    node: u32,
    group: u64,
    /// The last entry that the snapshot covers.
    index: u64,
}

#[derive(Serialize)]
struct Transfer {
    /// The other node.
    peer: u32,
    /// Whether this node is the sender.
    outgoing: bool,
    step: &'static str,
    /// The last entry that the snapshot covers; 0 if no snapshot is chosen yet.
    index: u64,
    /// The bytes transferred so far.
    bytes: u64,
    bytes_total: u64,
}

fn transfer(status: &TransferStatus) -> Transfer {
    Transfer {
        peer: status.peer.0,
        outgoing: status.outgoing,
        step: status.step.name(),
        index: status.index.0,
        bytes: status.bytes,
        bytes_total: status.bytes_total,
    }
}

#[derive(Serialize)]
struct Snapshots {
    /// The last entry that the newest durable snapshot covers; 0 if there is no snapshot.
    index: u64,
    bytes: u64,
    /// `null` if it was taken before this process started.
    ms_ago: Option<u64>,
    /// The log bytes that it does not cover.
    log_bytes: u64,
    /// First index of the log.
    log_first: u64,
    /// A snapshot is being written or installed.
    busy: bool,
    /// Why the last snapshot failed.
    failure: Option<String>,
}

#[derive(Serialize)]
struct Changed {
    group: u64,
    /// The index of the committed configuration entry.
    index: u64,
}

/// A group's membership.
#[derive(Serialize)]
struct Configuration {
    /// The index of its entry; 0 for the initial configuration.
    index: u64,
    voters: Vec<u32>,
    /// The previous voters, whose majority is also needed while the configuration is joint.
    outgoing: Vec<u32>,
    learners: Vec<u32>,
    /// Outgoing voters that will be learners.
    learners_next: Vec<u32>,
    /// It is committed and not joint, so another change can start.
    settled: bool,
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

impl Configuration {
    fn new(raft: &Report) -> Configuration {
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
}

impl From<&GroupSummary> for GroupRow {
    fn from(group: &GroupSummary) -> GroupRow {
        GroupRow {
            group: group.id.0,
            role: role_name(group.role),
            term: group.term.0,
            leader: group.leader.0,
            commit: group.commit.0,
            applied: group.applied.0,
            last: group.last.0,
        }
    }
}

impl GroupReply {
    fn new(client: &CoreClient, status: &GroupStatus, stopped: Option<&ApplyFailure>) -> GroupReply {
        let raft = &status.raft;
        let peer = |peer: &PeerReport| {
            let heard = status.heard_nanos_ago.iter().find(|(node, _)| *node == peer.node);
            Peer {
                node: peer.node.0,
                kind: kind_name(peer.kind),
                matched: peer.matched.0,
                next: peer.next.0,
                state: peer.state,
                in_flight: peer.inflight,
                in_flight_bytes: peer.inflight_bytes,
                in_contact: peer.alive,
                last_contact_ms: heard.map(|(_, nanos)| nanos / 1_000_000),
            }
        };
        let happened = |(nanos_ago, entry): &(u64, HistoryEntry)| EventReply {
            ms_ago: nanos_ago / 1_000_000,
            term: entry.term.0,
            count: entry.count,
            what: describe_event(entry.event),
        };
        GroupReply {
            node: client.node().0,
            group: status.id.0,
            core: client.core_of(status.id).map_or(0, |core| core.0),
            role: role_name(raft.role),
            term: raft.term.0,
            leader: raft.leader.0,
            leader_address: client_address(client, raft.leader).unwrap_or_default(),
            preferred_leader: status.preferred_leader.0,
            commit: raft.commit.0,
            applied: status.applied.0,
            durable: raft.durable.0,
            last: raft.last.0,
            lost: lost(status),
            stopped: stopped.map(ToString::to_string),
            configuration: Configuration::new(raft),
            sessions: status.sessions,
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
}

/// Describes the data that a member has lost from disk.
fn lost(status: &GroupStatus) -> Option<String> {
    // A former member keeps the end of its log as a floor for its votes: nothing is missing there.
    let is_member = !status.raft.membership.is_empty();
    let before = (is_member && status.raft.lost.is_any()).then(|| status.raft.lost.to_string());
    let running = status.unreadable.map(|(first, last)| format!("entries {first} to {last}"));
    before.or(running)
}

/// A node's client address; `None` if the node is unknown.
fn client_address(client: &CoreClient, node: NodeId) -> Option<String> {
    let known = |of: &&PeerAddress| of.node == node;
    client.nodes().iter().find(known).map(|node| node.client.clone())
}

/// The machine-readable part of a refusal.
#[derive(Default, Serialize)]
struct Refusal {
    message: String,
    /// The leader, if known, and where its clients connect.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_ms: Option<u64>,
    /// The expected and the actual configuration index.
    #[serde(skip_serializing_if = "Option::is_none")]
    expected: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    actual: Option<u64>,
}

/// The text of an error: code and JSON.
fn refusal(client: &CoreClient, error: Error) -> String {
    let mut refusal = Refusal { message: error.to_string(), ..Refusal::default() };
    let code = match error {
        Error::NotLeader { leader } => {
            refusal.leader = leader.is_some().then_some(leader.0);
            refusal.address = client_address(client, leader);
            "NOTLEADER"
        }
        Error::Busy { retry_after, .. } => {
            refusal.retry_ms = Some(retry_after.as_millis() as u64);
            "BUSY"
        }
        Error::BadTransferee { .. } | Error::NobodyToTakeOver => "BADTARGET",
        Error::TransferTimedOut { .. } => "TIMEOUT",
        Error::TransferCancelled { .. } => "CANCELLED",
        Error::TransferElsewhere { leader, .. } => {
            refusal.leader = leader.is_some().then_some(leader.0);
            refusal.address = client_address(client, leader);
            "ELSEWHERE"
        }
        Error::MembershipMismatch { expected, actual } => {
            (refusal.expected, refusal.actual) = (Some(expected.0), Some(actual.0));
            "MISMATCH"
        }
        Error::LearnerBehind { .. } | Error::LearnerUnknown { .. } => "BEHIND",
        Error::NoQuorum => "NOQUORUM",
        Error::BadChange(_) => "BADCHANGE",
        Error::NoSuchGroup => "NOGROUP",
        Error::Timeout => "TIMEOUT",
        Error::Indeterminate => "INDETERMINATE",
        Error::OutOfSpace { .. } => "OUTOFSPACE",
        Error::SnapshotFailed => "SNAPSHOTFAILED",
        _ => "ERR",
    };
    refused(code, &refusal)
}

fn refused(code: &str, refusal: &Refusal) -> String {
    format!("{code} {}", serde_json::to_string(refusal).expect("numbers and strings always serialize"))
}

/// Finds an unregistered node that the change would add. It would be unreachable, and the group would wait for it.
fn unknown_node(client: &CoreClient, change: &MembershipChange) -> Option<NodeId> {
    let mut added = change.steps.iter().filter_map(|step| match step {
        MemberStep::AddLearner(node) | MemberStep::AddVoter(node) => Some(*node),
        _ => None,
    });
    added.find(|node| !client.knows(*node))
}
