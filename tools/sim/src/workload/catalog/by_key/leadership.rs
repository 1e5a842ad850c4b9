//! Programs that serve a key under a lease, and others that go on writing in the terms of those leases.

use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{Caller, Error, ReadPolicy, Request};
use logdrive_catalog::Host;
use logdrive_shard::{GroupId, Moment};

use super::program::Program;
use crate::check::{CheckResult, ensure};
use crate::machine::keys::ordered_name;
use crate::machine::rows::{Fence, decode_version, version_get};
use crate::plan::inputs::RowsBug;
use crate::random::chance;
use crate::workload::catalog::host::{Errand, SimHost};
use crate::workload::programs::builtin::{patience, pause};
use crate::workload::programs::local::HeldLease;

/// A node that has stopped answers no errand. This is long enough for an election.
const PATIENCE: Duration = Duration::from_millis(500);

/// The first request for a lease may only start the round that grants it.
const LEASE_TRIES: usize = 3;

/// Builds its state for a key on a node that believes it leads, and serves that key for as long as the term lasts.
pub(super) async fn serve_under_leases(mut program: Program) -> CheckResult {
    let key = program.any_key();
    let name = ordered_name(key);
    let Ok(range) = program.ranges.for_key(&name).group_by(program.deadline(PATIENCE)).await else {
        return Ok(());
    };
    let Some(host) = any_leader(&mut program, range.id()) else { return Ok(()) };
    let Some(mut lease) = take_lease(&program, &host, range.id()).await else { return Ok(()) };
    // A term counts only for the keys that its group has.
    let has_key = matches!(read_locally(&program, &host, &lease, key).await, Some(Ok(_)));
    if !has_key || !keep_lease(&program, &host, &mut lease).await {
        return Ok(());
    }
    program.saved.borrow_mut().fences.push((key, Fence { term: lease.term, group: lease.group }));
    for _ in 0..program.random.below(8) {
        let pause_ms = if chance(&mut program.random, 8) { 1_000 } else { 60 };
        pause(&program.client, &mut program.random, pause_ms).await;
        let command = program.new_write(None).command(key, None);
        let written = program.ranges.for_key(&name).propose_by(command, program.deadline(PATIENCE)).await;
        let written =
            written.ok().and_then(|answer| Some((answer.group, decode_version(answer.reply).ok()?)));
        let fence = program.executed(key, |writes| writes.iter().rev().find_map(|write| write.fence));
        let read = read_locally(&program, &host, &lease, key).await;
        if !program.leases_hold || !keep_lease(&program, &host, &mut lease).await {
            break;
        }
        let is_fresh = match (read, written) {
            (Some(Err(Error::Moved { .. })), _) => false,
            (Some(Ok(read)), Some((_, version))) => read >= version,
            _ => true,
        };
        // Otherwise a cache on the holder would have missed a write.
        let is_alone = written.is_none_or(|(group, _)| group == lease.group)
            && fence.is_none_or(|fence| fence.term <= lease.term);
        ensure(is_fresh && is_alone, "no read under a valid lease is stale", || {
            format!("key {key} under {lease:?}: read {read:?}, after the write {written:?} and {fence:?}")
        })
        .map_err(|broken| broken.in_group(lease.group).on_node(host.node()))?;
        program.mark("by key: reads under a lease", matches!((read, written), (Some(Ok(_)), Some(_))));
    }
    Ok(())
}

/// Writes in terms of any age, to the group of that term or to the one that has the key now.
pub(super) async fn write_fenced(mut program: Program) -> CheckResult {
    for _ in 0..12 {
        pause(&program.client, &mut program.random, 100).await;
        let count @ 1.. = program.saved.borrow().fences.len() else { continue };
        let chosen = program.recent(count);
        let (key, fence) = program.saved.borrow().fences[chosen];
        let is_elsewhere = |&(other, later): &(u32, Fence)| other == key && later.group != fence.group;
        let has_left = program.saved.borrow().fences[chosen..].iter().any(is_elsewhere);
        let follows_key = chance(&mut program.random, 2);
        let range = match follows_key {
            true => program.ranges.for_key(&ordered_name(key)).group_by(program.deadline(PATIENCE)).await,
            false => Ok(program.handles.host.client(fence.group)),
        };
        let Ok(range) = range else { continue };
        let command = program.new_write(Some(fence)).command(key, None);
        let request = match program.bug {
            Some(RowsBug::NoFences) => Request::write(command),
            _ => Request::write_in_term(fence.term, command),
        };
        let result = range.call(request, patience(&mut program.random)).await;
        program.mark("by key: fenced writes", result.is_ok());
        if follows_key && result.is_err_and(|failure| matches!(failure.error, Error::TermEnded { .. })) {
            program.mark("by key: fences refused in another range", range.id() != fence.group);
            program
                .mark("by key: fences refused after the key returned", range.id() == fence.group && has_left);
        }
    }
    Ok(())
}

fn any_leader(program: &mut Program, group: GroupId) -> Option<Rc<SimHost>> {
    let shared = program.shared.borrow();
    let hosts = shared.nodes.values().map(|handles| &handles.host);
    let leaders = Vec::from_iter(hosts.filter(|host| host.leader_of(group) == host.node()));
    leaders.get(program.random.below(leaders.len().max(1) as u64) as usize).copied().cloned()
}

async fn take_lease(program: &Program, host: &SimHost, group: GroupId) -> Option<HeldLease> {
    for _ in 0..LEASE_TRIES {
        match program.within(PATIENCE, host.errand(|reply| Errand::Lease(group, reply))).await? {
            Some(lease) if program.bug == Some(RowsBug::EndlessLeases) => {
                return Some(HeldLease { end: Moment(u64::MAX), ..lease });
            }
            Some(lease) => return Some(lease),
            None => program.client.sleep(Duration::from_millis(3)).await,
        }
    }
    None
}

/// Whether the lease is still valid, or could be renewed in the same term.
async fn keep_lease(program: &Program, host: &SimHost, lease: &mut HeldLease) -> bool {
    let Some(now) = program.within(PATIENCE, host.errand(Errand::Clock)).await else { return false };
    if now < lease.end {
        return true;
    }
    let renewed = take_lease(program, host, lease.group).await.filter(|next| next.term == lease.term);
    renewed.map(|renewed| *lease = renewed).is_some()
}

/// The version of a key in the holder's own replica.
async fn read_locally(
    program: &Program,
    host: &SimHost,
    lease: &HeldLease,
    key: u32,
) -> Option<Result<usize, Error>> {
    let policy = ReadPolicy::Local { min_index: lease.index, max_wait: Duration::ZERO };
    match program.within(PATIENCE, host.read(lease.group, policy, &version_get(key))).await? {
        Ok(reply) => decode_version(reply).ok().map(Ok),
        Err(error) => Some(Err(error)),
    }
}
