//! Opens and closes links when their cores ask for it, as the runtime does. The node with the lower id dials.

use logdrive::core::LinkDemand;

use super::network::Links;
use super::node::CoreAt;
use super::timeline::WorldEvent;
use crate::check::{CheckResult, Violation};
use crate::clock::MILLISECOND;
use crate::counts::Tally;

impl Links<'_> {
    /// Does what a core's last turn has asked of its links.
    pub(crate) fn follow_demand(&mut self, at: CoreAt) -> CheckResult {
        self.close_spare(at);
        while let Some(wanted) =
            self.cluster.cores[at.0].live.as_mut().and_then(|live| live.core.pop_wanted_link())
        {
            let ends = [(self.cluster.node_of(at), wanted.ours), (wanted.node.0 as usize - 1, wanted.theirs)]
                .map(|(node, core)| self.cluster.cores_of(node).nth(core.0.into()));
            let mut connections = (0..).zip(&mut self.network.connections);
            let Some((connection, state)) = connections.find(|(_, state)| state.ends.map(Some) == ends)
            else {
                let broken =
                    Violation::new("a core asks only for links that its node dials", format!("{wanted:?}"));
                return Err(broken.on_node(self.cluster.node_id(at)));
            };
            if !state.is_kept && !std::mem::replace(&mut state.is_wanted, true) {
                self.reached.tally("links: dialled on demand");
                self.timeline.put_after(MILLISECOND, WorldEvent::Connect { connection });
            }
        }
        Ok(())
    }

    fn close_spare(&mut self, at: CoreAt) {
        let Some(live) = &self.cluster.cores[at.0].live else { return };
        for &connection in live.connections.iter().filter(|connection| **connection != usize::MAX) {
            let state = &mut self.network.connections[connection];
            let Some(link) = state.links[0].filter(|_| state.is_open && state.ends[0] == at) else {
                continue;
            };
            let demand = live.core.link_demand(link);
            let is_quiet = matches!(demand, LinkDemand::Quiet);
            if is_quiet != std::mem::replace(&mut state.is_quiet, is_quiet) && is_quiet {
                self.reached.tally("links: gone quiet");
            }
            if matches!(demand, LinkDemand::Spare) && !state.is_kept {
                self.reached.tally("links: closed as spare");
                self.network.reset(self.timeline, connection, [0, MILLISECOND]);
            }
        }
    }
}
