//! Shows that the checks find violations: a client reads stale data, and another changes keys behind the workloads' backs.

use anyhow::{Result, ensure};

use super::run::Run;
use crate::options::Options;
use crate::report::{retry, say};
use crate::sandbox::Sandbox;

/// The checks that must fail, in alphabetical order.
pub(super) const CHECKS: [&str; 4] = ["expiry", "ledgers", "queues", "registers"];

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let mut run = Run::start(options, sandbox, &options.binary)?;
    run.start_remaining_workloads()?;
    run.wait_for_answers();
    let time = options.long_patience();
    let (mut writer, mut reader) = (run.cluster.client("control"), run.cluster.client("control"));
    let (id, cut_off) = (run.cluster.hosts[0].node.id, run.cluster.hosts[0].address());
    run.cluster.admin.run(&format!("node drain {id} {}", run.cluster.admin.wait()))?;
    run.cluster.isolate(&[0])?;
    retry(time, || {
        ensure!(
            run.registers.read_stale(&mut writer, &mut reader, cut_off),
            "node {id} gives no stale answer"
        );
        Ok(())
    })?;
    run.cluster.heal()?;
    run.wait_for_service();
    say("the violations that follow are intended");
    // Each fails until its workload has achieved something to undo.
    retry(time, || run.ledgers.sabotage(&mut writer))?;
    retry(time, || run.queues.sabotage(&mut writer))?;
    retry(time, || run.expiry.sabotage(&mut writer))?;
    run.load.stop()?;
    run.load.check();
    run.cluster.shut_down();
    Ok(())
}
