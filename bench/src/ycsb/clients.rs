//! One workload: a closed loop of clients, on one thread for each generator.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use serde::Serialize;
use tokio::task::{LocalSet, spawn_local};

use super::options::YcsbArgs;
use super::records::Records;
use super::target::{Connection, PATIENCE, Target, runtime};
use crate::latency::{Latencies, LatencySummary};
use crate::load::request::Operation;
use crate::load::requests::RequestMix;
use crate::load::{WriteKind, Ycsb};
use crate::payload::Payloads;
use crate::process::{self, Process};
use crate::usage::{self, ProcessCpu};
use crate::{clock, signals};

/// As in YCSB.
const SCAN_ROWS_MAX: u64 = 100;
/// Keeps a client whose calls fail at once from spinning.
const ERROR_PAUSE: Duration = Duration::from_millis(10);

/// The result of one workload on one system.
#[derive(Serialize)]
pub(super) struct Figures {
    pub(super) workload: String,
    pub(super) operations_per_s: f64,
    pub(super) latency_us: LatencySummary,
    /// `None` if the nodes run elsewhere.
    pub(super) node_cpu_us_per_operation: Option<f64>,
    pub(super) client_cpu_us_per_operation: f64,
    #[serde(flatten)]
    pub(super) tally: Tally,
}

/// What the clients have seen. The last four fields include the warm-up.
#[derive(Default, Serialize)]
pub(super) struct Tally {
    /// Operations that ended in the measured time.
    completed: u64,
    /// Latencies by kind, also of the operations that waited across the end.
    operations: BTreeMap<&'static str, Latencies>,
    pub(super) inserted: u64,
    pub(super) errors: u64,
    pub(super) first_error: Option<String>,
    /// Reads and scans that returned something else than was written.
    pub(super) wrong_reads: u64,
}

/// What all generators have in common. Times are those of [`clock::now_nanos`].
#[derive(Clone, Copy)]
struct Plan {
    mix: Ycsb,
    round: u64,
    start: u64,
    end: u64,
}

/// What the clients of one thread share.
struct Generator {
    plan: Plan,
    records: Records,
    requests: RefCell<RequestMix>,
    values: RefCell<Payloads>,
    tally: RefCell<Tally>,
}

/// Runs workload number `round` of the arguments. Fails after an interrupt.
pub(super) fn measure(
    target: &Target,
    servers: &[Process],
    records: &Records,
    arguments: &YcsbArgs,
    round: usize,
) -> Result<Figures> {
    let (mix, start) = (arguments.workloads[round], clock::now_nanos() + (arguments.warmup * 1e9) as u64);
    let plan = Plan { mix, round: round as u64, start, end: start + (arguments.seconds * 1e9) as u64 };
    let cpu_at = |moment: u64| {
        process::sleep(Duration::from_nanos(moment.saturating_sub(clock::now_nanos())))?;
        let of_node =
            |server: &Process| usage::cpu_seconds(&Path::new("/proc").join(server.id().to_string()));
        anyhow::Ok((servers.iter().filter_map(of_node).sum::<f64>(), ProcessCpu::now().total()))
    };
    let (mut tally, generators) = (Tally::default(), arguments.generators.min(arguments.clients));
    let (before, after) = std::thread::scope(|scope| {
        let generate = |number| {
            scope.spawn(move || {
                let share = arguments.workload(mix).share(number, generators);
                let generator = Rc::new(Generator {
                    plan,
                    records: records.clone(),
                    requests: RequestMix::new(&share, number, generators).into(),
                    values: Payloads::new(share.seed ^ plan.round << 32, 0, records.value_bytes).into(),
                    tally: RefCell::default(),
                });
                LocalSet::new().block_on(&runtime()?, generator.run(target, share.clients))
            })
        };
        let threads = Vec::from_iter((0..generators).map(generate));
        let cpu = (cpu_at(plan.start)?, cpu_at(plan.end)?);
        for thread in threads {
            tally.add(thread.join().map_err(|_| anyhow!("a generator has panicked"))??);
        }
        anyhow::Ok(cpu)
    })?;
    let mut all = Latencies::default();
    tally.operations.values().for_each(|latencies| all.add(latencies));
    let per_operation = |seconds: f64| seconds * 1e6 / tally.completed.max(1) as f64;
    Ok(Figures {
        workload: format!("{mix:?}"),
        operations_per_s: tally.completed as f64 / arguments.seconds,
        latency_us: all.summary(),
        node_cpu_us_per_operation: (!servers.is_empty()).then(|| per_operation(after.0 - before.0)),
        client_cpu_us_per_operation: per_operation(after.1 - before.1),
        tally,
    })
}

