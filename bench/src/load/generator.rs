//! The load generator. It is a separate process, so that it keeps sending when the nodes stall.
//!
//! The parent sends a [`GeneratorJob`], gets [`LoadEvent::Ready`], sends a [`RunWindow`] and then reads events. Closing the pipe stops the load early.

use std::collections::VecDeque;
use std::num::NonZeroU64;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;

use anyhow::{Context, Result, ensure};
use rustix::thread::CpuSet;

use super::client::ClusterClient;
use super::database::runtime;
use super::driver::Driver;
use super::job::GeneratorJob;
use super::recorder::{LoadEvent, Recorder, RunWindow, Slice};
use super::request::{LoadRequest, Operation};
use super::requests::RequestMix;
use super::script::Step;
use super::scripted::ScriptClient;
use super::{DATA_BYTES_MAX, Workload};
use crate::usage::ProcessCpu;
use crate::{child, clock};

/// Requests started before the generator looks for replies again.
const BURST_MAX: usize = 256;
/// After the window, overdue requests are still sent for this long.
const CATCH_UP_NANOS: u64 = 1_000_000_000;
/// After the window, requests that have begun are sent and retried for this long.
const DRAIN_NANOS: u64 = 10_000_000_000;
/// After that, replies are awaited until none has arrived for this long.
const SILENCE_NANOS: u64 = 5_000_000_000;
/// The number of most recent writes to read back.
const VERIFIED_KEYS: usize = 1000;
/// The number of buckets used to record the latencies of unsent requests.
const UNSENT_STEPS: u64 = 1000;
const SLICE_NANOS: u64 = 100_000;

static STOP: AtomicBool = AtomicBool::new(false);

/// `logdrive-bench generator`.
pub(crate) fn run() -> Result<()> {
    let job: GeneratorJob = child::from_parent()?.context("no job was sent")?;
    // Encode histograms on another thread, to keep the sender on schedule.
    let (events, queue) = sync_channel::<LoadEvent>(64);
    let writer = std::thread::spawn(move || queue.iter().try_for_each(|event| child::to_parent(&event)));
    let emit = move |event| _ = events.send(event);
    if let Err(error) = generate(&job, emit.clone()) {
        emit(LoadEvent::Failed(format!("{error:#}")));
    }
    drop(emit);
    writer.join().ok().context("the result writer panicked")?
}

fn generate(job: &GeneratorJob, emit: impl Fn(LoadEvent) + Send + 'static) -> Result<()> {
    claim_cpu(job)?;
    let mut mix = RequestMix::new(&job.workload, job.number, job.generators);
    if let Some(database) = &job.database {
        let runtime = runtime()?;
        let connect = |_| runtime.block_on(database.connect(&job.endpoint, job.workload.read_policy));
        let count = if database.is_etcd { job.connections } else { 1 };
        let connections = (0..count).map(connect).collect::<Result<Vec<_>>>()?;
        return drive(
            job,
            ScriptClient::new(job, database, &runtime, &connections),
            mix,
            emit,
            |_, _| Ok(()),
        );
    }
    let mut client = ClusterClient::connect(job)?;
    if job.preload {
        let mut writes = (0..job.workload.key_count)
            .map(|key| (Operation::Write { bytes: mix.sampler.value_bytes() }, key));
        let is_loaded = complete_all(&mut client, job, &mut writes)?;
        ensure!(
            is_loaded,
            "{} stopped accepting writes while the keys were being loaded",
            job.endpoint.address
        );
    }
    drive(job, client, mix, emit, |client, written| {
        let mut reads = written.into_iter().filter(|_| job.verifies()).map(|key| (Operation::Verify, key));
        complete_all(client, job, &mut reads).map(drop)
    })
}

