//! What is asked of the benchmark's own nodes, in this process or in others, and the wait until they are ready.

use std::time::Duration;

use anyhow::{Result, ensure};
use logdrive_shard::GroupId;

use super::placement::Placement;
use super::sample::NodeSample;
use crate::format::{count, plural};
use crate::progress::ProgressDisplay;
use crate::{clock, signals};

/// The timeout for electing and balancing leaders: a fixed part, plus a part per group.
const ELECTIONS_MAX: Duration = Duration::from_secs(60);
const ELECTION_PER_GROUP_MAX: Duration = Duration::from_millis(2);
const POLL: Duration = Duration::from_millis(20);

/// A group's applied index and state digest on a node, if that holds it.
pub(crate) type FinalState = Option<(u64, u64)>;

/// Each answer has an item for each node.
pub(crate) trait Members {
    fn samples(&mut self) -> Result<Vec<NodeSample>>;

    /// See [`BenchNode::trim`](super::node::BenchNode::trim).
    fn trim(&mut self) -> Result<Vec<u64>>;

    fn final_states(&mut self, groups: &[GroupId]) -> Result<Vec<Vec<FinalState>>>;
}

/// Waits until the groups are in their places, and their leaders are balanced. Returns a warning if they stay unbalanced.
pub(super) fn wait_until_ready(
    members: &mut dyn Members,
    placement: Placement,
    progress: &ProgressDisplay,
) -> Result<Option<String>> {
    let (start, groups) = (clock::now_nanos(), placement.groups);
    let timeout = ELECTIONS_MAX + ELECTION_PER_GROUP_MAX * u32::try_from(groups).unwrap_or(u32::MAX);
    let (mut is_placed, balanced) = (!placement.is_partial(), placement.leaders());
    loop {
        is_placed = is_placed || members.trim()?.iter().sum::<u64>() == groups;
        let led: Vec<u64> = members.samples()?.iter().map(|node| node.leaders.unwrap_or(0)).collect();
        let all: u64 = led.iter().sum();
        if is_placed && led == balanced {
            return Ok(None);
        }
        let text = led.iter().map(|&leaders| count(leaders as f64)).collect::<Vec<_>>().join(" + ");
        progress.status(&format!("electing leaders: {text} of {}", count(groups as f64)));
        if clock::since(start) > timeout {
            let seconds = timeout.as_secs();
            ensure!(all >= groups, "after {seconds} s only {} have a leader ({text})", plural(all, "group"));
            ensure!(is_placed, "after {seconds} s some groups still have more replicas than --replicas");
            return Ok(Some(format!("leaders are not spread evenly ({text}), so the load is uneven too")));
        }
        signals::check()?;
        std::thread::sleep(POLL);
    }
}
