//! What each node did during a run, and which resource ran out first.

use serde::{Deserialize, Serialize};

use super::stages::Stages;
use crate::format::{bytes, count, plural};

/// A resource that is in use for this share of the time limits the throughput.
const SATURATED_SHARE: f64 = 0.85;
/// So does a node that slows writes for this share.
const THROTTLED_SHARE: f64 = 0.1;

/// What its source cannot tell is `None`. Shares are from 0 to 1.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct NodeFigures {
    pub(crate) name: String,
    pub(crate) groups: Option<u64>,
    pub(crate) leaders: Option<u64>,
    pub(crate) requests_per_s: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stages: Option<Stages>,
    /// Those that it won.
    pub(crate) elections: u64,
    /// Written during the run, and since the node started.
    pub(crate) snapshots: u64,
    pub(crate) snapshots_total: u64,
    pub(crate) snapshot_bytes: Option<u64>,
    pub(crate) log_writes_per_s: Option<f64>,
    pub(crate) log_bytes_per_s: Option<f64>,
    pub(crate) log_used_bytes: Option<u64>,
    pub(crate) log_peak_bytes: Option<u64>,
    pub(crate) log_budget_bytes: Option<u64>,
    /// The space that its logs freed, over the most that they used.
    pub(crate) log_turns: Option<f64>,
    /// Set if a log was seen to refuse writes: what held its space, or empty.
    pub(crate) log_full: Option<String>,
    /// How often a group reached the limit of its own log.
    pub(crate) group_logs_full: u64,
    /// The share of the time in which it slowed writes so that its log would not fill, if it did.
    pub(crate) throttled: Option<f64>,
    /// Of the entries that it applied.
    pub(crate) payload_bytes_per_s: Option<f64>,
    /// Written for each purpose. `log_bytes_per_s` includes the first.
    pub(crate) reclaim_bytes_per_s: Option<f64>,
    pub(crate) snapshot_bytes_per_s: Option<f64>,
    pub(crate) store_bytes_per_s: Option<f64>,
    /// The share of the allowed writes that was in flight.
    pub(crate) log_busy: Option<f64>,
    /// CPU seconds per second.
    pub(crate) cpus: Option<f64>,
    pub(crate) busiest_core: Option<f64>,
    pub(crate) machine_busy: Option<f64>,
    /// All writes to its block device.
    pub(crate) disk_bytes_per_s: Option<f64>,
    /// On its machine's busiest interface.
    pub(crate) sent_bytes_per_s: Option<f64>,
    pub(crate) received_bytes_per_s: Option<f64>,
    pub(crate) network_busy: Option<f64>,
    pub(crate) resident_bytes: Option<u64>,
    /// The most that its directory took, with `--restart`.
    pub(crate) disk_peak_bytes: Option<u64>,
    /// The part of `machine_busy` that is not the benchmark's.
    pub(crate) others_busy: Option<f64>,
    /// Between its process and the disks.
    pub(crate) read_bytes_per_s: Option<f64>,
    pub(crate) written_bytes_per_s: Option<f64>,
    /// The tables of its store that await compaction.
    pub(crate) backlog_start_bytes: Option<u64>,
    pub(crate) backlog_end_bytes: Option<u64>,
}

