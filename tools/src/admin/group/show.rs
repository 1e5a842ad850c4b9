//! `logdrive group list` and `logdrive group show`.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use logdrive_catalog::{Catalog, Keys};
use logdrive_server::admin_json::{GroupDetails, GroupEvent, GroupList, GroupRow, Peer, Snapshots, Transfer};
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::groups::Groups;
use logdrive_server::base::output;
use logdrive_server::base::output::{listed, to_json};
use logdrive_server::base::product::Keyspace;
use serde::Serialize;
use serde::de::IgnoredAny;

use super::selection::selected_groups;
use crate::admin::args::CommonArgs;
use crate::admin::client::RequestError;
use crate::admin::cluster::{AdminError, ClusterClient, Deadline, words};

/// How long to search for a group's leader before falling back to another member's view.
const LEADER_SEARCH_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a list waits for the catalog, and for a group, whose leader may just be changing.
const HANDOVER_WAIT: Duration = Duration::from_secs(1);

/// One group in the printed list.
#[derive(Clone, Debug, Default, Serialize)]
struct Row {
    group: u64,
    /// The node that reported this row: the leader, if one is known.
    node: u32,
    role: String,
    term: u64,
    leader: u32,
    commit: u64,
    applied: u64,
    last: u64,
    /// From the catalog; empty without one.
    voters: Vec<u32>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    copies: Vec<u32>,
    /// The first and the last hash slot, from the catalog.
    slots: Option<[u16; 2]>,
    /// Its key range, from the catalog.
    #[serde(skip_serializing_if = "Option::is_none")]
    keys: Option<Keys>,
}

#[derive(Serialize)]
struct List {
    groups: Vec<Row>,
    without_leader: usize,
    nodes_unreachable: Vec<String>,
}

/// Lists each group as its leader sees it. A group without a leader is reported by the member with the highest term.
pub(super) fn list(common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let status = cluster.first_status()?;
    let deadline = Deadline::after(HANDOVER_WAIT);
    let (list, lacks_catalog) = loop {
        let (list, lacks_catalog) = look(&mut cluster, status.has_catalog);
        if list.without_leader == 0 || !list.nodes_unreachable.is_empty() || !deadline.pause() {
            break (list, lacks_catalog);
        }
    };
    if lacks_catalog {
        output::note(
            "the catalog did not answer, so the list lacks voters, slots and keys: `logdrive status` shows whether it has a leader",
        );
    }
    output::print(&if common.json { to_json(&list)? } else { list.table(status.product.keyspace) })?;
    let is_healthy = list.without_leader == 0 && list.nodes_unreachable.is_empty();
    Ok(if is_healthy { Exit::Done } else { Exit::Unhealthy })
}

/// Asks each node once. Also returns whether the catalog has failed to answer.
fn look(cluster: &mut ClusterClient, has_catalog: bool) -> (List, bool) {
    let mut best: BTreeMap<u64, Row> = BTreeMap::new();
    let (mut reached, mut nodes_unreachable) = (Vec::new(), Vec::new());
    for address in cluster.addresses() {
        match cluster.ask::<GroupList>(&address, &words(&["GROUP", "LIST"], &[])) {
            Ok(list) => {
                reached.push(address);
                let node = list.node;
                for GroupRow { group, role, term, leader, commit, applied, last } in list.groups {
                    let row =
                        Row { group, node, role, term, leader, commit, applied, last, ..Row::default() };
                    let rank = |row: &Row| (row.term, row.leader == row.node);
                    let known = best.entry(row.group).or_insert_with(|| row.clone());
                    if rank(&row) > rank(known) {
                        *known = row;
                    }
                }
            }
            Err(error) => nodes_unreachable.push(format!("{address}: {error}")),
        }
    }
    let deadline = Deadline::after(if has_catalog { HANDOVER_WAIT } else { Duration::ZERO });
    let catalog = loop {
        let ask = |address: &String| cluster.ask(address, &words(&["CATALOG", "SHOW"], &[])).ok();
        let catalog: Option<(Catalog, IgnoredAny)> = reached.iter().find_map(ask);
        if catalog.is_some() || !deadline.pause() {
            break catalog;
        }
    };
    for (group, record) in catalog.iter().flat_map(|(catalog, _)| catalog.data_groups()) {
        let row = best.entry(group).or_insert(Row { group, ..Row::default() });
        row.voters.clone_from(&record.voters);
        row.copies.clone_from(&record.copies);
        row.keys.clone_from(&record.keys);
        row.slots = record.slots.clone().next_back().map(|last| [record.slots.start, last]);
    }
    let groups: Vec<Row> = best.into_values().collect();
    let without_leader = groups.iter().filter(|row| row.leader == 0).count();
    (List { groups, without_leader, nodes_unreachable }, has_catalog && catalog.is_none())
}

