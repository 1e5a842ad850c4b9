//! The faults. Each one ends before it returns, and describes what it has done.

mod disks;
mod files;
mod members;
mod memory;
mod network;
mod processes;

use anyhow::Result;

use crate::cluster::Cluster;
use crate::options::Fault;

/// `operator_lock` keeps the operator from giving commands.
pub(crate) fn inject(
    fault: Fault,
    cluster: &mut Cluster,
    operator_lock: &std::sync::Mutex<()>,
) -> Result<String> {
    match fault {
        Fault::Kill => Ok(processes::kill(cluster)),
        Fault::KillAll => Ok(processes::kill_all(cluster)),
        Fault::Stop => Ok(processes::stop(cluster)),
        Fault::Partition => network::partition(cluster),
        Fault::OneWay => network::one_way(cluster),
        Fault::Ring => network::ring(cluster),
        Fault::Loss => network::loss(cluster),
        Fault::Flap => network::flap(cluster),
        Fault::Rejoin => network::rejoin(cluster),
        Fault::FullDisk => Ok(disks::fill(cluster)),
        Fault::Power => Ok(disks::power(cluster)),
        Fault::DeadDisk => Ok(disks::die(cluster)),
        Fault::Limbo => disks::limbo(cluster),
        Fault::Lag => disks::lag(cluster),
        Fault::Files => files::delete(cluster, operator_lock),
        Fault::Drain => members::drain(cluster),
        Fault::Replace => members::replace(cluster, operator_lock),
        Fault::FullMemory => memory::fill(cluster, memory::Filler::Strings),
        Fault::Copies => memory::fill(cluster, memory::Filler::Copies),
    }
}
