//! The closed-loop clients of one core: each has one request in flight, to a group that its node leads. So they can only draw
//! keys uniformly, and each node gets clients in proportion to its leaders.
//!
//! They run on the node's executor and use the same batched API as the Redis frontend, so every figure includes their cost.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::time::Duration;

use logdrive::api::{Completions, Error};
use logdrive::runtime::{CoreClient, Port};
use logdrive_shard::GroupId;

use super::assignment::{Assignment, AssignmentSlot};
use crate::clock;
use crate::load::recorder::{LoadEvent, RETRY_PAUSE, Recorder, RunTotals};
use crate::load::{Sampler, Workload};
use crate::machine::{MachineKind, Requests};
use crate::payload::Payloads;

/// The interval between checks for a stop request and for due retries.
const TICK: Duration = Duration::from_millis(5);
/// The table of led groups is rebuilt at most this often: with many groups that takes a while.
const REFRESH_NANOS: u64 = 5_000_000;
/// The delay before a retry when this node is not the leader.
const REPICK_NANOS: u64 = RETRY_PAUSE.as_nanos() as u64;
/// Answer batches handled before yielding, so that reads that complete immediately cannot starve the node.
const BATCHES_MAX: usize = 2;

/// Runs this core's share of each assignment until the node stops.
pub(super) async fn serve(core: CoreClient, machine: MachineKind, assignments: Arc<AssignmentSlot>) {
    core.opt_out_of_glommio();
    let cores = u32::from(core.cores());
    let number = (core.node().0 - 1) * cores + u32::from(core.core().0);
    let mut taken = 0;
    while !core.is_stopping() {
        let Some(assignment) = assignments.next(&mut taken) else {
            core.sleep(TICK).await;
            continue;
        };
        let Assignment { workload, clients_by_node, events, .. } = &*assignment;
        let (clients, events) = (clients_by_node[core.node().0 as usize - 1], events.clone());
        let of_node = Workload {
            clients,
            seed: workload.seed.wrapping_add((core.node().0 - 1).into()) << 16,
            ..*workload
        };
        let workload = of_node.share(core.core().0.into(), cores);
        let driver = ClientPool {
            core: &core,
            port: core.open_port(),
            assignment: &assignment,
            workload,
            clients: vec![ClientState::default(); workload.clients as usize],
            paused: Vec::new(),
            outstanding: 0,
            led: Vec::new(),
            led_epoch: u64::MAX,
            led_refreshed: 0,
            sampler: Sampler::new(&workload),
            payloads: Payloads::new(workload.seed, number as u16, workload.value.max as usize),
            requests: Requests::new(machine),
            recorder: Recorder::new(assignment.window, move |event| _ = events.send(event)),
            totals: RunTotals::default(),
        };
        driver.run().await;
    }
}

#[derive(Clone, Copy, Default)]
struct ClientState {
    /// When its request was first sent.
    started: u64,
    is_reading: bool,
}

struct ClientPool<'a> {
    core: &'a CoreClient,
    port: Port,
    assignment: &'a Assignment,
    workload: Workload,
    clients: Vec<ClientState>,
    /// Clients waiting to retry, with the time of the retry.
    paused: Vec<(usize, u64)>,
    outstanding: usize,
    /// Groups that this node leads.
    led: Vec<GroupId>,
    led_epoch: u64,
    led_refreshed: u64,
    sampler: Sampler,
    payloads: Payloads,
    requests: Requests,
    recorder: Recorder,
    totals: RunTotals,
}

