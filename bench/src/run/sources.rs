//! The active load sources: clients in this process, or generator processes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use anyhow::{Result, bail};

use super::assignment::Assignment;
use super::placement::Placement;
use crate::child::Child;
use crate::cli::RunArgs;
use crate::hosts::{self, Host};
use crate::load::endpoint::Endpoint;
use crate::load::job::GeneratorJob;
use crate::load::recorder::{LoadEvent, RunTotals, RunWindow};
use crate::load::{KeyDistribution, Workload, WriteKind};
use crate::progress::ProgressDisplay;
use crate::{clock, environment, signals};

const POLL: Duration = Duration::from_millis(10);
pub(super) const GATEWAY_NOTE: &str = "generators reach the nodes through a minimal Redis-protocol gateway; --on dev has the real Redis frontend";

pub(crate) struct Sources {
    pub(super) workload: Workload,
    pub(super) window: RunWindow,
    pub(super) count: usize,
    /// The run ends early once this many requests have completed.
    pub(super) requests: Option<u64>,
    /// Or once every log has made this many turns.
    pub(super) turns: Option<u32>,
    clients: Option<(Arc<Assignment>, Receiver<LoadEvent>)>,
    /// Those that have not finished.
    generators: Vec<Child>,
}

/// The job of generators that load the benchmark's own nodes.
pub(crate) fn gateway_job(arguments: &RunArgs, gateway: SocketAddr) -> GeneratorJob {
    let (cluster, job) =
        (&arguments.cluster, GeneratorJob::new(arguments, Endpoint::plain(gateway.to_string())));
    let first_free = cluster.pin_from + cluster.cores() as usize;
    let has_room = !cluster.has_hosts
        && cluster.is_pinned()
        && first_free + arguments.generators() as usize <= environment::cores();
    GeneratorJob { groups: Some(cluster.groups), cpu: job.cpu.or(has_room.then_some(first_free)), ..job }
}

/// Where the generators run, in words.
pub(super) fn placement(job: &GeneratorJob, arguments: &RunArgs) -> String {
    let pinned = job.cpu.map_or("not pinned".to_owned(), |cpu| format!("pinned starting at CPU {cpu}"));
    let hosts: Vec<&str> = arguments.load_hosts().iter().map(|host| host.name.as_str()).collect();
    let on = if hosts.is_empty() { String::new() } else { format!(" on {}", hosts.join(", ")) };
    format!(
        "{}{on}, {pinned}; each is a process with {} connections per node",
        arguments.generators(),
        job.connections
    )
}

/// Writes every key once if the workload reads, so that its reads find values.
pub(crate) fn preload(
    job: &GeneratorJob,
    arguments: &RunArgs,
    progress: &ProgressDisplay,
) -> Result<RunTotals> {
    if !arguments.preloads() {
        return Ok(RunTotals::default());
    }
    progress.status("loading the keys");
    let hosts = hosts::connect(arguments.load_hosts(), &arguments.hosts)?;
    Ok(start_generator(&hosts[0], &GeneratorJob { preload: true, ..job.clone() })?.1)
}

fn start_generator(host: &Host, job: &GeneratorJob) -> Result<(Child, RunTotals)> {
    let mut generator = host.spawn("a load generator", vec!["generator".to_owned()])?;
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

fn divide(clients: u32, weights: &[u64]) -> Vec<u32> {
    let all = weights.iter().sum::<u64>().max(1);
    let up_to = |node: usize| (u64::from(clients) * weights[..node].iter().sum::<u64>()).div_ceil(all) as u32;
    (0..weights.len()).map(|node| up_to(node + 1) - up_to(node)).collect()
}

impl Sources {
    /// Clients in this process, which report as `count` sources. `weights` says how those on the executors are divided among the nodes.
    pub(super) fn clients(
        start: impl FnOnce(Arc<Assignment>),
        count: usize,
        weights: &[u64],
        workload: Workload,
        arguments: &RunArgs,
    ) -> Result<Sources> {
        wait_for_start(arguments)?;
        let ((events, receiver), window) = (channel(), RunWindow::soon(&workload));
        let assignment = Arc::new(Assignment {
            workload,
            clients_by_node: divide(workload.clients, weights),
            window,
            stop: false.into(),
            events,
        });
        start(Arc::clone(&assignment));
        Ok(Sources {
            workload,
            window,
            count,
            requests: arguments.requests,
            turns: arguments.turns,
            clients: Some((assignment, receiver)),
            generators: Vec::new(),
        })
    }

    pub(crate) fn generators(job: &GeneratorJob, workload: Workload, arguments: &RunArgs) -> Result<Sources> {
        let count = arguments.generators().min(workload.clients);
        let hosts = hosts::connect(arguments.load_hosts(), &arguments.hosts)?;
        let start = |number: u32| {
            let (host, before) = (&hosts[number as usize % hosts.len()], number as usize / hosts.len());
            let (workload, cpu) = (workload.share(number, count), job.cpu.map(|first| first + before));
            Ok(start_generator(
                host,
                &GeneratorJob { workload, number, generators: count, cpu, ..job.clone() },
            )?
            .0)
        };
        let mut generators = (0..count).map(start).collect::<Result<Vec<_>>>()?;
        wait_for_start(arguments)?;
        let on_the_way = hosts.iter().map(Host::round_trip).max().unwrap_or(0);
        let window = RunWindow::soon(&workload).shifted(2 * on_the_way as i64);
        for generator in &mut generators {
            generator.send(&window.shifted(generator.clock_offset()))?;
        }
        Ok(Sources {
            workload,
            window,
            count: generators.len(),
            requests: arguments.requests,
            turns: arguments.turns,
            clients: None,
            generators,
        })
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

/// Clients on the executors cannot follow a key to another node, so they would even out any load.
pub(super) fn needs_generators(arguments: &RunArgs, workload: Workload) -> bool {
    let (load, is_uniform) = (&arguments.load, workload.keys == KeyDistribution::Uniform);
    let is_plain = is_uniform && workload.writes == WriteKind::Update && workload.rate.is_none();
    !is_plain
        || load.limit.is_some()
        || load.generators.is_some()
        || Placement::of(&arguments.cluster).is_partial()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_clients_go_to_nodes_that_lead() {
        assert_eq!(divide(1024, &[0, 1, 0]), [0, 1024, 0]);
        assert_eq!(divide(1024, &[342, 341, 341]), [342, 341, 341]);
        assert_eq!(divide(1, &[2, 1, 1]), [1, 0, 0]);
    }
}
