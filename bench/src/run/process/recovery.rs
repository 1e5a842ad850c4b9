//! Times the recovery of the groups that a failed node led, on the nodes that take them over.

use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use logdrive::api::Completions;
use logdrive::runtime::CoreClient;
use logdrive_shard::{GroupId, HistoryEvent, NodeId};
use serde::{Deserialize, Serialize};

use crate::clock;
use crate::machine::{MachineKind, Requests};

/// The node that fails.
const VICTIM: NodeId = NodeId(1);
/// The resolution of the times of election and first commit.
const TICK: Duration = Duration::from_millis(1);
/// How often a core looks whether the watch has begun. A failover waits for longer than that.
pub(crate) const WATCH_POLL: Duration = Duration::from_millis(20);

/// Times are on [`clock::shared_nanos`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Milestone {
    /// This node wrote to a group as its new leader.
    Probed,
    /// That write committed.
    Recovered { group: u64, detected: u64, elected: u64, committed: u64 },
}

#[derive(Default)]
pub(super) struct RecoveryWatch {
    /// The groups, and when the watch began.
    groups: OnceLock<(Vec<u64>, u64)>,
    milestones: Mutex<Vec<Milestone>>,
}

/// Writes to each watched group of this core as soon as this node leads it, so that the time of the first commit does not depend on when
/// the load happens to pick the group.
pub(super) async fn time_recovery(core: CoreClient, machine: MachineKind, watch: Arc<RecoveryWatch>) {
    core.opt_out_of_glommio();
    let (groups, since) = loop {
        match watch.groups.get() {
            Some(groups) => break groups,
            None if core.is_stopping() => return,
            None => core.sleep(WATCH_POLL).await,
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
    pub(super) fn begin(&self, groups: Vec<u64>) {
        self.groups.get_or_init(|| (groups, clock::shared_nanos()));
    }

    /// The milestones since the last call.
    pub(super) fn take(&self) -> Vec<Milestone> {
        std::mem::take(&mut self.milestones.lock().unwrap_or_else(PoisonError::into_inner))
    }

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
