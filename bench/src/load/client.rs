//! A generator's cluster client: routes requests, follows redirects and retries refusals without ever blocking.

use std::collections::VecDeque;
use std::io::Write;
use std::sync::Arc;

use anyhow::{Context, Result};
use rustix::event::{PollFd, Timespec};

use super::connection::PipelinedConnection;
use super::driver::Driver;
use super::endpoint::refusal;
use super::job::GeneratorJob;
use super::recorder::RunTotals;
use super::request::{LoadRequest, Operation};
use super::requests::RequestMix;
use super::resp::{self, RespValue};
use super::routes::Routes;
use super::tls;
use crate::clock;
use crate::format::value_name;
use crate::payload::{Payloads, SEQUENCE_BYTES};

/// The pause before a refused request is sent again.
const RETRY_NANOS: u64 = 25_000_000;
/// Retries are limited to this multiple of an open loop's rate, or to a fixed rate in a closed loop.
const RETRIES_PER_REQUEST: f64 = 4.0;
const RETRIES_PER_S: f64 = 10_000.0;
const RETRIES_PER_S_MIN: f64 = 200.0;
/// Redirects of one request that are followed without a pause.
const REDIRECTS_MAX: u8 = 2;
/// Consecutive requests that share connections, and so system calls.
const BATCH_REQUESTS: usize = 128;
const WAIT_NANOS_MAX: u64 = 10_000_000;

pub(super) struct ClusterClient<'a> {
    job: &'a GeneratorJob,
    routes: Routes,
    setup: Vec<Vec<String>>,
    tls: Option<Arc<rustls::ClientConfig>>,
    /// `job.connections` entries per node, opened on demand.
    connections: Vec<Option<PipelinedConnection>>,
    /// Refused requests, by the time of their next attempt. They count as outstanding, which bounds the queue.
    retries: VecDeque<(u64, LoadRequest)>,
    /// After [`ClusterClient::stop_sending`], the requests that will not be sent.
    withheld: Option<Vec<LoadRequest>>,
    /// Rotates requests over connections and replicas.
    turn: usize,
    reads: usize,
    payloads: Payloads,
    name: Vec<u8>,
    scratch: Vec<u8>,
    pub(super) outstanding: usize,
    pub(super) totals: RunTotals,
}

