//! The closed-loop clients of a program that embeds the library: tokio tasks that await one call after another.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use logdrive::api::{Answer, Error};
use logdrive::kv::Reply;
use logdrive::runtime::GroupClient;
use logdrive_catalog::RangeClient;
use logdrive_shard::GroupId;
use tokio::runtime::Runtime;

use super::assignment::Assignment;
use super::node::{BenchNode, leader_indexes};
use crate::cli::RunArgs;
use crate::load::recorder::{LoadEvent, Recorder, RunTotals};
use crate::load::{ClientKind, ReadMode, Sampler};
use crate::machine::{self, MachineKind, Requests};
use crate::payload::Payloads;
use crate::{clock, environment};

/// The deadline of each call.
const PATIENCE: Duration = Duration::from_secs(10);
/// The interval between checks for a stop request.
const TICK: Duration = Duration::from_millis(50);

thread_local! {
    /// This worker's number, which selects its [`Tally`].
    static WORKER: Cell<usize> = const { Cell::new(0) };
}

pub(super) struct TaskClients {
    runtime: Runtime,
    pub(super) threads: usize,
}

/// What the tasks of one run share.
struct SharedRun {
    assignment: Arc<Assignment>,
    kind: ClientKind,
    groups: u64,
    /// Whether a read must find a value.
    checks_reads: bool,
    /// By node.
    clients: Vec<GroupClient>,
    ranges: Vec<RangeClient>,
    /// The index of each group's leader when the run began.
    leaders: Vec<usize>,
    /// One for each worker, so that they do not wait for each other.
    tallies: Vec<Mutex<Tally>>,
}

#[repr(align(128))]
struct Tally {
    sampler: Sampler,
    payloads: Payloads,
    requests: Requests,
    recorder: Recorder,
    totals: RunTotals,
}

struct Call {
    group: GroupId,
    key: u64,
    is_read: bool,
    payload: Vec<u8>,
}

impl TaskClients {
    pub(super) fn new(arguments: &RunArgs) -> Result<TaskClients> {
        let (threads, started) =
            (arguments.load.client_threads.map_or(environment::cores(), usize::from), AtomicUsize::new(0));
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(threads)
            .thread_name("bench-clients")
            .on_thread_start(move || WORKER.set(started.fetch_add(1, Ordering::Relaxed) % threads))
            .enable_time()
            .build()
            .context("cannot start the clients' threads: lower --client-threads")?;
        Ok(TaskClients { runtime, threads })
    }

    /// Starts a run. Each worker thread reports as one source.
    pub(super) fn start(&self, assignment: Arc<Assignment>, nodes: &[BenchNode], arguments: &RunArgs) {
        let (workload, groups) = (assignment.workload, arguments.cluster.groups);
        let tally = |worker: usize| {
            let (share, events) =
                (workload.share(worker as u32, self.threads as u32), assignment.events.clone());
            Mutex::new(Tally {
                // Each round of a cluster draws other keys.
                sampler: Sampler::new(&crate::load::Workload {
                    seed: share.seed ^ assignment.window.start,
                    ..share
                }),
                payloads: Payloads::new(share.seed, worker as u16, workload.value.max as usize),
                requests: Requests::new(arguments.machine()),
                recorder: Recorder::new(assignment.window, move |event| _ = events.send(event)),
                totals: RunTotals::default(),
            })
        };
        let run = Arc::new(SharedRun {
            kind: arguments.load.client,
            groups,
            checks_reads: arguments.machine() == MachineKind::Kv && workload.read_policy != ReadMode::Local,
            clients: nodes.iter().map(|node| node.engine.client(GroupId(1))).collect(),
            ranges: nodes.iter().filter_map(|node| node.ranges.clone()).collect(),
            leaders: leader_indexes(nodes, groups),
            tallies: (0..self.threads).map(tally).collect(),
            assignment,
        });
        self.runtime.spawn(run.supervise());
    }
}

