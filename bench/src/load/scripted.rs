//! A generator's client for a database: it runs the operations of a workload file.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use anyhow::Result;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::Runtime;

use super::database::{Connection, DatabaseJob, is_rejection};
use super::driver::Driver;
use super::job::GeneratorJob;
use super::recorder::{RunTotals, Shares};
use super::request::{LoadRequest, Operation};
use super::requests::RequestMix;
use super::script::Step;
use super::template::{Filler, Template, is_value_of};
use super::{ReadMode, Workload};
use crate::clock;

/// Keeps a client of a closed loop from spinning if its calls fail at once.
const ERROR_PAUSE_NANOS: u64 = 10_000_000;
const WAIT_NANOS_MAX: u64 = 10_000_000;

/// The number of a call, and whether its reply was as expected.
type Ended = (u64, Result<bool>);

pub(super) struct ScriptClient<'a> {
    database: &'a DatabaseJob,
    workload: &'a Workload,
    runtime: &'a Runtime,
    connections: &'a [Connection],
    calls: FuturesUnordered<LocalBoxFuture<'a, Ended>>,
    /// Each with the number of requests that its client has completed before.
    requests: BTreeMap<u64, (LoadRequest, u64)>,
    /// For each client without a request: that number of its last one, and whether that has succeeded.
    idle: VecDeque<(u64, bool)>,
    started: u64,
    /// When the clients whose calls have failed go on.
    paused: VecDeque<u64>,
    heard_at: u64,
    waker: Waker,
    filler: Filler,
    totals: RunTotals,
    first_error: Option<String>,
}

/// A step with its templates filled in.
struct Call<'a> {
    step: &'a Step,
    key: Vec<u8>,
    /// The second key of a transfer.
    payee: Option<Vec<u8>>,
    query: Option<Vec<u8>>,
    rows: Option<u64>,
    end: Option<Vec<u8>>,
    command: Option<Vec<u8>>,
    /// `None` for `{value}`.
    expected: Option<Vec<u8>>,
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

impl<'a> ScriptClient<'a> {
    pub(super) fn new(
        job: &'a GeneratorJob,
        database: &'a DatabaseJob,
        runtime: &'a Runtime,
        connections: &'a [Connection],
    ) -> ScriptClient<'a> {
        ScriptClient {
            database,
            workload: &job.workload,
            runtime,
            connections,
            calls: FuturesUnordered::new(),
            requests: BTreeMap::new(),
            idle: VecDeque::new(),
            started: 0,
            paused: VecDeque::new(),
            heard_at: 0,
            waker: Arc::new(Unpark(std::thread::current())).into(),
            filler: Filler::new(job.workload.seed, job.number as u8, job.workload.value),
            totals: RunTotals::default(),
            first_error: None,
        }
    }

    fn prepare(&mut self, step: &'a Step, number: u64) -> Call<'a> {
        let (script, filler, loaded) = (&self.database.script, &mut self.filler, self.workload.key_count);
        let rows = step.scan.map(|[low, high]| filler.between(low.into(), high.into()));
        filler.number = if number < loaded { number } else { number + self.database.keys_used };
        // This leaves a scan its rows in all but one case in a million.
        filler.reach = (u64::MAX / loaded).saturating_mul(2 * rows.unwrap_or(0) + 20);
        let key = script.key_from(step.key.as_ref().unwrap_or(&script.key), filler);
        let end = step.end.as_ref().map(|end| script.key_from(end, filler));
        let [query, command, expected] =
            [step.query.as_ref(), step.command.as_ref(), step.expect.as_ref().filter(|it| !it.is_value())]
                .map(|template: Option<&Template>| template.map(|it| it.fill(&key, filler)));
        Call { step, key, payee: None, query, rows, end, command, expected }
    }

    fn take_ended(&mut self, done: &mut Vec<LoadRequest>) {
        while let Poll::Ready(Some(ended)) = self.calls.poll_next_unpin(&mut Context::from_waker(&self.waker))
        {
            done.extend(self.on_ended(ended));
        }
    }

    fn on_ended(&mut self, (number, result): Ended) -> Option<LoadRequest> {
        let (mut request, completed) = self.requests.remove(&number)?;
        self.idle.push_back((completed, result.is_ok()));
        let (step, totals) = (&self.database.script.steps[request.step?], &mut self.totals);
        match result {
            Ok(is_expected) => {
                totals.acknowledged += u64::from(step.writes());
                totals.inserted += u64::from(step.new_key);
                totals.verified += u64::from(step.expect.is_some());
                totals.wrong += u64::from(!is_expected);
            }
            Err(error) if step.may_reject && is_rejection(&error) => totals.rejected += 1,
            Err(error) => {
                (request.has_failed, totals.failed) = (true, totals.failed + 1);
                self.first_error
                    .get_or_insert_with(|| logdrive_config::printable(&format!("{}: {error:#}", step.name)));
                self.paused
                    .extend(self.workload.rate.is_none().then(|| clock::shared_nanos() + ERROR_PAUSE_NANOS));
            }
        }
        Some(request)
    }
}

