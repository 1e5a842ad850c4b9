//! Planned operations on a healthy cluster. The clients report every error but MOVED, and every unknown outcome, as a violation.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::run::{Run, schedule};
use crate::cluster::Cluster;
use crate::options::{Operation, Options};
use crate::report::{count, require, say, sleep_ms};
use crate::sandbox::Sandbox;

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let mut run = Run::start(options, sandbox, &options.binary)?;
    run.start_remaining_workloads()?;
    // Moves and merges hold requests, which is where errors come from.
    let mut operations = options.operations.clone();
    operations
        .extend(options.operations.iter().filter(|it| matches!(it, Operation::Move | Operation::Merge)));
    for operation in schedule(&operations, Duration::from_secs(options.seconds), run.cluster.rng.fork()) {
        sleep_ms(run.cluster.rng.u64(100..600));
        match operation {
            Operation::Restart => _ = require("planned operations", restart(&mut run.cluster)),
            Operation::Settings => {
                require("settings", run.cluster.change_settings()).into_iter().for_each(say)
            }
            _ => run.operate(operation),
        }
    }
    run.finish()
}

/// A closed connection tells a client nothing, so the node first leaves the clients' list, as it would leave a load balancer.
fn restart(cluster: &mut Cluster) -> Result<()> {
    let (at, wait, time) = (cluster.any(), cluster.admin.wait(), cluster.options.long_patience());
    let (id, address) = (cluster.hosts[at].node.id, cluster.hosts[at].address());
    cluster.admin.run_at(address, &format!("node drain {id} {wait}"))?.success()?;
    cluster.admin.run_at(address, &format!("node can-stop {wait}"))?.success()?;
    cluster.directory.withdraw(id);
    let status = cluster.hosts[at].stop(Signal::TERM);
    if cluster.options.has_rows() {
        cluster.hosts[at].change_cores();
        cluster.hosts[at].change_drives();
        cluster.configure(at)?;
    }
    cluster.hosts[at].start();
    cluster.directory.add(id, address);
    ensure!(status.is_some_and(|status| status.success()), "node {id} stopped with {status:?}");
    cluster.wait_for(time, |cluster| cluster.admin.run("status")?.success()).context("after a restart")?;
    count("restart", "done");
    say(format_args!("node {id} was drained and restarted"));
    Ok(())
}
