//! Sending pulses, and finding out which peers are heard.

use logdrive_shard::{Moment, NodeId};

use crate::owners::leadership::balancer::Balancer;
use crate::owners::leadership::eligibility::Eligibility;
use crate::owners::peers::Peers;
use crate::owners::peers::link::liveness::PulseStatus;
use crate::parts::Parts;
use crate::wire::Vitals;

/// Whether this node is about to stop and no longer leads anything. It then reports itself unhealthy, so that no peer transfers
/// a leader back.
#[inline]
fn has_handed_over(balancer: &Balancer, eligibility: &Eligibility) -> bool {
    eligibility.is_handing_over() && balancer.is_idle()
}

/// Whether this core's disk has completed its writes in time.
#[inline]
pub(crate) fn is_healthy(parts: &Parts) -> bool {
    !parts.log.is_stalled(parts.now, parts.settings.disk_stall)
}

pub(crate) fn send_pulse(parts: &mut Parts, link: usize) {
    let healthy = is_healthy(parts) && !has_handed_over(&parts.balancer, &parts.eligibility);
    let (full, durable_end) = (parts.log.is_full(), parts.log.reported_end());
    let promise = parts.promises.reported().min(parts.peers.timing.promise_max());
    let (grant, is_grant_short) =
        (parts.log.grant(parts.peers[link].peer_round_trip()), parts.log.is_behind());
    if is_grant_short {
        parts.eligibility.stay_behind(parts.now);
    }
    let drained = parts.sheds_leaders();
    let news = PulseStatus { healthy, full, drained, durable_end, promise, grant, is_grant_short };
    // While promises from before its start may last, this core could not campaign.
    let is_behind = parts.promises.may_be_bound(parts.now) || parts.eligibility.is_behind(parts.now);
    parts.peers.last_pulse += 1;
    let seq = parts.peers.last_pulse;
    parts.peers[link].pulse(parts.now, seq, news);
    if !parts.peers.uses_leases {
        parts.peers[link].waive_promises();
    }
    parts.peers[link].frame().pulse_is_behind(is_behind);
    parts.peers[link].frame().pulse_shortage(parts.shortage);
    let (time, clock_state) = parts.clocks.reported(parts.now);
    parts.peers[link].frame().pulse_time(time);
    parts.peers[link].frame().pulse_clock_state(clock_state);
}

/// Adds this core's timing and delays to the pulse. Only the periodic pulses have them.
pub(crate) fn send_vitals(parts: &mut Parts, link: usize) {
    let (timeout, interval) = (parts.peers.timing.announced(), parts.peers.timing.interval());
    parts.peers[link].frame().pulse_vitals(Vitals { timeout, interval, delays: parts.slowness.delays() });
}

/// Sends a pulse on every link now, to announce a change.
pub(crate) fn pulse_all(parts: &mut Parts) {
    for link in 0..parts.peers.len() {
        if parts.peers[link].is_up() {
            send_pulse(parts, link);
        }
    }
}

/// Tells the peers that were granted little when the log has room for more.
#[inline]
pub(crate) fn renew_grants(parts: &mut Parts) {
    for at in 0..parts.peers.len() {
        let link = &parts.peers[at];
        if link.has_short_grant() && link.is_worth_granting(parts.log.grant(link.peer_round_trip())) {
            send_pulse(parts, at);
        }
    }
}

/// This node and those that were heard recently. A live leader is among them; a group keeps naming a dead one until it notices.
pub(crate) fn heard_nodes(parts: &Parts) -> Vec<NodeId> {
    let heard = parts.peers.iter().filter(|link| link.is_heard(parts.now));
    std::iter::once(parts.me).chain(heard.map(|link| link.node())).collect()
}

/// Whether any core of `node` was heard recently, healthy or not.
pub(crate) fn hears(peers: &Peers, now: Moment, node: NodeId) -> bool {
    peers.iter().any(|link| link.node() == node && link.is_heard(now))
}
