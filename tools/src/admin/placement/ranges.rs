//! The part of `status` and `node list` that shows ranges by size and load, and the policy's decisions.

use std::fmt::Write as _;

use logdrive_catalog::{RangeOverview, RangesOverview};

use crate::base::output::{self, count, listed};
use crate::base::units::Bytes;

pub(super) fn summary(ranges: &RangesOverview) -> String {
    let mut nodes = vec![["node", "data", "requests/s"].map(str::to_owned).to_vec()];
    nodes.extend(
        ranges
            .nodes
            .iter()
            .map(|(node, usage)| vec![node.to_string(), size(usage.bytes), usage.load.to_string()]),
    );
    let mut text = format!(
        "\n{} with {} and {} requests/s\n{}",
        count(ranges.count, "range"),
        size(ranges.bytes),
        ranges.load,
        output::align(&nodes)
    );
    for (title, list) in [("largest", &ranges.largest), ("busiest", &ranges.busiest)] {
        if !list.is_empty() {
            let mut rows =
                vec![[title, "slots", "size", "requests/s", "leader", "voters"].map(str::to_owned).to_vec()];
            rows.extend(list.iter().map(row));
            let _ = write!(text, "\n{}", output::align(&rows));
        }
    }
    if !ranges.decisions.is_empty() {
        text += "\nthe policy's latest decisions:\n";
    }
    for operation in &ranges.decisions {
        let line = format!("{operation} ({})", operation.reason.as_deref().unwrap_or_default());
        let _ = writeln!(text, "operation {}, {}", operation.id, output::printable(&line));
    }
    text
}

fn row(range: &RangeOverview) -> Vec<String> {
    let slots = match range.slots.is_empty() {
        true => "-".to_owned(),
        false => format!("{}-{}", range.slots.start, range.slots.end - 1),
    };
    let leader = range.leader.map_or("-".to_owned(), |node| node.to_string());
    vec![
        format!("group {}", range.group),
        slots,
        size(range.bytes),
        range.load.to_string(),
        leader,
        listed(&range.voters),
    ]
}

fn size(bytes: u64) -> String {
    Bytes(bytes).to_string()
}
