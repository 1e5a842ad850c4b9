//! Shows that the checks find violations: a client reads stale data, and another changes keys behind the workloads' backs.

use anyhow::{Result, ensure};

use super::run::Run;
use crate::options::Options;
use crate::report::{require, retry, say};
use crate::sandbox::Sandbox;
use crate::workloads::Registers;

/// The checks that must fail, in alphabetical order.
pub(super) fn checks(options: &Options) -> &'static [&'static str] {
    match options.has_rows() {
        true if options.transactions => &["recoveries", "transactions"],
        true => &["batches", "counters", "feeds", "ledgers", "loads", "queues", "recoveries", "spans"],
        false => &["expiry", "ledgers", "queues", "registers"],
    }
}

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let mut run = Run::start(options, sandbox, &options.binary)?;
    run.start_remaining_workloads()?;
    run.wait_for_answers();
    if let Some(registers) = run.registers.clone() {
        read_stale(&mut run, &registers)?;
    }
    say("the violations that follow are intended");
    let mut client = run.cluster.client("control");
    run.load.each(|workload| retry(options.long_patience(), || workload.sabotage(&mut client)))?;
    run.load.stop()?;
    run.load.check();
    // A recovery that had done the same would not pass either.
    require("recoveries", run.load.each(|workload| workload.resume(&mut client, &|_| u64::MAX)));
    run.cluster.shut_down();
    Ok(())
}

fn read_stale(run: &mut Run, registers: &Registers) -> Result<()> {
    let time = run.cluster.options.long_patience();
    let (mut writer, mut reader) = (run.cluster.client("control"), run.cluster.client("control"));
    let (id, cut_off) = (run.cluster.hosts[0].node.id, run.cluster.hosts[0].address());
    run.cluster.admin.run(&format!("node drain {id} {}", run.cluster.admin.wait()))?;
    run.cluster.isolate(&[0])?;
    retry(time, || {
        ensure!(registers.read_stale(&mut writer, &mut reader, cut_off), "node {id} gives no stale answer");
        Ok(())
    })?;
    run.cluster.heal()?;
    run.wait_for_service();
    Ok(())
}
