//! The ranges by size and load, as text.

use std::fmt;

use crate::plan::size;
use crate::summary::{RangeOverview, RangesOverview};

/// The tables that `logdrive status` prints: the nodes, the largest and the busiest ranges, and the policy's decisions.
impl fmt::Display for RangesOverview {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = if self.count == 1 { "range" } else { "ranges" };
        writeln!(f, "{} {noun} with {} and {} requests/s", self.count, size(self.bytes), self.load)?;
        let nodes =
            self.nodes.iter().map(|(node, it)| [node.to_string(), size(it.bytes), it.load.to_string()]);
        write_table(f, ["node", "data", "requests/s"], nodes)?;
        for (title, ranges) in [("largest", &self.largest), ("busiest", &self.busiest)] {
            let Some(first) = ranges.first() else { continue };
            let bounds = if first.keys.is_some() { "keys" } else { "slots" };
            writeln!(f)?;
            write_table(
                f,
                [title, bounds, "size", "requests/s", "leader", "voters"],
                ranges.iter().map(row),
            )?;
        }
        if !self.decisions.is_empty() {
            writeln!(f, "\nthe policy's latest decisions:")?;
        }
        self.decisions.iter().try_for_each(|operation| {
            // The reasons come from other nodes.
            let line = format!("{operation} ({})", operation.reason.as_deref().unwrap_or_default());
            writeln!(f, "operation {}, {}", operation.id, line.replace(char::is_control, "?"))
        })
    }
}

fn row(range: &RangeOverview) -> [String; 6] {
    let bounds = match &range.keys {
        Some(keys) => format!("{keys:#}"),
        None if range.slots.is_empty() => "-".to_owned(),
        None => format!("{}-{}", range.slots.start, range.slots.end - 1),
    };
    let leader = range.leader.map_or("-".to_owned(), |node| node.to_string());
    let voters = Vec::from_iter(range.voters.iter().map(u32::to_string)).join(",");
    [format!("group {}", range.group), bounds, size(range.bytes), range.load.to_string(), leader, voters]
}

fn write_table<const N: usize>(
    f: &mut fmt::Formatter<'_>,
    heads: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> fmt::Result {
    let rows = Vec::from_iter([heads.map(str::to_owned)].into_iter().chain(rows));
    let width = |column: usize| rows.iter().map(|row| row[column].len()).max().unwrap_or(0);
    for row in &rows {
        (0..N - 1).try_for_each(|column| write!(f, "{:1$}  ", row[column], width(column)))?;
        writeln!(f, "{}", row[N - 1])?;
    }
    Ok(())
}
