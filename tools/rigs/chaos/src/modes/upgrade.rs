//! A rolling upgrade with detours: nodes change between the two binaries, roll back, and finally raise the feature level.
//!
//! Meanwhile both binaries apply the same random commands and send each other snapshots, and their digests must be equal.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use super::run::{Run, schedule};
use crate::options::{Operation, Options};
use crate::report::{require, say, should_stop, sleep_ms, violation};
use crate::sandbox::Sandbox;
use crate::workloads::check_cheap_requests;

const CHECK: &str = "the upgrade";

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let (old, new) = (options.old.as_deref().context("the mode `upgrade` needs --old")?, &*options.binary);
    let mut run = Run::start(options, sandbox, old)?;
    let (old_level, _) = run.cluster.levels(0)?;
    run.operate(Operation::Split);
    compare(&mut run, "all old");

    // The first node of this order stays new and the last stays old, so the cluster stays mixed.
    let order = run.cluster.shuffled();
    restart(&mut run, order[0], new);
    let (_, new_level) = run.cluster.levels(order[0])?;
    if new_level > old_level {
        let answer = run.cluster.admin.run("cluster upgrade")?;
        if answer.code != Some(5) {
            violation(CHECK, format_args!("with old nodes, {answer}"));
        }
    }
    let time = Duration::from_secs(options.seconds);
    for (turn, operation) in schedule(&options.operations, time, run.cluster.rng.fork()).enumerate() {
        run.operator.admin.binary = run.cluster.one_of(&[old, new]).to_owned();
        run.operate(operation);
        sleep_ms(run.cluster.rng.u64(500..2000));
        if turn % 3 == 2 {
            // Later commands could wipe out a difference, so the replicas are compared often.
            compare(&mut run, "mixed");
            let at = run.cluster.one_of(&order[1..order.len() - 1]);
            let other = if run.cluster.hosts[at].binary == old { new } else { old };
            restart(&mut run, at, other);
        }
    }
    run.operator.admin.binary = new.to_owned();
    compare(&mut run, "mixed");
    restart_all(&mut run, old, "rolled back");
    restart_all(&mut run, new, "all new");
    if !should_stop() {
        let raised = raise_level(&mut run, new_level, (new_level > old_level).then_some(old));
        require(CHECK, raised);
        run.start_remaining_workloads()?;
        for operation in schedule(&options.operations, Duration::ZERO, run.cluster.rng.fork()) {
            run.operate(operation);
        }
        if !options.has_rows() {
            let mut client = run.cluster.client("cheap requests");
            require("cheap requests", run.load.paused(|| check_cheap_requests(&mut client)));
        }
    }
    run.finish()
}

fn restart_all(run: &mut Run, binary: &Path, stage: &str) {
    for at in run.cluster.shuffled() {
        if run.cluster.hosts[at].binary != binary {
            restart(run, at, binary);
        }
    }
    compare(run, stage);
}

/// After SIGKILL, the new process replays more of what the other binary has logged.
fn restart(run: &mut Run, at: usize, binary: &Path) {
    if should_stop() {
        return;
    }
    let is_gentle = run.cluster.chance(60);
    let host = &mut run.cluster.hosts[at];
    let status = host.stop(if is_gentle { Signal::TERM } else { Signal::KILL });
    if is_gentle && !status.is_some_and(|status| status.success()) {
        violation(CHECK, format_args!("node {} stopped with {status:?}:\n{}", host.node.id, host.log_tail()));
    }
    host.binary = binary.to_owned();
    host.start();
    say(format_args!("node {} runs {}", host.node.id, run.cluster.options.program(binary).display()));
    wait_until_healthy(run);
}

fn wait_until_healthy(run: &mut Run) {
    run.wait_for_service();
    let time = run.cluster.options.long_patience();
    require(CHECK, run.cluster.wait_for(time, |cluster| cluster.admin.run("status")?.success()));
}

/// An old node gives a digest only of its present state, so the load pauses.
fn compare(run: &mut Run, stage: &str) {
    if !should_stop() {
        run.load.paused(|| run.cluster.compare_digests(stage));
    }
}

/// Afterwards, the `outdated` binary must refuse a node's directory.
pub(super) fn raise_level(run: &mut Run, level: u64, outdated: Option<&Path>) -> Result<()> {
    let (cluster, time) = (&mut run.cluster, run.operator.admin.options.long_patience());
    cluster.wait_for(time, |cluster| cluster.admin.run("cluster upgrade")?.success())?;
    for at in cluster.all() {
        let (reached, _) = cluster.levels(at)?;
        ensure!(reached == level, "node {} is at level {reached}, not {level}", cluster.hosts[at].node.id);
    }
    say(format_args!("the cluster is at feature level {level}"));
    let Some(outdated) = outdated else { return Ok(()) };
    let at = cluster.any();
    let host = &mut cluster.hosts[at];
    host.stop(Signal::KILL);
    let current = std::mem::replace(&mut host.binary, outdated.to_owned());
    host.start();
    let status = host.wait_end();
    host.stop(Signal::KILL);
    host.binary = current;
    host.start();
    wait_until_healthy(run);
    let status = status.context("the old binary runs at the raised level")?;
    ensure!(status.code() == Some(3), "at the raised level, the old binary ends with {status}, not 3");
    Ok(())
}