/// Runs one window. `verify` then gets the last keys that were written.
fn drive<D: Driver>(
    job: &GeneratorJob,
    mut client: D,
    mix: RequestMix,
    emit: impl Fn(LoadEvent) + Send + 'static,
    verify: impl FnOnce(&mut D, VecDeque<u64>) -> Result<()>,
) -> Result<()> {
    emit(LoadEvent::Ready(*client.totals()));
    let Some(window) = child::from_parent::<RunWindow>()? else { return Ok(()) };
    std::thread::spawn(|| {
        let _ = child::from_parent::<RunWindow>();
        STOP.store(true, Ordering::Relaxed);
    });
    let mut generator = Generator {
        workload: job.workload,
        client,
        mix,
        recorder: Recorder::new(window, emit),
        next_nanos: job
            .workload
            .rate
            .map_or(0.0, |rate| f64::from(job.number) / f64::from(job.generators) * 1e9 / rate),
        unblocked_at: 0,
        owed: if job.workload.rate.is_none() { job.workload.clients.min(BURST_MAX as u32) } else { 0 },
        steps: job.database.as_ref().map_or(&[], |database| &database.script.steps),
        written: VecDeque::new(),
    };
    let before = (clock::thread_cpu_nanos(), ProcessCpu::now().total());
    generator.run()?;
    let Generator { mut client, mut recorder, written, mix, .. } = generator;
    let elapsed = clock::shared_nanos().saturating_sub(window.start).max(1);
    let (totals, busy) = (client.totals(), (clock::thread_cpu_nanos() - before.0) as f64 / elapsed as f64);
    totals.generator_cpus = (ProcessCpu::now().total() - before.1) * 1e9 / elapsed as f64;
    // A database's client has a thread of its own.
    totals.generator_busy = busy.max(totals.generator_cpus - busy);
    totals.keys_end = mix.keys_end();
    verify(&mut client, written)?;
    recorder.finish(*client.totals());
    Ok(())
}

/// Deletes a job's keys below `end`. Returns false if the server stopped answering.
pub(crate) fn delete_keys(job: &GeneratorJob, end: u64) -> Result<bool> {
    complete_all(&mut ClusterClient::connect(job)?, job, &mut (0..end).map(|key| (Operation::Delete, key)))
}

/// Pins this thread and reduces its wake-up latency. It keeps its priority: a higher one would starve nodes on the same CPUs.
fn claim_cpu(job: &GeneratorJob) -> Result<()> {
    if let Some(cpu) = job.cpu {
        let mut set = CpuSet::new();
        set.set(cpu);
        rustix::thread::sched_setaffinity(None, &set)
            .with_context(|| format!("cannot pin a generator to CPU {cpu} (change --generator-cpu)"))?;
    }
    if job.workload.rate.is_some() {
        // All of this is best effort; the reported lateness shows whether it was enough.
        let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1000));
        shorten_time_slice();
    }
    Ok(())
}

/// Since Linux 6.12 a thread with a short slice preempts others when it wakes (sched_setattr(2)). It needs no privilege.
fn shorten_time_slice() {
    let attributes = libc::sched_attr {
        size: size_of::<libc::sched_attr>() as u32,
        sched_policy: libc::SCHED_OTHER as u32,
        sched_flags: 0,
        sched_nice: rustix::process::getpriority_process(None).unwrap_or(0),
        sched_priority: 0,
        sched_runtime: SLICE_NANOS,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel only reads the struct, which states its own size.
    unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
}

/// Runs requests without measuring them. Returns false if the server stopped answering.
fn complete_all(
    client: &mut ClusterClient<'_>,
    job: &GeneratorJob,
    requests: &mut dyn Iterator<Item = (Operation, u64)>,
) -> Result<bool> {
    let depth = (DATA_BYTES_MAX / 16 / u64::from(job.workload.value.max)).min(2048) as usize;
    let (mut done, mut progress_at) = (Vec::new(), clock::shared_nanos());
    loop {
        let now = clock::shared_nanos();
        for (kind, key) in (&mut *requests).take(depth - client.outstanding) {
            client.start(kind, key, now, now)?;
        }
        if client.outstanding == 0 || now > progress_at + DRAIN_NANOS {
            return Ok(client.abandon().is_empty());
        }
        client.poll(u64::MAX, &mut done)?;
        if done.drain(..).count() > 0 {
            progress_at = now;
        }
    }
}

struct Generator<'a, D> {
    workload: Workload,
    client: D,
    steps: &'a [Step],
    mix: RequestMix,
    recorder: Recorder,
    /// When the next request is due, counted from the window's start.
    next_nanos: f64,
    /// When all clients were last busy. The server causes that wait, so it does not count as lateness.
    unblocked_at: u64,
    /// A closed loop sends its first requests even if it has stalled through the whole window. The data check needs them.
    owed: u32,
    written: VecDeque<u64>,
}

