//! A `failover` node. It runs in its own process so that it can be killed or stopped.
//!
//! At startup it sends its address, receives all peer addresses, sends its gateway addresses and receives those of all nodes.
//! It then answers each [`NodeRequest`].

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use logdrive::api::Completions;
use logdrive::runtime::{CoreClient, Service};
use logdrive_shard::{GroupId, HistoryEvent, NodeId};
use serde::{Deserialize, Serialize};

use crate::child::{from_parent, to_parent};
use crate::cli::{ChildArgs, RunArgs};
use crate::clock;
use crate::machine::{MachineKind, Requests};
use crate::run::check;
use crate::run::node::{LogPlan, NodeLauncher, listen};

/// The node that fails.
pub(super) const VICTIM: NodeId = NodeId(1);
/// The resolution of the times of election and first commit.
const TICK: Duration = Duration::from_millis(1);

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum NodeRequest {
    /// Answered with a [`Status`], like `Watch` and `Drain`.
    Status,
    /// Time the recovery of these groups.
    Watch(Vec<u64>),
    Drain,
    /// Answered with the groups that this node leads.
    Led,
    /// Answered with each group's applied index and digest.
    Digests,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Status {
    pub(super) leaders: u64,
    pub(super) snapshots: u64,
    pub(super) installed: u64,
    pub(super) elections: u64,
    pub(super) applied: u64,
    /// New milestones since the last status.
    pub(super) milestones: Vec<Milestone>,
}

/// Times are on [`clock::shared_nanos`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Milestone {
    /// This node wrote to a group as its new leader.
    Probed,
    /// That write committed.
    Recovered { group: u64, detected: u64, elected: u64, committed: u64 },
}

#[derive(Default)]
struct RecoveryWatch {
    /// The groups, and when the watch began.
    groups: OnceLock<(Vec<u64>, u64)>,
    milestones: Mutex<Vec<Milestone>>,
}

/// `logdrive-bench node`.
pub(crate) fn run(child: &ChildArgs) -> Result<()> {
    let (arguments, directory) = (&RunArgs::from_options(&child.options)?, &child.dir);
    let launcher = NodeLauncher {
        arguments,
        directory,
        log: LogPlan::new(&arguments.cluster, directory)?,
        gateways: Arc::default(),
    };
    let listener = listen()?;
    to_parent(&listener.local_addr()?)?;
    let (index, peers): (usize, Vec<SocketAddr>) = from_parent()?.context("no peers were sent")?;
    let watch = Arc::new(RecoveryWatch::default());
    let (shared, machine) = (Arc::clone(&watch), arguments.machine());
    let service: Box<Service> =
        Box::new(move |core| Box::pin(time_recovery(core, machine, Arc::clone(&shared))));
    let node = launcher.start(index, listener, &peers, service)?;
    to_parent(&node.gateways)?;
    let gateways = from_parent()?.context("no gateways were sent")?;
    launcher.gateways.get_or_init(|| gateways);
    let groups: Vec<GroupId> = (1..=arguments.cluster.groups).map(GroupId).collect();
    let status = || Status {
        leaders: node.sum(|core| core.leaders.into()),
        snapshots: node.sum(|core| core.snapshots_written),
        installed: node.sum(|core| core.snapshots_installed),
        elections: node.engine.leadership_epoch(),
        applied: node.applied.load(Ordering::Acquire),
        milestones: std::mem::take(&mut watch.milestones.lock().unwrap_or_else(PoisonError::into_inner)),
    };
    while let Some(request) = from_parent()? {
        match request {
            NodeRequest::Status => to_parent(&status())?,
            NodeRequest::Watch(groups) => {
                watch.groups.get_or_init(|| (groups, clock::shared_nanos()));
                to_parent(&status())?;
            }
            NodeRequest::Drain => {
                node.engine.drain(true);
                to_parent(&status())?;
            }
            NodeRequest::Led => {
                let led =
                    groups.iter().filter(|&&group| node.engine.leader_of(group).0 as usize == index + 1);
                to_parent(&led.map(|group| group.0).collect::<Vec<_>>())?;
            }
            NodeRequest::Digests => to_parent(&check::final_states(&node.engine, &groups)?)?,
        }
    }
    Ok(())
}

/// Writes to each watched group of this core as soon as this node leads it, so that the time of the first commit does not depend on when
/// the load happens to pick the group.
async fn time_recovery(core: CoreClient, machine: MachineKind, watch: Arc<RecoveryWatch>) {
    core.opt_out_of_glommio();
    let (groups, since) = loop {
        match watch.groups.get() {
            Some(groups) => break groups,
            None => core.sleep(TICK).await,
        }
    };
    let mut waiting: Vec<GroupId> = groups.iter().map(|&id| GroupId(id)).collect();
    waiting.retain(|&group| core.core_of(group) == Some(core.core()));
    let (port, mut answers, mut requests) =
        (core.open_port(), Completions::default(), Requests::new(machine));
    let (mut probes, mut epoch, mut silent_at) = (Vec::new(), None, None);
    while !core.is_stopping() {
        let now = clock::shared_nanos();
        silent_at = silent_at.or((!core.hears(VICTIM)).then_some(now));
        if epoch.replace(core.leadership_epoch()) != epoch {
            for group in waiting.extract_if(.., |group| core.leader_of(*group) == core.node()) {
                port.propose(probes.len() as u64, group, requests.write(0, b"failover"));
                probes.push((group, now));
                watch.push(Milestone::Probed);
            }
        }
        port.take(&mut answers);
        for (answer, _) in answers.iter() {
            let (group, elected) = probes[answer.token as usize];
            if answer.result.is_err() {
                waiting.push(group);
                epoch = None;
                continue;
            }
            let (client, watch, since) = (core.clone(), Arc::clone(&watch), *since);
            core.spawn(async move {
                let campaigned = first_campaign(&client, group, since).await;
                let detected = [silent_at, campaigned].into_iter().flatten().fold(elected, u64::min);
                watch.push(Milestone::Recovered { group: group.0, detected, elected, committed: now });
            });
        }
        core.sleep(TICK).await;
    }
}

impl RecoveryWatch {
    fn push(&self, milestone: Milestone) {
        self.milestones.lock().unwrap_or_else(PoisonError::into_inner).push(milestone);
    }
}

/// When this node first asked for votes after `since`. In a drain, that is when it was asked to take over.
async fn first_campaign(core: &CoreClient, group: GroupId, since: u64) -> Option<u64> {
    let history = core.group_status(group).await.ok()?.history;
    let is_campaign = |event| matches!(event, HistoryEvent::Rehearsed | HistoryEvent::Campaigned { .. });
    history
        .iter()
        .find(|(_, entry)| entry.at.0 >= since && is_campaign(entry.event))
        .map(|(_, entry)| entry.at.0)
}
