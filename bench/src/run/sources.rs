//! The active load sources: clients on the executors, or generator processes.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Result, bail};
use rustix::process::Signal;

use super::assignment::{Assignment, AssignmentSlot};
use crate::child::{self, Child};
use crate::cli::RunArgs;
use crate::load::endpoint::Endpoint;
use crate::load::job::GeneratorJob;
use crate::load::recorder::{LoadEvent, RunTotals, RunWindow};
use crate::load::{KEY_PREFIX, Workload};
use crate::progress::ProgressDisplay;
use crate::{clock, environment, signals};

const POLL: Duration = Duration::from_millis(10);
const TIMEOUT_NANOS: u64 = 15_000_000_000;

pub(crate) struct Sources {
    pub(super) workload: Workload,
    pub(super) window: RunWindow,
    pub(super) count: usize,
    clients: Option<(Arc<Assignment>, Receiver<LoadEvent>)>,
    /// Those that have not finished.
    generators: Vec<Child>,
}

/// The job of generators that load a server.
pub(super) fn job(arguments: &RunArgs, endpoint: Endpoint) -> GeneratorJob {
    GeneratorJob {
        endpoint,
        groups: None,
        prefix: KEY_PREFIX.to_owned(),
        workload: arguments.workload(),
        phase: 0.0,
        connections: arguments.load.connections as usize,
        timeout_nanos: TIMEOUT_NANOS,
        preload: false,
        cpu: arguments.load.generator_cpu.map(usize::from),
    }
}

/// The job of generators that load the benchmark's own nodes.
pub(crate) fn gateway_job(arguments: &RunArgs, gateway: SocketAddr) -> GeneratorJob {
    let (cluster, job) =
        (&arguments.cluster, job(arguments, Endpoint { address: gateway.to_string(), setup: Vec::new() }));
    let has_room =
        cluster.is_pinned() && (cluster.cores() + arguments.generators()) as usize <= environment::cores();
    GeneratorJob {
        groups: Some(cluster.groups),
        cpu: job.cpu.or(has_room.then_some(cluster.cores() as usize)),
        ..job
    }
}

/// Where the generators run, in words.
pub(super) fn placement(job: &GeneratorJob, arguments: &RunArgs) -> String {
    let pinned = job.cpu.map_or("not pinned".to_owned(), |cpu| format!("pinned starting at CPU {cpu}"));
    format!(
        "{}, {pinned}; each is a process with {} connections per node",
        arguments.generators(),
        job.connections
    )
}

/// Writes every key once if the workload reads, so that its reads find values.
pub(crate) fn preload(job: &GeneratorJob, progress: &ProgressDisplay) -> Result<RunTotals> {
    if job.workload.reads == 0.0 {
        return Ok(RunTotals::default());
    }
    progress.status("loading the keys");
    Ok(start_generator(&GeneratorJob { preload: true, ..job.clone() })?.1)
}

fn start_generator(job: &GeneratorJob) -> Result<(Child, RunTotals)> {
    let mut generator =
        Child::spawn("a load generator", Command::new(child::this_program()).arg("generator"), Signal::KILL)?;
    generator.send(job)?;
    // The generator has its own timeouts.
    loop {
        match generator.poll(POLL)? {
            Some(LoadEvent::Failed(reason)) => bail!(reason),
            Some(LoadEvent::Ready(totals)) => return Ok((generator, totals)),
            _ => signals::check()?,
        }
    }
}

fn wait_for_start(arguments: &RunArgs) -> Result<()> {
    while arguments.start_at.is_some_and(|at| clock::unix_seconds() < at) {
        signals::check()?;
        std::thread::sleep(POLL);
    }
    Ok(())
}

impl Sources {
    pub(super) fn clients(
        assignments: &AssignmentSlot,
        workload: Workload,
        arguments: &RunArgs,
    ) -> Result<Sources> {
        wait_for_start(arguments)?;
        let ((events, receiver), window) = (channel(), RunWindow::soon(&workload));
        let assignment = Arc::new(Assignment { workload, window, stop: false.into(), events });
        assignments.issue(Arc::clone(&assignment));
        let count = arguments.cluster.cores() as usize;
        Ok(Sources { workload, window, count, clients: Some((assignment, receiver)), generators: Vec::new() })
    }

    pub(crate) fn generators(job: &GeneratorJob, workload: Workload, arguments: &RunArgs) -> Result<Sources> {
        let count = arguments.generators().min(workload.clients);
        let share = |number: u32| GeneratorJob {
            workload: workload.share(number, count),
            phase: f64::from(number) / f64::from(count),
            cpu: job.cpu.map(|first| first + number as usize),
            ..job.clone()
        };
        let mut generators =
            (0..count).map(|number| Ok(start_generator(&share(number))?.0)).collect::<Result<Vec<_>>>()?;
        wait_for_start(arguments)?;
        let window = RunWindow::soon(&workload);
        generators.iter_mut().try_for_each(|generator| generator.send(&window))?;
        Ok(Sources { workload, window, count: generators.len(), clients: None, generators })
    }

    /// Waits briefly and returns any new events.
    pub(super) fn poll(&mut self) -> Result<Vec<LoadEvent>> {
        std::thread::sleep(POLL);
        let mut events: Vec<LoadEvent> =
            self.clients.iter().flat_map(|(_, events)| events.try_iter()).collect();
        for generator in std::mem::take(&mut self.generators) {
            let event = generator.poll(Duration::ZERO)?;
            if !matches!(event, Some(LoadEvent::Done(_))) {
                self.generators.push(generator);
            }
            events.extend(event);
        }
        Ok(events)
    }

    /// Ends the load early; the sources still report.
    pub(super) fn stop(&mut self) {
        self.clients.iter().for_each(|(assignment, _)| assignment.stop.store(true, Ordering::Relaxed));
        self.generators.iter_mut().for_each(Child::close_input);
    }
}