impl ClientPool<'_> {
    async fn run(mut self) {
        let core = self.core;
        core.sleep(Duration::from_nanos(self.assignment.window.start.saturating_sub(clock::shared_nanos())))
            .await;
        // Each client sends its first request, even if this thread has stalled through the whole window.
        let mut now = clock::shared_nanos().min(self.recorder.window.end - 1);
        (0..self.clients.len()).for_each(|client| self.start(client, now));
        let mut answers = Completions::default();
        while (now < self.recorder.window.end || self.outstanding > 0) && !core.is_stopping() {
            let mut tick = pin!(core.sleep(TICK));
            poll_fn(|context| {
                self.take_answers(context, &mut answers);
                tick.as_mut().poll(context)
            })
            .await;
            now = clock::shared_nanos();
            self.on_tick(now);
        }
        for ClientState { started, is_reading } in self.paused.iter().map(|(client, _)| self.clients[*client])
        {
            self.recorder.give_up(started, now, is_reading, &mut self.totals);
        }
        self.recorder.finish(self.totals);
    }

    fn take_answers(&mut self, context: &mut Context<'_>, answers: &mut Completions) {
        for _ in 0..BATCHES_MAX {
            if self.port.poll_answers(context, answers).is_pending() {
                return;
            }
            self.on_answers(answers);
        }
        context.waker().wake_by_ref();
    }

    /// Sends the retries that are due. Their latency counts from the first attempt.
    fn on_tick(&mut self, now: u64) {
        if self.assignment.stop.load(Ordering::Relaxed) {
            self.recorder.stop(now);
        }
        self.recorder.at(now);
        let is_inside = now < self.recorder.window.end;
        let due: Vec<_> = self.paused.extract_if(.., |(_, at)| is_inside && *at <= now).collect();
        due.into_iter().for_each(|(client, _)| self.send(client, now));
    }

    fn on_answers(&mut self, answers: &Completions) {
        // The clock is read once per batch, before the next requests are sent, so the clients' own work counts as latency.
        let now = clock::shared_nanos();
        self.outstanding -= answers.len();
        let (is_inside, slice) = (now < self.recorder.window.end, self.recorder.at(now));
        for (answer, _) in answers.iter().filter(|(answer, _)| answer.result.is_ok()) {
            let ClientState { started, is_reading } = self.clients[answer.token as usize];
            self.totals.acknowledged += u64::from(!is_reading);
            slice.completed += u64::from(is_inside);
            slice.record(now.saturating_sub(started), is_reading);
        }
        for (answer, _) in answers.iter() {
            match answer.result {
                Ok(_) => self.start(answer.token as usize, now),
                Err(error) => self.on_refusal(answer.token as usize, error, now),
            }
        }
    }

    #[cold]
    fn on_refusal(&mut self, client: usize, error: Error, now: u64) {
        match self.totals.refused.count(error) {
            Ok(pause) => self.paused.push((client, now + pause.as_nanos() as u64)),
            Err(_) if error == Error::Stopped => {}
            Err(reason) => _ = self.assignment.events.send(LoadEvent::Failed(reason)),
        }
    }

    fn start(&mut self, client: usize, now: u64) {
        self.clients[client] = ClientState { started: now, is_reading: self.sampler.is_read() };
        self.send(client, now);
    }

    fn send(&mut self, client: usize, now: u64) {
        if now >= self.recorder.window.end {
            return;
        }
        let (is_read, policy) = (self.clients[client].is_reading, self.workload.read_policy);
        let place = if is_read && !policy.needs_leader() { Some(self.any_key()) } else { self.led_key(now) };
        let Some((group, key)) = place else { return self.paused.push((client, now + REPICK_NANOS)) };
        self.outstanding += 1;
        if is_read {
            self.port.read(client as u64, group, policy.for_engine(), self.requests.read(key));
        } else {
            let value = &self.payloads.next()[..self.sampler.value_bytes() as usize];
            self.port.propose(client as u64, group, self.requests.write(key, value));
        }
    }

    fn any_key(&mut self) -> (GroupId, u64) {
        crate::machine::place(self.sampler.key(), self.core.groups())
    }

    fn led_key(&mut self, now: u64) -> Option<(GroupId, u64)> {
        let (core, epoch) = (self.core, self.core.leadership_epoch());
        let is_led = |group: GroupId| core.leader_of(group) == core.node();
        if epoch != self.led_epoch && (self.led.is_empty() || now >= self.led_refreshed + REFRESH_NANOS) {
            self.led = (1..=core.groups().min(self.workload.key_count))
                .map(GroupId)
                .filter(|&g| is_led(g))
                .collect();
            (self.led_epoch, self.led_refreshed) = (epoch, now);
        }
        let group = *self.led.get(self.sampler.below(self.led.len().max(1) as u64) as usize)?;
        let keys = (self.workload.key_count - (group.0 - 1)).div_ceil(core.groups());
        Some((group, self.sampler.below(keys)))
    }
}
