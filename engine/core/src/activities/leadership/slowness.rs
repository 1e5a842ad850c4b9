//! Shedding the leaders of a core that is much slower than its peers, and taking them back.

use crate::consensus::fitness::shed_leaders;
use crate::consensus::pulses::pulse_all;
use crate::owners::leadership::slowness::Witness;
use crate::parts::Parts;
use crate::rafts::Rafts;

/// Call after each round of pulses.
pub(crate) fn review_speed(parts: &mut Parts, rafts: &mut Rafts) {
    let Some(period) = parts.slowness.on_round(parts.now, parts.peers.lateness(parts.now)) else { return };
    parts.slowness.witnesses.clear();
    for at in 0..parts.peers.len() {
        let link = &mut parts.peers[at];
        let link_delay = link.take_mean_delay(period);
        // A lossy link may be out of contact just now. A quiet one has no group in common with this core.
        if link.is_heard(parts.now) && !link.is_quiet() {
            let delays = link.peer_vitals().map(|vitals| vitals.delays).unwrap_or_default();
            let (node, takes_leaders) = (link.node(), link.takes_leaders());
            parts.slowness.witnesses.push(Witness { node, takes_leaders, delays, link_delay });
        }
    }
    let stats = parts.log.wal().stats();
    parts.slowness.measure(parts.now, stats.writes, stats.write_nanos);
    if !parts.settings.balance_leaders || !parts.slowness.judge(parts.now) {
        return;
    }
    let core = parts.core_id.0;
    if let Some(slow) = parts.slowness.verdict() {
        tracing::warn!(core, "this core is much slower than its peers, and gives them its leaders: {slow}");
        shed_leaders(parts, rafts);
    } else {
        tracing::info!(core, "this core keeps up with its peers again: leaders may come back");
        pulse_all(parts);
    }
}
