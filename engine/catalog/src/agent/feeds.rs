//! Naming the feed that a move waits for, in the operation's obstacle and in its failure.

use std::collections::BTreeMap;
use std::sync::Arc;

use logdrive_formats::api::Error;
use logdrive_shard::GroupId;

use crate::bulletin::Overview;
use crate::operation::{Operation, Outcome};

/// Groups that this node leads, each with the feed that its move waits for.
pub(crate) type Waits = Vec<(GroupId, Arc<str>)>;

#[derive(Debug, Default)]
pub(super) struct HeldMoves {
    /// By group. They are copies, since the engine shows a name for as long as anybody shares it.
    present: BTreeMap<u64, String>,
    /// By running operation: the feed that it has waited for last.
    latest: BTreeMap<u64, String>,
}

impl HeldMoves {
    /// Returns whether that is a change.
    pub(super) fn set(&mut self, waits: Waits) -> bool {
        let present = waits.into_iter().map(|(group, name)| (group.0, name.to_string())).collect();
        std::mem::replace(&mut self.present, present) != self.present
    }

    pub(super) fn add_obstacles(&mut self, running: &[Operation], obstacles: &mut BTreeMap<u64, String>) {
        self.latest.retain(|id, _| running.iter().any(|operation| operation.id == *id));
        for operation in running {
            if let Some(name) = operation.change.groups().find_map(|group| self.present.get(&group)) {
                obstacles.insert(operation.id, reason(name));
                self.latest.insert(operation.id, name.clone());
            }
        }
    }

    pub(super) fn explain(&self, (id, outcome): (u64, Outcome), result: Result<(), Error>) -> (u64, Outcome) {
        let name = self.latest.get(&id).filter(|_| result == Err(Error::MoveHeld));
        (id, name.map_or(outcome, |name| Outcome::Refused(reason(name))))
    }
}

impl Overview {
    /// Whether a feed stalls any operation.
    #[doc(hidden)]
    pub fn waits_for_feed(&self) -> bool {
        self.stalls.values().any(|why| why.starts_with("feed \""))
    }
}

fn reason(name: &str) -> String {
    format!(
        "feed {name:?} holds changes that the move would drop: let it catch up, or end it with `logdrive feed release`"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overview_tells_a_feed_from_other_stalls() {
        let with = |why: String| Overview { stalls: [(1, why)].into(), ..Overview::default() };
        assert!(
            with(reason("index")).waits_for_feed() && !with("node 1 is down".to_owned()).waits_for_feed()
        );
    }

    #[test]
    fn failure_names_the_feed_after_the_wait_has_ended() {
        let held = HeldMoves { latest: [(7, "index".to_owned())].into(), ..HeldMoves::default() };
        let explained = |error| held.explain((7, Outcome::Refused(String::new())), Err(error)).1;
        assert_eq!(explained(Error::MoveHeld), Outcome::Refused(reason("index")));
        assert_eq!(explained(Error::NoQuorum), Outcome::Refused(String::new()));
    }
}