impl<'a> ClusterClient<'a> {
    pub(super) fn connect(job: &'a GeneratorJob) -> Result<ClusterClient<'a>> {
        let routes = Routes::discover(&job.endpoint, job.groups)?;
        let mut setup = job.endpoint.setup.clone();
        if job.groups.is_some() {
            setup.push(vec!["READPOLICY".to_owned(), value_name(&job.workload.read_policy)]);
        } else if routes.is_cluster && !job.workload.read_policy.needs_leader() {
            setup.push(vec!["READONLY".to_owned()]);
        }
        let mut client = ClusterClient {
            job,
            routes,
            setup,
            tls: job.endpoint.authorities.as_deref().map(tls::config).transpose()?,
            connections: Vec::new(),
            retries: VecDeque::new(),
            withheld: None,
            turn: 0,
            reads: 0,
            payloads: Payloads::new(job.workload.seed, 0, job.workload.value.max as usize),
            name: Vec::new(),
            scratch: vec![0; 256 << 10],
            outstanding: 0,
            totals: RunTotals::default(),
        };
        for node in client.routes.leaders() {
            for place in node * job.connections..(node + 1) * job.connections {
                client.open(place, clock::shared_nanos())?;
            }
        }
        // A login can take long, and is not part of the load. Silent connections time out.
        while client.last_reply().is_some() {
            client.poll(u64::MAX, &mut Vec::new())?;
        }
        Ok(client)
    }

    fn open(&mut self, place: usize, now: u64) -> Result<()> {
        self.connections.resize_with(self.routes.nodes.len() * self.job.connections, || None);
        if self.connections[place].is_none() {
            let node = place / self.job.connections;
            let session =
                self.tls.as_ref().map(|config| tls::session(config, &self.routes.hosts[node])).transpose()?;
            let opened = PipelinedConnection::open(self.routes.nodes[node], session, &self.setup, now);
            self.connections[place] = Some(opened.context("cannot open a socket (lower --connections?)")?);
        }
        Ok(())
    }

    /// Queues a new request; [`ClusterClient::poll`] sends it.
    pub(super) fn start(&mut self, kind: Operation, key: u64, due: u64, now: u64) -> Result<()> {
        self.outstanding += 1;
        self.send(LoadRequest::new(kind, key, due, now), None, now)
    }

    /// `importer` is the node that an ASK redirect named.
    fn send(&mut self, mut request: LoadRequest, importer: Option<usize>, now: u64) -> Result<()> {
        if let Some(withheld) = &mut self.withheld {
            withheld.push(request);
            return Ok(());
        }
        self.name.clear();
        write!(self.name, "{}{}", self.job.prefix, request.key)?;
        request.slot = self.routes.slot(request.key, &self.name);
        let members = self.routes.members(request.slot);
        let mut node = members[0];
        if request.kind == Operation::Read
            && request.redirects == 0
            && !self.job.workload.read_policy.needs_leader()
        {
            self.reads += 1;
            node = members[self.reads % members.len()];
        }
        self.turn += 1;
        let width = self.job.connections;
        let (first, turn) = (importer.unwrap_or(node) * width, self.turn / BATCH_REQUESTS);
        // A connection answers in order. With one for each client, no request need wait behind another.
        let choices = if width >= self.job.workload.clients as usize { width } else { 0 };
        let is_idle = |place: &usize| {
            self.connections.get(*place).is_none_or(|it| it.as_ref().is_none_or(|it| it.waiting.is_empty()))
        };
        let place = (0..choices)
            .map(|step| first + (turn + step) % width)
            .find(is_idle)
            .unwrap_or(first + turn % width);
        self.open(place, now)?;
        let connection = self.connections[place].as_mut().expect("it was just opened");
        if importer.is_some() {
            connection.push(&["ASKING"], None, now);
        }
        if let Operation::Write { bytes } = request.kind {
            let value = &self.payloads.next_marked(mark(request.key))[..bytes as usize];
            connection.push(&[b"SET", &self.name[..], value], Some(request), now);
        } else {
            let command = if request.kind == Operation::Delete { b"DEL" } else { b"GET" };
            connection.push(&[command, &self.name[..]], Some(request), now);
        }
        Ok(())
    }

    fn read(&mut self, place: usize, done: &mut Vec<LoadRequest>) -> Result<()> {
        let (now, node) = (clock::shared_nanos(), place / self.job.connections);
        let Some(connection) = &mut self.connections[place] else { return Ok(()) };
        if connection.fill(&mut self.scratch, now).is_err() {
            self.close(place, now);
            return Ok(());
        }
        let (mut rest, mut refused) = (&connection.input[..], Vec::new());
        let mut modified = Vec::new();
        while let Some(reply) = resp::take(&mut rest)? {
            match (connection.waiting.pop_front().and_then(|(_, request)| request), reply) {
                (None, RespValue::Error(error)) => return Err(refusal(&self.routes.nodes[node], error)),
                (None, _) => {}
                (Some(request), RespValue::Error(error)) => {
                    refused.push((request, String::from_utf8_lossy(error).into_owned()));
                }
                (Some(request), reply) => {
                    count_reply(&mut self.totals, self.job, &request, &reply);
                    if let Operation::ReadToModify { bytes } = request.kind {
                        modified.push(LoadRequest {
                            kind: Operation::Write { bytes },
                            redirects: 0,
                            ..request
                        });
                    } else {
                        self.outstanding -= 1;
                        done.push(request);
                    }
                }
            }
        }
        connection.input.drain(..connection.input.len() - rest.len());
        modified.into_iter().try_for_each(|request| self.send(request, None, now))?;
        refused.into_iter().try_for_each(|(request, error)| self.on_refusal(request, node, &error, now))
    }

    fn on_refusal(&mut self, mut request: LoadRequest, node: usize, error: &str, now: u64) -> Result<()> {
        let refused = &mut self.totals.refused;
        match error.split(' ').next().unwrap_or_default() {
            code @ ("MOVED" | "ASK") => {
                refused.not_leader += 1;
                let to = self.routes.redirect(error)?;
                if code == "MOVED" {
                    self.routes.set_leader(request.slot, to);
                }
                if request.redirects < REDIRECTS_MAX {
                    request.redirects += 1;
                    return self.send(request, (code == "ASK").then_some(to), now);
                }
                request.redirects = 1;
            }
            "CLUSTERDOWN" | "MASTERDOWN" => {
                refused.not_leader += 1;
                self.routes.avoid(request.slot, node);
            }
            "BUSY" | "TRYAGAIN" | "LOADING" => refused.busy += 1,
            // On an external server, a full disk ends the run instead.
            "OUTOFSPACE" if self.job.groups.is_some() || request.kind == Operation::Delete => {
                refused.out_of_space += 1
            }
            // SET is idempotent, so it may be repeated.
            "INDETERMINATE" => refused.unknown += 1,
            _ => return Err(refusal(&self.routes.nodes[node], error.as_bytes())),
        }
        self.retry(request, now);
        Ok(())
    }

    /// Retries are paced, so that a server that refuses everything does not get many times the load.
    fn retry(&mut self, request: LoadRequest, now: u64) {
        let per_s = self.job.workload.rate.map_or(RETRIES_PER_S, |rate| rate * RETRIES_PER_REQUEST);
        let gap = (1e9 / per_s.max(RETRIES_PER_S_MIN)) as u64;
        let paced = self.retries.back().map_or(0, |(at, _)| at + gap);
        self.retries.push_back((paced.max(now + RETRY_NANOS), request));
    }

    /// Drops a connection and queues its requests for another attempt.
    fn close(&mut self, place: usize, now: u64) {
        let Some(mut connection) = self.connections[place].take() else { return };
        let unsent = connection.withdraw_unsent();
        let sent = connection.waiting.into_iter().filter_map(|(_, request)| request);
        let writes = sent.clone().filter(|request| matches!(request.kind, Operation::Write { .. }));
        self.totals.refused.unknown += writes.count() as u64;
        for request in sent.chain(unsent) {
            self.routes.avoid(request.slot, place / self.job.connections);
            self.retry(request, now);
        }
    }
}

impl Driver for ClusterClient<'_> {
    fn start_next(&mut self, mix: &mut RequestMix, due: u64, now: u64) -> Result<()> {
        let (kind, key) = mix.next();
        self.start(kind, key, due, now)
    }

