//! The faults. Each one ends before it returns, and describes what it has done.

mod aside;
mod disks;
mod files;
mod journal;
mod layout;
mod members;
mod memory;
mod network;
mod processes;
mod recovery;

use std::sync::Mutex;

use anyhow::{Context, Result};

pub(crate) use self::memory::delete_filler;
use crate::cluster::{Cluster, Host};
use crate::operator::Operator;
use crate::options::Fault;
use crate::report::{lock, require};
use crate::workloads::Load;

/// A fault locks the `operator` to keep it from giving commands.
pub(crate) fn inject(
    fault: Fault,
    cluster: &mut Cluster,
    operator: &Mutex<Operator>,
    load: &Load,
) -> Result<String> {
    let recover = |cluster: &mut Cluster, cause: recovery::Cause| {
        by_hand("recoveries", cluster, operator, |cluster, operator| {
            recovery::run(cluster, operator, load, cause)
        })
    };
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
        Fault::Power => disks::power(cluster, load),
        Fault::DeadDisk => Ok(disks::die(cluster)),
        Fault::Limbo => disks::limbo(cluster),
        Fault::Lag => disks::lag(cluster),
        Fault::Files => files::delete(cluster, operator),
        Fault::Drain => members::drain(cluster),
        Fault::Replace => members::replace(cluster, operator),
        Fault::Settings => {
            require("settings", cluster.change_settings()).context("the settings did not change")
        }
        Fault::FullMemory => memory::fill(cluster, memory::Filler::Strings),
        Fault::Copies => memory::fill(cluster, memory::Filler::Copies),
        Fault::Cores => layout::change(cluster, Host::change_cores),
        Fault::Drives => layout::change(cluster, Host::change_drives),
        Fault::Folder => {
            by_hand("copied folders", cluster, operator, |cluster, _| layout::copy_folder(cluster))
        }
        Fault::Journal => {
            by_hand("damaged journals", cluster, operator, |cluster, _| journal::damage(cluster, load))
        }
        Fault::Majority => recover(cluster, recovery::lose_majority),
        Fault::StaleSurvivor => recover(cluster, recovery::leave_stale_survivor),
        Fault::PendingMerges => recover(cluster, recovery::interrupt_merges),
        Fault::GiveUp => recover(cluster, recovery::stop_range),
    }
}

/// Runs a fault that must know where the ranges are: on a repaired cluster, where nothing else moves them. Afterwards each gets
/// its replicas back. An error is a violation of `check`, and ends the run.
fn by_hand(
    check: &'static str,
    cluster: &mut Cluster,
    operator: &Mutex<Operator>,
    fault: impl FnOnce(&mut Cluster, &mut Operator) -> Result<String>,
) -> Result<String> {
    let mut operator = lock(operator);
    cluster.wait_for_repairs();
    let result = cluster.insist("rebalance --pause").and_then(|_| {
        cluster.wait_for_operations();
        let what = fault(cluster, &mut operator)?;
        cluster.insist("rebalance --unpause")?;
        cluster.wait_for_arrival()?;
        Ok(what)
    });
    require(check, result).context("the fault could not be ended")
}
