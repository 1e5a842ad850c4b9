//! One fault after another, while an operator works regardless. Commands may fail, but the cluster must finish what it has accepted.

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use anyhow::Result;

use super::run::{Run, schedule};
use crate::faults::inject;
use crate::operator::Operator;
use crate::options::{Operation, Options, name};
use crate::report::{count, lock, now, say, seconds, sleep_ms};
use crate::sandbox::Sandbox;

pub(super) fn run(options: &'static Options, sandbox: &'static Sandbox) -> Result<()> {
    let mut run = Run::start(options, sandbox, &options.binary)?;
    run.start_remaining_workloads()?;
    let (mut operator, operator_lock) = (Operator::new(run.cluster.admin.fork()), Mutex::new(()));
    std::thread::scope(|threads| {
        let (_lasts, ended) = channel();
        threads.spawn(|| operate(&mut operator, &operator_lock, ended));
        inject_all(&mut run, &operator_lock)
    })?;
    run.operator = operator;
    run.finish()
}

fn inject_all(run: &mut Run, operator_lock: &Mutex<()>) -> Result<()> {
    let options = run.cluster.options;
    for fault in schedule(&options.faults, Duration::from_secs(options.seconds), run.cluster.rng.fork()) {
        sleep_ms(run.cluster.rng.u64(100..2500));
        run.cluster.check_alive();
        let begun = now();
        let what = inject(fault, &mut run.cluster, operator_lock)?;
        let healed = now();
        count("faults", &name(fault));
        let line = format!("{} for {:.1} s: {what}", name(fault), seconds(healed - begun));
        // Mostly the next fault waits until all is well.
        if run.cluster.chance(75) {
            run.wait_for_service();
            say(format_args!("{line}; all was well {:.1} s later", seconds(now() - healed)));
        } else {
            say(line);
        }
    }
    Ok(())
}

fn operate(operator: &mut Operator, operator_lock: &Mutex<()>, ended: Receiver<()>) {
    let operations = &operator.admin.options.operations;
    while ended.recv_timeout(Duration::from_millis(operator.admin.rng.u64(200..1500)))
        == Err(RecvTimeoutError::Timeout)
    {
        let Some(&operation) = operator.admin.rng.choice(operations) else { return };
        let wait = if operation == Operation::Backup { 4 } else { 2 * operator.admin.rng.u32(..3) };
        let _turn = lock(operator_lock);
        // Its outcome is counted.
        _ = operator.perform(operation, &format!("--wait {wait}"));
    }
}