impl List {
    fn table(&self, keyspace: Keyspace) -> String {
        let data = if keyspace == Keyspace::Slots { "slots" } else { "keys" };
        let heads = ["group", "leader", "term", "commit", "applied", "last", "voters", data];
        let mut rows = vec![heads.map(str::to_owned).to_vec()];
        rows.extend(self.groups.iter().map(|row| {
            let numbers = [row.group, row.leader.into(), row.term, row.commit, row.applied, row.last];
            let slots = row.slots.map_or("-".to_owned(), |[first, last]| format!("{first}-{last}"));
            let data = row.keys.as_ref().map_or(slots, |keys| format!("{keys:#}"));
            let copies = if row.copies.is_empty() {
                String::new()
            } else {
                format!(" (copies {})", listed(&row.copies))
            };
            numbers.iter().map(u64::to_string).chain([listed(&row.voters) + &copies, data]).collect()
        }));
        if keyspace == Keyspace::Plain {
            rows.iter_mut().for_each(|row| _ = row.pop());
        }
        let mut text = output::align(&rows);
        let _ = writeln!(text, "\n{} groups, {} without a leader", self.groups.len(), self.without_leader);
        for silent in &self.nodes_unreachable {
            let _ = writeln!(text, "unreachable: {silent}");
        }
        text
    }
}

fn transfer_text(transfer: &Transfer) -> String {
    let Transfer { peer, step, index, bytes, bytes_total, .. } = transfer;
    let way = if transfer.outgoing { "to" } else { "from" };
    match bytes_total {
        0 => format!("a snapshot {way} node {peer} is {step}"),
        total => format!(
            "a snapshot of entry {index} {way} node {peer} is {step}: {bytes} of {total} bytes ({} %)",
            bytes.saturating_mul(100) / total
        ),
    }
}

/// Shows each of the groups.
pub(super) fn show(groups: &Groups, node: Option<u32>, common: &CommonArgs) -> Result<Exit, Failure> {
    let mut cluster = common.cluster()?;
    let groups = selected_groups(groups, &mut cluster, common)?;
    let at = node.map(|node| cluster.address_of(node)).transpose()?;
    let mut all = Vec::with_capacity(groups.len());
    for group in groups {
        let shown = match &at {
            Some(address) => ask(&mut cluster, address, group),
            None => leader_view(&mut cluster, group, Deadline::after(LEADER_SEARCH_TIMEOUT)),
        };
        all.push(shown.map_err(|failed| {
            Failure::with_help(
                failed.exit(),
                format!("group {group}: {failed}"),
                "`logdrive status` shows which nodes answer",
            )
        })?);
    }
    let is_healthy = all.iter().all(|shown| shown.leader != 0);
    let text =
        if common.json { to_json(&all)? } else { all.iter().map(group_text).collect::<Vec<_>>().join("\n") };
    output::print(&text)?;
    Ok(if is_healthy { Exit::Done } else { Exit::Unhealthy })
}

pub(super) fn ask(
    cluster: &mut ClusterClient,
    address: &str,
    group: u64,
) -> Result<GroupDetails, AdminError> {
    cluster.ask(address, &words(&["GROUP", "SHOW"], &[group])).map_err(|error| match error {
        RequestError::Refused(refusal) => AdminError::Refused(refusal),
        error => AdminError::Unreachable(format!("{address}: {error}")),
    })
}

