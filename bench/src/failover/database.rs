//! One fault on a database under load. Its nodes are the user's program, so their recovery is seen by polling their groups.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use logdrive_db::lower::server::admin_json::{GroupList, GroupRow};

use super::trial::{GroupRecovery, RECOVERY_SECONDS_MAX, TrialOutcome};
use crate::cli::{FailoverFault, RunArgs};
use crate::load::Workload;
use crate::load::endpoint::{BlockingConnection, Endpoint};
use crate::progress::ProgressDisplay;
use crate::run::database::Database;
use crate::run::database::keeper::Order;
use crate::run::measure::{RunObserver, measure};
use crate::run::sample::NodeSample;
use crate::{clock, process};

struct DatabaseTrial<'a> {
    /// Its first node fails.
    database: Database<'a>,
    connections: Vec<BlockingConnection>,
    fault: FailoverFault,
    steady_seconds: f64,
    injected_at: Option<u64>,
    /// The groups that have not recovered.
    pending: BTreeMap<u64, Milestones>,
    recoveries: Vec<GroupRecovery>,
    polled_second: f64,
}

#[derive(Default)]
struct Milestones {
    detection_ms: Option<f64>,
    /// With the end of the new leader's log, which has an entry of its term.
    election: Option<(f64, u64)>,
}

pub(super) fn run(
    arguments: &RunArgs,
    directory: &Path,
    fault: FailoverFault,
    steady_seconds: f64,
    settling: Duration,
    progress: &mut ProgressDisplay,
) -> Result<TrialOutcome> {
    let mut database = Database::open(arguments, directory, fault == FailoverFault::Partition)?;
    database.load(progress).and_then(|()| process::sleep(settling))?;
    database.failed_nodes = 1;
    let connections = database
        .job
        .addresses
        .iter()
        .map(|it| Endpoint::plain(it.clone()).connect())
        .collect::<Result<_>>()?;
    let (warmup, seconds) = (steady_seconds.min(1.0), 2.0 * steady_seconds + RECOVERY_SECONDS_MAX);
    let sources = database.sources(Workload { warmup, seconds, ..arguments.workload() })?;
    let (pending, recoveries) = Default::default();
    let mut trial = DatabaseTrial {
        database,
        connections,
        fault,
        steady_seconds,
        injected_at: None,
        pending,
        recoveries,
        polled_second: 0.0,
    };
    let run = measure(sources, &mut trial, progress)?;
    ensure!(
        trial.injected_at.is_some(),
        "no fault was injected: the run ended before node 1 led a range; raise --ranges"
    );
    if fault == FailoverFault::Drain {
        trial.connections[0].json(&["LOGDRIVE", "NODE", "DRAIN", "UNDO"])?;
    }
    let DatabaseTrial { mut database, pending, recoveries, .. } = trial;
    let (run, target) = (database.account(run)?, database.describe());
    Ok(TrialOutcome { run, target, recoveries, lost: pending.len(), check: Some(database.check()) })
}

fn groups(connection: &mut BlockingConnection) -> Result<Vec<GroupRow>> {
    Ok(serde_json::from_value::<GroupList>(connection.json(&["LOGDRIVE", "GROUP", "LIST"])?)?.groups)
}

impl DatabaseTrial<'_> {
    fn inject(&mut self) -> Result<()> {
        let led = groups(&mut self.connections[0])?.into_iter().filter(|row| row.role == "leader");
        self.pending = led.map(|row| (row.group, Milestones::default())).collect();
        if self.pending.is_empty() {
            return Ok(());
        }
        self.injected_at = Some(clock::now_nanos());
        match self.fault {
            FailoverFault::Kill => self.database.nodes.ask::<()>(0..1, &Order::Kill).map(drop),
            FailoverFault::Pause => self.database.nodes.ask::<()>(0..1, &Order::Pause).map(drop),
            FailoverFault::Partition => self.database.nodes.tell(&Order::Isolate(0)),
            FailoverFault::Drain => self.connections[0].json(&["LOGDRIVE", "NODE", "DRAIN"]).map(drop),
        }
    }

    fn poll_survivors(&mut self, injected_at: u64) -> Result<()> {
        for connection in &mut self.connections[1..] {
            let (rows, now_ms) = (groups(connection)?, clock::since(injected_at).as_secs_f64() * 1e3);
            for GroupRow { group, role, commit, last, .. } in rows.into_iter().filter(|row| row.leader != 1) {
                let Some(seen) = self.pending.get_mut(&group) else { continue };
                let detection_ms = *seen.detection_ms.get_or_insert(now_ms);
                let election = (role == "leader").then(|| *seen.election.get_or_insert((now_ms, last)));
                if let Some((election_ms, _)) = election.filter(|(_, end)| commit >= *end) {
                    self.recoveries.push(GroupRecovery {
                        group,
                        detection_ms,
                        election_ms,
                        first_commit_ms: now_ms,
                    });
                    self.pending.remove(&group);
                }
            }
        }
        Ok(())
    }
}

impl RunObserver for DatabaseTrial<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        self.database.samples()
    }

    fn on_tick(&mut self, seconds: f64) -> Result<ControlFlow<()>> {
        match self.injected_at {
            None if seconds >= self.steady_seconds => self.inject()?,
            Some(at) if !self.pending.is_empty() => {
                self.poll_survivors(at).map(|()| self.polled_second = seconds)?
            }
            Some(_) if seconds >= self.polled_second + self.steady_seconds => {
                return Ok(ControlFlow::Break(()));
            }
            _ => {}
        }
        self.database.on_tick(seconds)
    }
}