impl<D: Driver> Generator<'_, D> {
    fn run(&mut self) -> Result<()> {
        let mut done = Vec::new();
        loop {
            let now = clock::shared_nanos();
            if STOP.load(Ordering::Relaxed) {
                self.recorder.stop(now);
            }
            self.record(&mut done, now);
            let next = self.start_due()?;
            if next.is_none() && self.client.outstanding() == 0 && now >= self.recorder.window.end
                || now > self.recorder.window.end + DRAIN_NANOS
            {
                let now = self.await_sent(now)?;
                self.give_up(now);
                return Ok(());
            }
            let is_blocked = self.is_blocked();
            self.client.poll(next.filter(|_| !is_blocked).unwrap_or(u64::MAX), &mut done)?;
            if is_blocked {
                self.unblocked_at = clock::shared_nanos();
            }
        }
    }

    fn is_blocked(&self) -> bool {
        self.client.outstanding() >= self.workload.clients as usize
    }

    fn scheduled(&self) -> u64 {
        self.recorder.window.start + self.next_nanos as u64
    }

    /// Starts the requests that are due. Returns when the next one is, or `None` if there are no more.
    fn start_due(&mut self) -> Result<Option<u64>> {
        let window = self.recorder.window;
        for _ in 0..BURST_MAX {
            let now = clock::shared_nanos();
            let due = if self.workload.rate.is_some() { self.scheduled() } else { now.max(window.start) };
            if (due >= window.end || now > window.end + CATCH_UP_NANOS) && self.owed == 0 {
                return Ok(None);
            }
            if due > now || self.is_blocked() {
                return Ok(Some(due));
            }
            self.client.start_next(&mut self.mix, due, now)?;
            self.owed = self.owed.saturating_sub(1);
            if let Some(rate) = self.workload.rate {
                self.next_nanos += self.mix.sampler.gap_nanos(rate);
                self.recorder
                    .at(now)
                    .lateness
                    .get_or_insert_default()
                    .record(now - due.max(self.unblocked_at));
            }
        }
        Ok(Some(0))
    }

    fn record(&mut self, done: &mut Vec<LoadRequest>, now: u64) {
        let (is_open, is_inside) = (self.workload.rate.is_some(), now < self.recorder.window.end);
        let slice = self.recorder.at(now);
        for request in done.drain(..) {
            record_latency(slice, self.steps, &request, now);
            if is_open {
                slice.service.get_or_insert_default().record(now - request.sent);
            }
            if request.has_failed {
                slice.first_error = self.client.first_error().cloned();
                continue;
            }
            self.mix.on_done(request.kind, request.key);
            slice.completed += u64::from(is_inside);
            if request.kind != Operation::Read {
                self.written.truncate(VERIFIED_KEYS - 1);
                self.written.push_front(request.key);
            }
        }
    }

    /// Hanging up on a server that is still answering would make the outcome of writes unknown. Returns the time at the end.
    fn await_sent(&mut self, mut now: u64) -> Result<u64> {
        let (mut done, until) = (Vec::new(), now + DRAIN_NANOS);
        self.client.stop_sending();
        while self.client.last_reply().is_some_and(|at| now < until.min(at + SILENCE_NANOS)) {
            self.client.poll(u64::MAX, &mut done)?;
            now = clock::shared_nanos();
            self.record(&mut done, now);
        }
        Ok(now)
    }

    /// Requests without an answer count with the time they have waited so far; leaving them out would flatter the server.
    fn give_up(&mut self, now: u64) {
        let (first, end) = (self.scheduled(), self.recorder.window.end);
        let slice = self.recorder.at(now);
        let abandoned = self.client.abandon();
        abandoned.iter().for_each(|request| record_latency(slice, self.steps, request, now));
        let span = end.saturating_sub(first);
        let unsent = (self.workload.rate.unwrap_or(0.0) * span as f64 / 1e9).ceil() as u64;
        let steps = unsent.min(UNSENT_STEPS);
        for step in 0..steps {
            let requests = unsent * (step + 1) / steps - unsent * step / steps;
            slice.latency.record_n(now - (first + span / steps * step), requests);
        }
        self.client.totals().unanswered += abandoned.len() as u64 + unsent;
    }
}

fn record_latency(slice: &mut Slice, steps: &[Step], request: &LoadRequest, now: u64) {
    let nanos = now - request.due;
    slice.record(nanos, request.kind == Operation::Read);
    if let Some(Step { name, .. }) = request.step.map(|step| &steps[step]) {
        match slice.operations.get_mut(name) {
            Some(latencies) => latencies.record(nanos),
            None => slice.operations.entry(name.clone()).or_default().record(nanos),
        }
    }
}
