//! Clients that know only keys. The range client routes them, or with hash slots their node's directory does.

use std::time::Duration;

use logdrive::api::{Answer, CallError, CallOutcome, Caller, ReadPolicy, Request};
use logdrive_catalog::{Host, RangeClient};
use logdrive_shard::GroupId;

use super::shared::{Handles, SharedRef, handles_of};
use crate::machine::keys::{KEYS, ordered_name};
use crate::machine::rows::{keys_below_end, scan_query};
use crate::random::chance;
use crate::workload::programs::builtin::{LONG, patience, pause};
use crate::workload::programs::client::SimClient;
use crate::workload::programs::state::Keyed;
use crate::workload::programs::task::ClientResult;
use crate::workload::slots::first_slot;

#[derive(Clone, Copy)]
enum Way {
    Write,
    WriteOnce,
    Read(ReadPolicy),
}

pub(super) async fn use_keys(shared: SharedRef, client: SimClient) -> ClientResult {
    let (Some(handles), mut random) = (handles_of(&shared, &client), client.random()) else { return Ok(()) };
    for _ in 0..16 {
        pause(&client, &mut random, 100).await;
        let policy = if chance(&mut random, 3) { ReadPolicy::Follower } else { ReadPolicy::Linearizable };
        let (key, patience) = (random.below(KEYS as u64) as u8, patience(&mut random));
        let way = match (random.below(12), &handles.ranges) {
            (0, Some(ranges)) => {
                let _ = scan(&handles, ranges, policy, patience).await?;
                continue;
            }
            (0..4, _) => Way::Read(policy),
            (4..8, _) => Way::Write,
            _ => Way::WriteOnce,
        };
        let _ = call(&shared, &handles, key, way, patience).await;
    }
    Ok(())
}

/// In a healed cluster, every node reaches every key, with whatever its caches hold.
pub(super) async fn read_all(shared: SharedRef, _: SimClient) -> ClientResult {
    let nodes = Vec::from_iter(shared.borrow().nodes.values().cloned());
    for handles in nodes {
        for key in 0..KEYS as u8 {
            call(&shared, &handles, key, Way::Read(ReadPolicy::Linearizable), LONG).await?;
        }
        if let Some(ranges) = &handles.ranges {
            scan(&handles, ranges, ReadPolicy::Linearizable, LONG).await??;
        }
    }
    Ok(())
}

async fn call(
    shared: &SharedRef,
    handles: &Handles,
    key: u8,
    way: Way,
    patience: Duration,
) -> Result<Answer, CallError> {
    shared.borrow_mut().calls += 1;
    let keyed = Keyed { key, number: shared.borrow().calls };
    let (name, payload) = (ordered_name(key.into()), keyed.encode());
    let group = handles.service.directory().group_of(first_slot(key.into()));
    let direct = handles.host.client(GroupId(group.unwrap_or(1)));
    let deadline = direct.now() + patience;
    let result = match (handles.ranges.as_ref().map(|ranges| ranges.for_key(&name)), way) {
        (Some(by_key), Way::Write) => by_key.propose_by(payload, deadline).await,
        (Some(by_key), Way::WriteOnce) => by_key.propose_once_by(payload, deadline).await,
        (Some(by_key), Way::Read(policy)) => by_key.read_by(policy, payload, deadline).await,
        (None, Way::Read(policy)) => direct.call(Request::read(policy, payload), patience).await,
        (None, _) => direct.call(Request::write(payload), patience).await,
    };
    if !matches!(way, Way::Read(_)) {
        let outcome = result.as_ref().map_or_else(|failure| failure.outcome, |_| CallOutcome::Ran);
        shared.borrow_mut().outcomes.insert(keyed, outcome);
    }
    result
}

/// Walks all ranges. The outer error says that it has missed a key, met one twice, or got one from a group that does not have it.
async fn scan(
    handles: &Handles,
    ranges: &RangeClient,
    policy: ReadPolicy,
    patience: Duration,
) -> Result<Result<(), CallError>, String> {
    let (mut scan, mut seen) = (ranges.scan(&[]), 0_u16);
    let deadline = handles.host.client(GroupId(1)).now() + patience;
    loop {
        let part = match scan.next_by(policy, scan_query, deadline).await {
            Ok(Some(part)) => part,
            Ok(None) if seen == u16::MAX => return Ok(Ok(())),
            Ok(None) => return Err(format!("a scan has covered only the keys {seen:#018b}")),
            Err(failure) => return Ok(Err(failure)),
        };
        let covered = (0..KEYS as u32).filter(|key| part.keys.contains(&ordered_name(*key)));
        let covered: u16 = covered.map(|key| 1 << key).sum();
        let owned =
            keys_below_end(&part.answer.reply).map_err(|error| format!("a scan gave {part:?}: {error}"))?;
        if covered & seen != 0 || covered & !owned != 0 {
            return Err(format!("after the keys {seen:#018b}, a scan gave {part:?}"));
        }
        seen |= covered;
    }
}
