//! Draws a group's last events as a sequence diagram.

use logdrive_shard::NodeId;

use crate::clock::MILLISECOND;
use crate::trace::{TraceEvent, TraceLine};

/// Width of a node's column, in characters.
const COLUMN_WIDTH: usize = 5;

/// Renders events with a column per node: `*` is a local event, an arrow a message, and `!` a fault.
pub fn sequence(lines: &[TraceLine], nodes: usize) -> Vec<String> {
    let mut rows = Vec::with_capacity(lines.len() + 1);
    if lines.is_empty() {
        return rows;
    }
    let heads: String = (1..=nodes).map(|node| format!("{:<COLUMN_WIDTH$}", format!("n{node}"))).collect();
    rows.push(format!("{:>12}  {heads} event", "ms"));
    rows.extend(lines.iter().map(|line| {
        let at = line.at as f64 / MILLISECOND as f64;
        format!("{at:>12.3}  {} {}", columns(line, nodes), line.what)
    }));
    rows
}

fn columns(line: &TraceLine, nodes: usize) -> String {
    let mut columns = vec![b' '; nodes * COLUMN_WIDTH];
    let place = |node: NodeId| {
        let column = (node.0 as usize).checked_sub(1).filter(|column| *column < nodes)?;
        Some(column * COLUMN_WIDTH)
    };
    (0..nodes).for_each(|node| columns[node * COLUMN_WIDTH] = b'.');
    match (place(line.node), &line.what) {
        (Some(from), TraceEvent::Sends { to, .. }) => {
            if let Some(to) = place(*to).filter(|to| *to != from) {
                columns[from.min(to)..from.max(to)].fill(b'-');
                columns[to] = if from < to { b'>' } else { b'<' };
            }
            columns[from] = b'o';
        }
        (Some(from), _) => columns[from] = b'*',
        (None, TraceEvent::Strikes(..) | TraceEvent::Ends(..)) => {
            (0..nodes).for_each(|node| columns[node * COLUMN_WIDTH] = b'!');
        }
        (None, _) => {}
    }
    columns.into_iter().map(char::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::fault::FaultId;
    use crate::trace::TracedMessage;
    use logdrive_shard::{GroupId, LogIndex, Term};

    #[test]
    fn messages_are_arrows_between_the_lanes_of_their_nodes() {
        let line = |node: u32, what: TraceEvent| TraceLine {
            at: 1_500_000,
            number: 1,
            node: NodeId(node),
            group: Some(GroupId(1)),
            what,
        };
        let sends = |to: u32| TraceEvent::Sends {
            to: NodeId(to),
            message: TracedMessage::Append,
            term: Term(2),
            index: LogIndex(7),
            count: 1,
        };
        let lines = [
            line(1, sends(3)),
            line(3, sends(2)),
            line(2, TraceEvent::Note("starts".to_owned())),
            TraceLine { node: NodeId::NONE, ..line(0, TraceEvent::Strikes(FaultId(4), "kill")) },
        ];
        let rows = sequence(&lines, 3);
        let columns: Vec<&str> = rows.iter().map(|line| &line[14..29]).collect();
        assert_eq!(
            columns,
            ["n1   n2   n3   ", "o--------->    ", ".    <----o    ", ".    *    .    ", "!    !    !    "]
        );
        assert!(rows[1].contains("Append term 2 index 7"));
        assert!(sequence(&[], 3).is_empty());
    }
}