impl Driver for ScriptClient<'_> {
    fn start_next(&mut self, mix: &mut RequestMix, due: u64, now: u64) -> Result<()> {
        let (script, workload, number) = (&self.database.script, self.workload, self.started);
        let index = script.draw(&mut self.filler);
        let step = &script.steps[index];
        let key = if step.new_key { mix.insert() } else { mix.existing_key() };
        let kind = if step.writes() { Operation::Write { bytes: 0 } } else { Operation::Read };
        let (mut call, connection) =
            (self.prepare(step, key), &self.connections[number as usize % self.connections.len()]);
        if step.transfer {
            let other = mix.existing_key();
            call.payee = Some(
                self.prepare(step, if other == key { (key + 1) % workload.key_count } else { other }).key,
            );
        }
        self.calls.push(Box::pin(async move { (number, call.run(connection, workload).await) }));
        let completed = self.idle.pop_front().map_or(0, |(before, is_done)| before + u64::from(is_done));
        let request = LoadRequest { step: Some(index), ..LoadRequest::new(kind, key, due, now) };
        self.requests.insert(number, (request, completed));
        self.started += 1;
        Ok(())
    }

    fn poll(&mut self, until: u64, done: &mut Vec<LoadRequest>) -> Result<()> {
        let _context = self.runtime.enter();
        self.take_ended(done);
        if done.is_empty() {
            let wait = Duration::from_nanos(until.saturating_sub(clock::shared_nanos()).min(WAIT_NANOS_MAX));
            // Only etcd's sockets need the runtime, whose timers are too coarse for an open loop.
            if !self.database.is_etcd || self.calls.is_empty() {
                std::thread::park_timeout(wait);
            } else if let Ok(Some(ended)) =
                self.runtime.block_on(tokio::time::timeout(wait, self.calls.next()))
            {
                done.extend(self.on_ended(ended));
            }
            self.take_ended(done);
        }
        let now = clock::shared_nanos();
        while self.paused.pop_front_if(|until| *until <= now).is_some() {}
        self.heard_at = if done.is_empty() { self.heard_at } else { now };
        Ok(())
    }

    fn outstanding(&self) -> usize {
        self.requests.len() + self.paused.len()
    }

    fn last_reply(&self) -> Option<u64> {
        (!self.requests.is_empty()).then_some(self.heard_at)
    }

    fn abandon(&mut self) -> Vec<LoadRequest> {
        self.calls.clear();
        let (requests, mut counts): (_, Vec<u64>) = std::mem::take(&mut self.requests).into_values().unzip();
        if self.database.script.has_transfers() && self.workload.rate.is_none() {
            // A client's last request does not count: it may have succeeded only because the others had stopped.
            counts.extend(self.idle.iter().map(|(before, _)| before));
            self.totals.shares = counts.into_iter().map(Shares::of_client).reduce(Shares::join);
        }
        requests
    }

    fn totals(&mut self) -> &mut RunTotals {
        &mut self.totals
    }

    fn first_error(&self) -> Option<&String> {
        self.first_error.as_ref()
    }
}

impl Call<'_> {
    /// Returns false if the first reply is not the expected one.
    async fn run(self, connection: &Connection, workload: &Workload) -> Result<bool> {
        if let Some(payee) = &self.payee {
            return Box::pin(connection.transfer([&self.key, payee])).await.map(|()| true);
        }
        let (key, checks) = (&self.key, self.step.expect.is_some());
        let fits = |key: &[u8], reply: &[u8]| match &self.expected {
            Some(expected) => expected == reply,
            None => !checks || is_value_of(key, reply, workload.value),
        };
        // A replica may not have the key yet.
        let (mut is_expected, may_lack) = (None, workload.read_policy == ReadMode::Local);
        if self.step.get || self.query.is_some() {
            is_expected = Some(match connection.read(key, self.query.as_deref()).await {
                Err(error) if checks && !self.step.may_reject && is_rejection(&error) => may_lack,
                reply => fits(key, &reply?),
            });
        } else if let Some(limit) = self.rows {
            let (mut count, mut last, mut is_sound) = (0, Vec::new(), true);
            let check = |row: &[u8], value: &[u8]| {
                let is_in_place =
                    if count == 0 { !checks || may_lack || row.starts_with(key) } else { *last < *row };
                is_sound &= is_in_place && fits(row, value);
                row.clone_into(&mut last);
                count += 1;
            };
            Box::pin(connection.visit(key, self.end.as_deref(), limit as usize, check)).await?;
            is_expected = Some(is_sound && count <= limit && (count > 0 || !checks || may_lack));
        }
        if let Some(command) = &self.command {
            let reply = connection.command(key, command).await?;
            is_expected.get_or_insert_with(|| fits(key, &reply));
        }
        Ok(is_expected != Some(false))
    }
}