type Row = (&'static str, fn(&NodeFigures) -> Option<f64>, fn(f64) -> String);

fn percent(share: f64) -> String {
    format!("{:.0} %", 100.0 * share)
}

/// A column for each node, and a row for each figure that is known.
pub(super) fn table(nodes: &[NodeFigures]) -> Vec<Vec<String>> {
    let rate = |value| bytes(value) + "/s";
    let rows: [Row; 26] = [
        ("leaders", |node| Some(node.leaders? as f64), count),
        ("requests/s", |node| node.requests_per_s, count),
        ("elections won", |node| Some(node.elections as f64), count),
        ("CPUs in use", |node| node.cpus, |cpus| format!("{cpus:.2}")),
        ("busiest core", |node| node.busiest_core, percent),
        ("machine busy", |node| node.machine_busy, percent),
        ("by other processes", |node| node.others_busy, percent),
        ("memory", |node| Some(node.resident_bytes? as f64), bytes),
        ("log writes/s", |node| node.log_writes_per_s, count),
        ("log written", |node| node.log_bytes_per_s, rate),
        ("log busy", |node| node.log_busy, percent),
        ("log size", |node| Some(node.log_used_bytes? as f64), bytes),
        ("log size, peak", |node| Some(node.log_peak_bytes? as f64), bytes),
        ("log budget", |node| Some(node.log_budget_bytes? as f64), bytes),
        ("writes slowed", |node| node.throttled, percent),
        ("snapshots taken", |node| Some(node.snapshots as f64), count),
        ("snapshots' size", |node| Some(node.snapshot_bytes? as f64), bytes),
        ("backlog, start", |node| Some(node.backlog_start_bytes? as f64), bytes),
        ("backlog, end", |node| Some(node.backlog_end_bytes? as f64), bytes),
        ("process read", |node| node.read_bytes_per_s, rate),
        ("process wrote", |node| node.written_bytes_per_s, rate),
        ("disk written", |node| node.disk_bytes_per_s, rate),
        ("disk use, peak", |node| Some(node.disk_peak_bytes? as f64), bytes),
        ("network sent", |node| node.sent_bytes_per_s, rate),
        ("network received", |node| node.received_bytes_per_s, rate),
        ("network busy", |node| node.network_busy, percent),
    ];
    if nodes.is_empty() {
        return Vec::new();
    }
    let header = std::iter::once(String::new()).chain(nodes.iter().map(|node| node.name.clone())).collect();
    let row = |(label, of, show): Row| {
        let cells = nodes.iter().map(|node| of(node).map_or(String::new(), show));
        nodes
            .iter()
            .any(|node| of(node).is_some())
            .then(|| std::iter::once(label.to_owned()).chain(cells).collect())
    };
    std::iter::once(header).chain(rows.into_iter().filter_map(row)).collect()
}

/// Why the engine itself held writes back, if it did; the gravest cause first. That explains a run better than a busy resource, which
/// may only be busy with retries. `out_of_space` counts the refusals that clients saw, which samples can miss.
pub(super) fn held_back(nodes: &[NodeFigures], out_of_space: u64) -> Option<String> {
    let full_log = || {
        let (node, holder) = nodes.iter().find_map(|node| Some((&node.name, node.log_full.as_ref()?)))?;
        Some(format!(
            "the log of {node} was full and refused writes{}{holder}",
            if holder.is_empty() { "" } else { ": " }
        ))
    };
    let refusals = || (out_of_space > 0).then(|| "a log was full and refused writes".to_owned());
    let full_groups = || {
        let times = nodes.iter().map(|node| node.group_logs_full).max().filter(|times| *times > 0)?;
        Some(format!(
            "a group's log reached its limit {}, and refused writes until a snapshot covered it",
            plural(times, "time")
        ))
    };
    let throttle = || {
        let shares = nodes.iter().filter_map(|node| Some((node.throttled?, &node.name)));
        let (share, node) =
            shares.max_by(|a, b| a.0.total_cmp(&b.0)).filter(|most| most.0 >= THROTTLED_SHARE)?;
        Some(format!(
            "{node} slowed writes for {} of the time, because its log was freed too slowly: raise log.budget_bytes",
            percent(share)
        ))
    };
    full_log().or_else(refusals).or_else(full_groups).or_else(throttle)
}

/// A warning, if other processes took so much of a machine that the benchmark could not saturate it.
pub(super) fn crowded(nodes: &[NodeFigures]) -> Option<String> {
    let share = nodes.iter().filter_map(|node| node.others_busy).fold(0.0, f64::max);
    (share > 1.0 - SATURATED_SHARE).then(|| crate::report::others_warning(100.0 * share))
}

/// The largest share that other processes took of a saturated machine, if it is large, and that machine's node.
pub(super) fn starved(nodes: &[NodeFigures]) -> Option<(f64, &str)> {
    nodes
        .iter()
        .filter(|node| node.machine_busy.is_some_and(|share| share >= SATURATED_SHARE))
        .filter_map(|node| Some((node.others_busy?, node.name.as_str())))
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .filter(|most| most.0 > 1.0 - SATURATED_SHARE)
}

/// The busiest resource in words, if the nodes tell enough.
pub(super) fn bottleneck(nodes: &[NodeFigures], generator_busy: f64) -> Option<String> {
    let mut resources = vec![(false, generator_busy, "a generator".to_owned())];
    for node in nodes.iter().filter(|node| node.log_busy.is_some() || node.machine_busy.is_some()) {
        let shares = [
            (node.machine_busy.map(|all| all - node.others_busy.unwrap_or(0.0)), "the CPUs on the machine"),
            (node.busiest_core, "a core"),
            (node.network_busy, "the network"),
        ];
        let named =
            |(share, what): &(Option<f64>, _)| Some((false, (*share)?, format!("{what} of {}", node.name)));
        resources.extend(shares.iter().filter_map(named));
        let write =
            node.log_bytes_per_s.zip(node.log_writes_per_s).map(|(all, writes)| all / writes.max(1.0));
        let write = write.map_or(String::new(), |write| format!(", with writes of {}", bytes(write)));
        resources.extend(
            node.log_busy.map(|share| (true, share, format!("the log's disk of {}{write}", node.name))),
        );
    }
    // A log with all writes in flight still gets faster as they grow, so any other saturated resource comes first.
    let rank = |(is_log, share, _): &(bool, f64, _)| share + f64::from(!is_log && *share >= SATURATED_SHARE);
    let (_, share, what) =
        resources.iter().max_by(|a, b| rank(a).total_cmp(&rank(b))).filter(|_| resources.len() > 1)?;
    Some(match (*share >= SATURATED_SHARE, starved(nodes)) {
        (true, _) => format!("{what} ({})", percent(share.min(1.0))),
        (false, Some((others, node))) => {
            format!("the CPUs on the machine of {node}: other programs took {}", percent(others))
        }
        (false, None) => format!("nothing; busiest: {what} ({})", percent(*share)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_of_other_processes_is_named() {
        let nodes = |others| {
            [NodeFigures { machine_busy: Some(1.0), others_busy: Some(others), ..NodeFigures::default() }]
        };
        assert!(
            bottleneck(&nodes(0.8), 0.1).unwrap().ends_with("other programs took 80 %")
                && crowded(&nodes(0.8)).is_some()
        );
        assert!(
            bottleneck(&nodes(0.1), 0.1).unwrap().starts_with("the CPUs") && crowded(&nodes(0.1)).is_none()
        );
        let half_idle =
            NodeFigures { machine_busy: Some(0.5), others_busy: Some(0.3), ..NodeFigures::default() };
        assert!(bottleneck(&[half_idle], 0.1).unwrap().starts_with("nothing"));
    }

    #[test]
    fn bottleneck_is_the_busiest_resource_if_it_is_saturated() {
        let node = |name: &str, log| NodeFigures {
            name: name.to_owned(),
            log_busy: Some(log),
            busiest_core: Some(0.5),
            ..NodeFigures::default()
        };
        let of = |log, generator| bottleneck(&[node("a", 0.1), node("b", log)], generator).unwrap();
        assert_eq!(of(0.9, 0.2), "the log's disk of b (90 %)");
        assert_eq!(of(0.99, 0.9), "a generator (90 %)");
        assert_eq!(of(0.6, 0.2), "nothing; busiest: the log's disk of b (60 %)");
        assert_eq!(bottleneck(&[NodeFigures::default()], 0.1), None);
    }
}
