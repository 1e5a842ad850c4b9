//! Checks leases against elections. It is no observer, because asking a core about its lease takes `&mut`.

use logdrive_shard::Moment;

use super::node::CoreAt;
use super::state::Cluster;
use crate::check::{ChangedSlot, CheckResult, ensure, took_over};
use crate::clock::Nanos;
use crate::plan::setup::Setup;

/// Checks that a leader is elected only after older leases have expired on their holders' clocks;
/// otherwise they could serve stale reads. A lease in a later term is fine, because a leader elected by
/// such late votes can commit nothing.
pub(crate) fn check_leases(
    setup: &Setup,
    now: Nanos,
    cluster: &mut Cluster,
    at: CoreAt,
    changed: &[ChangedSlot],
) -> CheckResult {
    if !setup.shape.leases_hold {
        return Ok(());
    }
    for leader in changed.iter().filter(|changed| took_over(changed)).map(|changed| changed.now) {
        for node in (0..cluster.nodes.len()).filter(|&node| !cluster.nodes[node].has_lost_data) {
            let Some((other, slot)) = cluster.live_home(node, leader.id) else { continue };
            let is_later =
                cluster.summaries(other).get(slot.0 as usize).is_some_and(|it| it.term > leader.term);
            let shows = Moment(cluster.nodes[node].clock.shows(now));
            let live = cluster.cores[other.0].live.as_mut().filter(|_| other != at && !is_later);
            let Some(live) = live else { continue };
            let holds = live.core.holds_lease(shows, slot);
            ensure(!holds, "leases end before the next leader is elected", || {
                format!(
                    "node {} holds a lease while term {} has a leader",
                    cluster.nodes[node].id, leader.term
                )
            })
            .map_err(|broken| broken.in_group(leader.id).on_node(cluster.node_id(at)))?;
        }
    }
    Ok(())
}