fn lock(tally: &Mutex<Tally>) -> MutexGuard<'_, Tally> {
    tally.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedRun {
    async fn supervise(self: Arc<SharedRun>) {
        let Assignment { workload, window, stop, .. } = &*self.assignment;
        tokio::time::sleep(Duration::from_nanos(window.start.saturating_sub(clock::shared_nanos()))).await;
        let client = |number| tokio::spawn(Arc::clone(&self).client(number % self.clients.len()));
        let clients: Vec<_> = (0..workload.clients as usize).map(client).collect();
        for client in clients {
            while !client.is_finished() {
                tokio::time::sleep(TICK).await;
                for mut tally in self.tallies.iter().map(lock) {
                    let now = clock::shared_nanos();
                    if stop.load(Ordering::Relaxed) {
                        tally.recorder.stop(now);
                    }
                    tally.recorder.at(now);
                }
            }
        }
        for mut tally in self.tallies.iter().map(lock) {
            let totals = tally.totals;
            tally.recorder.finish(totals);
        }
    }

    /// A client on the node with this index. It sends its first request even if it has stalled through the whole window.
    async fn client(self: Arc<SharedRun>, node: usize) {
        let (mut started, mut call) = (clock::shared_nanos(), self.draw(&mut self.tally(), None));
        loop {
            let is_read = call.is_read;
            let (result, now) = (self.send(node, call).await, clock::shared_nanos());
            let (pause, is_inside);
            {
                let mut tally = self.tally();
                is_inside = now < tally.recorder.window.end;
                pause = match self.record(&mut tally, &result, is_read, started, now) {
                    Ok(pause) => pause,
                    Err(reason) => return drop(self.assignment.events.send(LoadEvent::Failed(reason))),
                };
                if pause.is_some() && !is_inside {
                    let Tally { recorder, totals, .. } = &mut *tally;
                    recorder.give_up(started, now, is_read, totals);
                }
                // As with ports, a retry takes a new key, and its latency counts from the first attempt.
                call = self.draw(&mut tally, pause.map(|_| is_read));
            }
            match pause {
                _ if !is_inside => return,
                Some(pause) => tokio::time::sleep(pause).await,
                None => started = now,
            }
        }
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        lock(&self.tallies[WORKER.get()])
    }

    fn draw(&self, tally: &mut Tally, is_read: Option<bool>) -> Call {
        let Tally { sampler, payloads, requests, .. } = tally;
        let (group, number) = machine::place(sampler.key(), self.groups);
        let key = if self.kind == ClientKind::Key { machine::key_in_range(group, number) } else { number };
        let is_read = is_read.unwrap_or_else(|| sampler.is_read());
        let payload = match is_read {
            true => requests.read(key),
            false => requests.write(key, &payloads.next()[..sampler.value_bytes() as usize]),
        };
        Call { group, key, is_read, payload: payload.to_vec() }
    }

    async fn send(&self, node: usize, Call { group, key, is_read, payload }: Call) -> Result<Answer, Error> {
        let (policy, deadline) =
            (self.assignment.workload.read_policy.for_engine(), clock::deadline(PATIENCE));
        if self.kind == ClientKind::Key {
            let key = key.to_be_bytes();
            let client = self.ranges[node].for_key(&key);
            let result = match is_read {
                true => client.read_by(policy, payload, deadline).await,
                false => client.propose_by(payload, deadline).await,
            };
            return result.map_err(|failure| failure.error);
        }
        let node = if self.kind == ClientKind::Leader { self.leaders[group.0 as usize - 1] } else { node };
        let client = self.clients[node].for_group(group);
        match is_read {
            true => client.read_by(policy, payload, deadline).await,
            false => client.propose_by(payload, deadline).await,
        }
    }

    /// Returns the pause before a retry, if one is needed, or why the run must end.
    fn record(
        &self,
        tally: &mut Tally,
        result: &Result<Answer, Error>,
        is_read: bool,
        started: u64,
        now: u64,
    ) -> Result<Option<Duration>, String> {
        let answer = match result {
            Ok(answer) => answer,
            Err(error) => return tally.totals.refused.count(*error).map(Some),
        };
        if is_read && self.checks_reads && !matches!(Reply::decode(&answer.reply), Ok(Reply::Value(_))) {
            return Err(format!("group {} has no value for a key that was written", answer.group));
        }
        let (is_inside, slice) = (now < tally.recorder.window.end, tally.recorder.at(now));
        slice.completed += u64::from(is_inside);
        slice.record(now.saturating_sub(started), is_read);
        tally.totals.acknowledged += u64::from(!is_read);
        Ok(None)
    }
}
