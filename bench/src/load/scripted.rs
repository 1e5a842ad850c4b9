//! A generator's client for a database: it runs the operations of a workload file.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use anyhow::Result;
use futures_util::future::LocalBoxFuture;
use tokio::runtime::Runtime;

use super::calls::Calls;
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

/// A request, and the number that its client has completed before.
type Started = (LoadRequest, u64);

pub(super) struct ScriptClient<'a> {
    database: &'a DatabaseJob,
    workload: &'a Workload,
    runtime: &'a Runtime,
    connections: &'a [Connection],
    /// Each says whether its reply was as expected.
    calls: Calls<'a, Started, Result<bool>>,
    ended: Vec<(Started, Result<bool>)>,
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
            calls: Calls::new(),
            ended: Vec::new(),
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
        let mut ended = std::mem::take(&mut self.ended);
        self.calls.run(&mut ended);
        done.extend(ended.drain(..).filter_map(|(started, result)| self.on_ended(started, result)));
        self.ended = ended;
    }

    fn on_ended(&mut self, (mut request, completed): Started, result: Result<bool>) -> Option<LoadRequest> {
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
        let completed = self.idle.pop_front().map_or(0, |(before, is_done)| before + u64::from(is_done));
        let request = LoadRequest { step: Some(index), ..LoadRequest::new(kind, key, due, now) };
        self.calls.push((request, completed), call.start(connection, workload));
        self.started += 1;
        Ok(())
    }

    fn poll(&mut self, until: u64, done: &mut Vec<LoadRequest>) -> Result<()> {
        let _context = self.runtime.enter();
        self.take_ended(done);
        if done.is_empty() {
            let wait = Duration::from_nanos(until.saturating_sub(clock::shared_nanos()).min(WAIT_NANOS_MAX));
            // Only etcd's sockets need the runtime, whose timers are too coarse for an open loop.
            if self.database.is_etcd && self.calls.count() > 0 {
                let woken = poll_fn(|context| self.calls.poll_woken(context));
                _ = self.runtime.block_on(tokio::time::timeout(wait, woken));
            } else if self.calls.poll_woken(&Context::from_waker(&self.waker)).is_pending() {
                std::thread::park_timeout(wait);
            }
            self.take_ended(done);
        }
        let now = clock::shared_nanos();
        while self.paused.pop_front_if(|until| *until <= now).is_some() {}
        self.heard_at = if done.is_empty() { self.heard_at } else { now };
        Ok(())
    }

    fn outstanding(&self) -> usize {
        self.calls.count() + self.paused.len()
    }

    fn last_reply(&self) -> Option<u64> {
        (self.calls.count() > 0).then_some(self.heard_at)
    }

    fn abandon(&mut self) -> Vec<LoadRequest> {
        let (requests, mut counts): (_, Vec<u64>) =
            std::mem::replace(&mut self.calls, Calls::new()).into_notes().unzip();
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

impl<'a> Call<'a> {
    /// The future returns false if the first reply is not the expected one. It is only as large as this kind of call needs.
    fn start(self, connection: &'a Connection, workload: &'a Workload) -> LocalBoxFuture<'a, Result<bool>> {
        if let Some(payee) = self.payee {
            return Box::pin(async move { connection.transfer([&self.key, &payee]).await.map(|()| true) });
        }
        if self.command.is_none() {
            return Box::pin(async move { Ok(self.read(connection, workload).await? != Some(false)) });
        }
        Box::pin(async move {
            let is_expected = self.read(connection, workload).await?;
            let reply = connection.command(&self.key, self.command.as_deref().unwrap_or_default()).await?;
            Ok(is_expected.unwrap_or_else(|| self.fits(&self.key, &reply, workload)))
        })
    }

    fn fits(&self, key: &[u8], reply: &[u8], workload: &Workload) -> bool {
        match &self.expected {
            Some(expected) => expected == reply,
            None => self.step.expect.is_none() || is_value_of(key, reply, workload.value),
        }
    }

    /// Makes the step's read or scan, if it has one, and returns whether the reply is as expected.
    async fn read(&self, connection: &Connection, workload: &Workload) -> Result<Option<bool>> {
        let (key, checks) = (&self.key, self.step.expect.is_some());
        // A replica may not have the key yet.
        let may_lack = workload.read_policy == ReadMode::Local;
        if self.step.get || self.query.is_some() {
            return Ok(Some(match connection.read(key, self.query.as_deref()).await {
                Err(error) if checks && !self.step.may_reject && is_rejection(&error) => may_lack,
                reply => self.fits(key, &reply?, workload),
            }));
        }
        let Some(limit) = self.rows else { return Ok(None) };
        let (mut count, mut last, mut is_sound) = (0, Vec::new(), true);
        let check = |row: &[u8], value: &[u8]| {
            let is_in_place =
                if count == 0 { !checks || may_lack || row.starts_with(key) } else { *last < *row };
            is_sound &= is_in_place && self.fits(row, value, workload);
            row.clone_into(&mut last);
            count += 1;
        };
        Box::pin(connection.visit(key, self.end.as_deref(), limit as usize, check)).await?;
        Ok(Some(is_sound && count <= limit && (count > 0 || !checks || may_lack)))
    }
}
