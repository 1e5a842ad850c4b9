//! Text and JSON reports of a run.

use std::fmt::Write;
use std::path::Path;

use logdrive_shard::GroupId;

use super::outcome::{Minimised, Outcome};
use super::sequence_diagram;
use crate::clock::{MILLISECOND, SECOND};
use crate::cluster::stores::replica_counter;
use crate::world::state::World;

/// The commit that this binary was built from.
pub const COMMIT: &str = env!("LOGDRIVE_BUILT_COMMIT");

/// The state of a group on a node, in one line.
pub fn state_on(world: &World, node: usize, group: GroupId) -> String {
    let (at, slot) = world.home(node, group);
    let id = world.node_id(at);
    let Some(core) = world.core(at) else { return format!("node {id}: down") };
    if world.replica(node, group).is_none() {
        return format!("node {id}: no slot");
    }
    let status = core.group_status(slot);
    let raft = &status.raft;
    let snapshot = &status.snapshot;
    format!(
        "node {id} core {}: {:?} in term {}, follows {}, commit {}, applied {}, durable {}, last {}, counted {}, sessions {}, voters {:?}, log from {} with {} B after snapshot {}{}{}{}{}{}{}{}",
        core.id().0,
        raft.role,
        raft.term,
        raft.leader,
        raft.commit,
        status.applied,
        raft.durable,
        raft.last,
        replica_counter(&world.cluster, at, slot).count,
        status.sessions,
        raft.membership.voters(),
        snapshot.log_first,
        snapshot.log_bytes,
        snapshot.index,
        if snapshot.is_busy { " (busy)" } else { "" },
        snapshot.failure.as_ref().map_or(String::new(), |why| format!(" (the last one failed: {why})")),
        raft.membership.intent().map_or(String::new(), |intent| format!(", {intent:?}")),
        if world.cluster.is_dynamic(group) {
            format!(", replica {}", core.replica(slot).0.0)
        } else {
            String::new()
        },
        if raft.membership.is_joint() { " (joint)" } else { "" },
        if raft.lost.is_any() { format!(", lost on disk: {}", raft.lost) } else { String::new() },
        if world.has_lost_data(node) { ", restarted with data missing" } else { "" },
    )
}

/// The report of a failed run.
pub fn failure(outcome: &Outcome) -> String {
    let (mut text, plan) = (evidence(outcome), &outcome.plan);
    if outcome.broken.is_none() {
        return text;
    }
    let _ = writeln!(text, "  repeat with:   {}", plan.command());
    if plan.only.is_none() && plan.list.is_none() {
        let _ = writeln!(text, "  minimise with: {} --minimise", plan.command());
    }
    text
}

/// The violation of a run, with the states and last events of its group.
pub(crate) fn evidence(outcome: &Outcome) -> String {
    let mut text = String::new();
    let Some(broken) = &outcome.broken else { return text };
    let plan = &outcome.plan;
    let _ = writeln!(text, "BROKEN: {broken}");
    let _ = writeln!(
        text,
        "  seed {} profile {} commit {COMMIT}, at {:.3} ms, after {} faults of {}",
        plan.seed,
        plan.profile,
        broken.at as f64 / MILLISECOND as f64,
        outcome.faults.iter().filter(|fault| fault.at <= broken.at).count(),
        outcome.faults.len(),
    );
    if let Some(node) = broken.node {
        let _ = writeln!(text, "  node {node}");
    }
    if let Some(group) = broken.group {
        let _ = writeln!(text, "  group {group}:");
    }
    for state in &outcome.states {
        let _ = writeln!(text, "    {state}");
    }
    let of = broken.group.map_or(String::new(), |group| format!(" of group {group}"));
    let _ = writeln!(text, "  last events{of}:");
    for line in sequence_diagram::sequence(&outcome.story, plan.nodes as usize) {
        let _ = writeln!(text, "    {line}");
    }
    text
}

/// A run as a JSON object.
pub fn json(outcome: &Outcome) -> serde_json::Value {
    let plan = &outcome.plan;
    let broken = outcome.broken.as_ref().map(|broken| {
        serde_json::json!({
            "assertion": broken.assertion,
            "what": broken.what,
            "at_nanos": broken.at,
            "group": broken.group.map(|group| group.0),
            "node": broken.node.map(|node| node.0),
            "states": outcome.states,
            "events": sequence_diagram::sequence(&outcome.story, plan.nodes as usize),
        })
    });
    serde_json::json!({
        "kind": "run",
        "commit": COMMIT,
        "seed": plan.seed,
        "profile": plan.profile.name(),
        "command": plan.command(),
        "trace_hash": format!("{:016x}", outcome.hash),
        "simulated_nanos": outcome.simulated,
        "turns": outcome.turns,
        "faults": outcome.faults.len(),
        "struck": outcome.injected,
        "reached": outcome.reached,
        "broken": broken,
    })
}

/// The faults of a run, one per line.
pub fn list(outcome: &Outcome) -> String {
    outcome.faults.iter().map(|fault| format!("    {fault}\n")).collect()
}

/// The report of a minimised run whose faults were written to `list_path`.
pub fn minimised(small: &Minimised, list_path: &Path) -> String {
    let outcome = &small.outcome;
    let plan = &outcome.plan;
    let mut text = String::from("\nSMALLER:\n");
    text.push_str(&failure(outcome));
    let _ = writeln!(
        text,
        "  {} faults of {} are left, on {} nodes with {} cores, {} groups, {} clients ({} runs{}):",
        outcome.faults.len(),
        small.faults_before,
        plan.nodes,
        plan.cores,
        plan.groups,
        plan.clients,
        small.runs,
        if small.is_complete { "" } else { "; limit reached, so a smaller case may exist" },
    );
    text.push_str(&list(outcome));
    let with_file = plan.with_list(list_path, &outcome.faults);
    let _ = writeln!(text, "  or, with the list in a file:  {}", with_file.command());
    text
}

/// The one-line report of a run that passed.
pub fn success(outcome: &Outcome, seconds: f64) -> String {
    let simulated = outcome.simulated as f64 / SECOND as f64;
    format!(
        "seed {}: ok, {simulated:.1} s simulated in {seconds:.2} s ({:.0}x), {} turns, trace {:016x}",
        outcome.plan.seed,
        simulated / seconds.max(1e-9),
        outcome.turns,
        outcome.hash
    )
}
