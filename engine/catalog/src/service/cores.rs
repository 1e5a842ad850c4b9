//! Measures a node's replicas, and moves them between its cores as the planner says.

use std::collections::BTreeMap;
use std::rc::Rc;

use logdrive::core::CoreId;
use logdrive::levels;
use logdrive::runtime::CoreMoveError;
use logdrive_shard::GroupId;

use super::calls::sample;
use super::host::Host;
use crate::CATALOG_GROUPS;
use crate::plan::{CorePlanner, Replica};
use crate::policy::Policy;
use crate::record::Stage;
use crate::reporter::Gauge;

/// A replica that could not move is left alone for up to this many intervals.
const AVOIDED_ROUNDS: u64 = 8;

struct Measured {
    gauge: Gauge,
    /// Its load since the last sample says nothing, because it has handed off leadership.
    has_moved: bool,
    /// It stays put until this round.
    free_in: u64,
}

pub(super) async fn even_cores(
    host: Rc<dyn Host>,
    policy: Policy,
    is_paused: impl Fn() -> bool,
    is_outdated: impl Fn() -> bool,
) {
    let (mut planner, mut measured) = (CorePlanner::default(), BTreeMap::new());
    for round in (0..).take_while(|_| !host.is_stopping() && !is_outdated()) {
        host.sleep_coarse(policy.interval).await;
        if host.level() < levels::CORE_MOVES {
            continue;
        }
        let replicas = measure(&*host, &policy, round, &mut measured).await;
        let end = host.now().after(policy.interval);
        for (group, to) in planner.round(&policy, host.cores().into(), replicas) {
            if is_paused() || is_outdated() || host.is_stopping() || host.now() > end {
                break;
            } else if !planner.is_open(to) {
                continue;
            }
            let moved = host.move_to_core(GroupId(group), CoreId(to as u16)).await;
            planner.on_moved(to, moved.is_ok());
            match &moved {
                Err(error @ CoreMoveError::Failed { .. }) => {
                    tracing::warn!(group, to, %error, "cannot even out the cores")
                }
                Err(error) => tracing::info!(group, to, %error, "the cores are evened out later"),
                Ok(()) => {}
            }
            // Two nodes that have kept each other from moving a group must not meet again.
            let pause =
                if moved.is_ok() { 2 } else { 2 + (group + u64::from(host.node().0)) % AVOIDED_ROUNDS };
            measured.entry(group).and_modify(|it| (it.has_moved, it.free_in) = (true, round + pause));
        }
    }
}

async fn measure(
    host: &dyn Host,
    policy: &Policy,
    round: u64,
    measured: &mut BTreeMap<u64, Measured>,
) -> Vec<Replica> {
    let (mut before, mut replicas) = (std::mem::take(measured), Vec::new());
    for id in host.group_ids().await {
        let (Ok(sample), Some(CoreId(core)), group) = (sample(host, id).await, host.core_of(id), id.0) else {
            continue;
        };
        let known = before.remove(&group).map(|mut known| {
            match std::mem::take(&mut known.has_moved) {
                true => known.gauge.resume(sample),
                false => _ = known.gauge.measure(policy, sample, None, false),
            }
            known
        });
        let known =
            known.unwrap_or_else(|| Measured { gauge: Gauge::new(0, sample), has_moved: false, free_in: 0 });
        let usage = &known.gauge.usage;
        let is_free = (host.groups() + 1..CATALOG_GROUPS.start).contains(&group)
            && usage.stage != Stage::New
            && round >= known.free_in;
        replicas.push(Replica { group, core: core.into(), load: usage.load, is_free });
        measured.insert(group, known);
    }
    replicas
}
