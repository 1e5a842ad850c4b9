//! One fault after another, while an operator works regardless. Commands may fail, but the cluster must finish what it has accepted.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;

use super::run::{Run, schedule};
use crate::faults::inject;
use crate::operator::Operator;
use crate::options::{Operation, Options, name};
use crate::report::{count, counted, lock, now, require, say, seconds, should_stop, sleep_ms};
use crate::sandbox::Sandbox;

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let mut run = Run::start(options, sandbox, &options.binary)?;
    run.start_remaining_workloads()?;
    let (operator, rng) = (Mutex::new(Operator::new(run.cluster.admin.fork())), run.cluster.rng.fork());
    std::thread::scope(|threads| {
        let (_lasts, ended) = channel();
        threads.spawn(|| operate(&operator, rng, ended));
        inject_all(&mut run, &operator)
    })?;
    run.operator.backups.append(&mut lock(&operator).backups);
    run.finish()
}

fn inject_all(run: &mut Run, operator: &Mutex<Operator>) -> Result<()> {
    let options = run.cluster.options;
    let mut rng = run.cluster.rng.fork();
    let timed = schedule(&options.faults, Duration::from_secs(options.seconds), rng.fork());
    let lacks_recoveries = |_: &_| counted("recoveries", "done") < options.recoveries && !should_stop();
    let further = std::iter::from_fn(|| rng.choice(&options.faults).copied()).take_while(lacks_recoveries);
    for fault in timed.chain(further) {
        sleep_ms(run.cluster.rng.u64(100..2500));
        run.cluster.check_alive();
        let begun = now();
        let what = inject(fault, &mut run.cluster, operator, &run.load)?;
        let healed = now();
        count("faults", &name(fault));
        let line = format!("{} for {:.1} s: {what}", name(fault), seconds(healed - begun));
        // Mostly the next fault waits until all is well.
        if run.cluster.chance(75) {
            run.wait_for_service();
            say(format_args!("{line}; all was well {:.1} s later", seconds(now() - healed)));
            if run.cluster.chance(10) {
                let _operator = lock(operator);
                require("placement", run.cluster.wait_for_arrival());
            }
        } else {
            say(line);
        }
    }
    Ok(())
}

fn operate(operator: &Mutex<Operator>, mut rng: Rng, ended: Receiver<()>) {
    let options = lock(operator).admin.options;
    while ended.recv_timeout(Duration::from_millis(rng.u64(200..1500))) == Err(RecvTimeoutError::Timeout) {
        let Some(&operation) = rng.choice(&options.operations) else { return };
        let wait = if operation == Operation::Backup { 4 } else { 2 * rng.u32(..3) };
        // Its outcome is counted.
        _ = lock(operator).perform(operation, &format!("--wait {wait}"));
    }
}
