//! What remains to do when a network fault ends.

use crate::clock::MILLISECOND;
use crate::cluster::active_faults::ActiveFaults;
use crate::cluster::network::Network;
use crate::cluster::timeline::Timeline;

pub(super) fn reset_disturbed_connections(
    timeline: &mut Timeline,
    network: &mut Network,
    faults: &mut ActiveFaults,
) {
    for connection in 0..network.connections().len() {
        if network.connections()[connection].is_disturbed {
            let notice = [(); 2].map(|()| faults.random().below(50 * MILLISECOND));
            network.reset(timeline, connection, notice);
        }
    }
}