    fn outstanding(&self) -> usize {
        self.outstanding
    }

    fn totals(&mut self) -> &mut RunTotals {
        &mut self.totals
    }

    fn poll(&mut self, until: u64, done: &mut Vec<LoadRequest>) -> Result<()> {
        let now = clock::shared_nanos();
        while let Some((_, request)) = self.retries.pop_front_if(|(at, _)| *at <= now) {
            self.send(request, None, now)?;
        }
        self.turn = self.turn.next_multiple_of(BATCH_REQUESTS);
        for place in 0..self.connections.len() {
            let Some(connection) = &mut self.connections[place] else { continue };
            let is_silent =
                !connection.waiting.is_empty() && now > connection.silent_since + self.job.timeout_nanos;
            if is_silent || connection.flush().is_err() {
                self.close(place, now);
            }
        }
        let open = self
            .connections
            .iter()
            .enumerate()
            .filter_map(|(place, c)| Some((place, c.as_ref()?.interest())));
        let (places, mut interests): (Vec<usize>, Vec<PollFd<'_>>) = open.unzip();
        let wait = until.saturating_sub(clock::shared_nanos()).min(WAIT_NANOS_MAX);
        match rustix::event::poll(&mut interests, Some(&Timespec { tv_sec: 0, tv_nsec: wait as _ })) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error).context("cannot wait for replies"),
        }
        let ready = places.into_iter().zip(interests).filter(|(_, interest)| !interest.revents().is_empty());
        let ready: Vec<usize> = ready.map(|(place, _)| place).collect();
        ready.into_iter().try_for_each(|place| self.read(place, done))
    }

    fn last_reply(&self) -> Option<u64> {
        let awaited = self.connections.iter().flatten().filter(|connection| !connection.waiting.is_empty());
        awaited.map(|connection| connection.silent_since).max()
    }

    fn stop_sending(&mut self) {
        let unsent = self.connections.iter_mut().flatten().flat_map(PipelinedConnection::withdraw_unsent);
        self.withheld = Some(unsent.collect());
    }

    fn abandon(&mut self) -> Vec<LoadRequest> {
        if std::mem::take(&mut self.outstanding) > 0 {
            (0..self.connections.len()).for_each(|place| self.close(place, 0));
        }
        self.retries
            .drain(..)
            .map(|(_, request)| request)
            .chain(self.withheld.take().into_iter().flatten())
            .collect()
    }
}

/// The prefix of every value written to `key`.
fn mark(key: u64) -> [u8; SEQUENCE_BYTES] {
    logdrive_shard::Random::new(key).next_u64().to_le_bytes()
}

fn count_reply(totals: &mut RunTotals, job: &GeneratorJob, request: &LoadRequest, reply: &RespValue<'_>) {
    match (request.kind, reply) {
        (Operation::Write { .. }, _) => totals.acknowledged += 1,
        (Operation::Delete, _) => {}
        // A replica may not have the key yet.
        (Operation::Read, RespValue::Nil) if !job.workload.read_policy.needs_leader() => {}
        _ if job.verifies() => {
            totals.verified += 1;
            totals.wrong +=
                u64::from(!matches!(reply, RespValue::Text(value) if value.starts_with(&mark(request.key))));
        }
        _ => {}
    }
}