/// Fetches the leader's view of a group. If no leader is found in time, returns the view of the member with the highest term.
pub(super) fn leader_view(
    cluster: &mut ClusterClient,
    group: u64,
    deadline: Deadline,
) -> Result<GroupDetails, AdminError> {
    loop {
        let mut best: Option<GroupDetails> = None;
        let mut failed = AdminError::Unreachable("no node was contacted".to_owned());
        let mut next = cluster.search_stack(deadline);
        let mut unasked = cluster.addresses();
        while let Some(address) = next.pop() {
            unasked.retain(|other| *other != address);
            match ask(cluster, &address, group) {
                Ok(shown) if shown.leader == shown.node => return Ok(shown),
                Ok(shown) => {
                    if unasked.contains(&shown.leader_address) {
                        next.retain(|other| *other != shown.leader_address);
                        next.push(shown.leader_address.clone());
                    }
                    if best.as_ref().is_none_or(|best| best.term < shown.term) {
                        best = Some(shown);
                    }
                }
                Err(error) => failed = error,
            }
        }
        if !deadline.pause() {
            return best.ok_or(failed);
        }
    }
}

fn group_text(shown: &GroupDetails) -> String {
    let GroupDetails { group, node, core, role, term, leader, preferred_leader, .. } = shown;
    let mut text = format!("group {group} on node {node} (core {core}): {role} in term {term}, ");
    let _ = match leader {
        0 => writeln!(text, "no leader is known (preferred: node {preferred_leader})"),
        _ => writeln!(text, "led by node {leader} (preferred: node {preferred_leader})"),
    };
    let GroupDetails { commit, applied, durable, last, sessions, .. } = shown;
    let _ = writeln!(
        text,
        "commit {commit}, applied {applied}, durable {durable}, last {last}; {sessions} sessions"
    );
    if let Some(Some(lost)) = &shown.lost {
        let _ = writeln!(text, "lost from its disk: {lost}; the other members will repair this if they can");
    }
    if let Some(Some(stopped)) = &shown.stopped {
        let _ = writeln!(
            text,
            "stopped: {stopped}; it resumes after a restart, once the store works or the version can apply that entry"
        );
    }
    let Snapshots { index, bytes, log_bytes, log_first, .. } = shown.snapshot;
    let _ = match index {
        0 => write!(text, "no snapshot"),
        _ => write!(text, "snapshot of entry {index} ({bytes} bytes)"),
    };
    let ago = shown.snapshot.ms_ago.map(|ms| format!(", {:.1} s ago", ms as f64 / 1000.0));
    let busy = if shown.snapshot.busy { "; another is in progress" } else { "" };
    let failure = shown.snapshot.failure.as_ref().map(|why| format!("; the last one failed: {why}"));
    let _ = writeln!(
        text,
        "{}; the log begins at {log_first}, with {log_bytes} bytes not covered by a snapshot{busy}{}",
        ago.unwrap_or_default(),
        failure.unwrap_or_default()
    );
    for transfer in &shown.transfers {
        let _ = writeln!(text, "{}", transfer_text(transfer));
    }
    let _ = writeln!(text, "configuration at index {}: {}", shown.configuration.index, shown.configuration);
    let heads = ["peer", "kind", "match", "next", "state", "in flight", "bytes", "last contact"];
    let mut rows = vec![heads.map(str::to_owned).to_vec()];
    rows.extend(shown.peers.iter().map(peer_row));
    text += &output::align(&rows);
    for GroupEvent { ms_ago, term, count, what } in &shown.history {
        let often = if *count > 1 { format!(" ({count} times)") } else { String::new() };
        let _ = writeln!(text, "{:.3} s ago, term {term}: {what}{often}", *ms_ago as f64 / 1000.0);
    }
    text
}

fn peer_row(peer: &Peer) -> Vec<String> {
    let contact = match (peer.in_contact, peer.last_contact_ms) {
        (true, Some(ms)) => format!("{ms} ms ago"),
        (false, Some(ms)) => format!("{ms} ms ago, out of contact"),
        (_, None) => "never on this connection".to_owned(),
    };
    let or_dash = |known: bool, text: String| if known { text } else { "-".to_owned() };
    // Only the leader tracks its peers' progress.
    let leads = !peer.state.is_empty();
    vec![
        peer.node.to_string(),
        peer.kind.clone(),
        or_dash(leads, peer.matched.to_string()),
        or_dash(leads, peer.next.to_string()),
        or_dash(leads, peer.state.clone()),
        or_dash(leads, peer.in_flight.to_string()),
        or_dash(leads, peer.in_flight_bytes.to_string()),
        contact,
    ]
}