impl Generator {
    async fn run(self: Rc<Generator>, target: &Target, clients: u32) -> Result<Tally> {
        let connections = target.connect().await?.into_iter().cycle().take(clients as usize);
        let clients =
            Vec::from_iter(connections.map(|connection| spawn_local(self.clone().client(connection))));
        for client in clients {
            let left = Duration::from_nanos(self.plan.end.saturating_sub(clock::now_nanos()));
            tokio::time::timeout(left + PATIENCE, client).await.context("an operation got no answer")??;
        }
        Ok(self.tally.take())
    }

    async fn client(self: Rc<Generator>, connection: Connection) {
        let mut sent = clock::now_nanos();
        loop {
            let (operation, number) = self.requests.borrow_mut().next();
            let result =
                self.execute(&connection, operation, self.records.position(number, self.plan.round)).await;
            let mut now = clock::now_nanos();
            match result {
                Ok((kind, is_sound)) => {
                    self.requests.borrow_mut().on_done(operation, number);
                    let mut tally = self.tally.borrow_mut();
                    tally.wrong_reads += u64::from(!is_sound);
                    tally.inserted += u64::from(kind == "insert");
                    if now >= self.plan.start {
                        tally.operations.entry(kind).or_default().record(now - sent);
                        tally.completed += u64::from(now < self.plan.end);
                    }
                }
                Err(error) => {
                    self.tally.borrow_mut().add(Tally {
                        errors: 1,
                        first_error: Some(format!("{error:#}")),
                        ..Tally::default()
                    });
                    tokio::time::sleep(ERROR_PAUSE).await;
                    now = clock::now_nanos();
                }
            }
            if now >= self.plan.end || signals::interrupted() {
                return;
            }
            sent = now;
        }
    }

    /// Returns the operation's name, and whether all that it has read was sound.
    async fn execute(
        &self,
        connection: &Connection,
        operation: Operation,
        position: u64,
    ) -> Result<(&'static str, bool)> {
        let (records, key) = (&self.records, self.records.key(position));
        if operation == Operation::Read && self.plan.mix == Ycsb::E {
            let limit = 1 + self.requests.borrow_mut().sampler.below(SCAN_ROWS_MAX) as usize;
            let rows = connection.scan(&key, &records.scan_end(position, limit), limit).await?;
            let is_sound = rows.first().is_some_and(|first| first.0 == key)
                && rows.len() <= limit
                && rows.is_sorted_by(|low, high| low.0 < high.0)
                && rows.iter().all(|(key, value)| records.is_sound(key, value));
            return Ok(("scan", is_sound));
        }
        let is_sound = matches!(operation, Operation::Write { .. })
            || connection.read(&key).await?.is_some_and(|value| records.is_sound(&key, &value));
        if operation == Operation::Read {
            return Ok(("read", is_sound));
        }
        let value = self.values.borrow_mut().next_marked(position.to_le_bytes()).to_vec();
        connection.write(&key, &value).await?;
        let kind = match self.plan.mix.writes() {
            WriteKind::Update => "update",
            WriteKind::Insert => "insert",
            WriteKind::ReadModifyWrite => "read_modify_write",
        };
        Ok((kind, is_sound))
    }
}

impl Tally {
    fn add(&mut self, other: Tally) {
        for (kind, latencies) in &other.operations {
            self.operations.entry(kind).or_default().add(latencies);
        }
        self.completed += other.completed;
        self.inserted += other.inserted;
        self.errors += other.errors;
        self.wrong_reads += other.wrong_reads;
        self.first_error = self.first_error.take().or(other.first_error);
    }
}
