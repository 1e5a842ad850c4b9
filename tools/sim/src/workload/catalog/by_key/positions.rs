//! Programs on any node that share a position, and read from the nearest replica.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{CallError, Error, ReadPolicy};
use logdrive_catalog::{Host, Position, RangeClient};
use logdrive_shard::LogIndex;

use super::program::{Program, Seen};
use crate::check::{CheckResult, ensure};
use crate::machine::keys::ordered_name;
use crate::machine::rows::{decode_version, version_get, version_query};
use crate::plan::inputs::RowsBug;
use crate::random::chance;
use crate::workload::programs::builtin::{patience, pause};

const ANY_AGE: ReadPolicy = ReadPolicy::Local { min_index: LogIndex(0), max_wait: Duration::ZERO };

pub(super) async fn read_nearby(mut program: Program) -> CheckResult {
    if chance(&mut program.random, 2) {
        // As if it came from another process.
        let seen = &mut program.saved.borrow_mut().seen;
        let position = seen.position.to_string().parse().expect("it is the text of a position");
        *seen = Rc::new(Seen { position, versions: seen.versions.clone() });
    }
    let seen = Rc::clone(&program.saved.borrow().seen);
    let is_forgetful = program.bug == Some(RowsBug::NoPositions);
    for _ in 0..12 {
        pause(&program.client, &mut program.random, 50).await;
        let key = program.any_key();
        let at = |position: &Position| if is_forgetful { Position::default() } else { position.clone() };
        let (writer, reader) = (program.ranges.at(at(&seen.position)), program.ranges.at(at(&seen.position)));
        if chance(&mut program.random, 2) {
            write(&mut program, &writer, key, &seen.versions[key as usize]).await;
        }
        read(&mut program, &reader, key, &seen.versions[key as usize]).await?;
        if chance(&mut program.random, 3) {
            read_with_age(&mut program).await?;
        }
    }
    Ok(())
}

async fn write(program: &mut Program, ranges: &RangeClient, key: u32, seen: &Cell<usize>) {
    let (command, patience) = (program.new_write(None).command(key, None), patience(&mut program.random));
    let answer = ranges.for_key(&ordered_name(key)).propose_by(command, program.deadline(patience)).await;
    if let Err(CallError { error: Error::CutOff { .. }, .. }) = answer {
        program.mark("by key: writes refused in a cut", true);
    }
    let version = answer.ok().and_then(|answer| decode_version(answer.reply).ok());
    seen.set(seen.get().max(version.unwrap_or(0)));
    program
        .saved
        .borrow_mut()
        .acknowledged
        .extend(version.map(|version| (key, version, program.client.now())));
}

/// It has no position, which would hide a state that is too old. Its bound outlasts the run, so it relies on the ages that nodes keep.
async fn read_with_age(program: &mut Program) -> CheckResult {
    let (key, patience, began) = (program.any_key(), patience(&mut program.random), program.client.now());
    let (name, policy) = (ordered_name(key), ReadPolicy::Bounded { max_age: Duration::from_secs(3_600) });
    let read = program.ranges.for_key(&name).read_by(policy, version_query(key), program.deadline(patience));
    let Ok(answer) = read.await else { return Ok(()) };
    let Ok(version) = decode_version(answer.reply) else { return Ok(()) };
    let host = &program.handles.host;
    let is_alone = answer.node == host.node() && !host.leader_of(answer.group).is_some();
    program.mark("by key: bounded reads without a leader", is_alone);
    // The replica's clock may be slow.
    let (since, saved) = (began.saturating_sub(answer.age + answer.age / 49), program.saved.borrow());
    let missed =
        saved.acknowledged.iter().find(|&&(of, newer, at)| of == key && newer > version && at < since);
    ensure(missed.is_none() || !program.leases_hold, "a bounded read is no older than it says", || {
        format!(
            "key {key} has version {version} at {began:?} and the age of {:?}, without {missed:?}",
            answer.age
        )
    })
    .map_err(|broken| broken.in_group(answer.group).on_node(answer.node))
}

async fn read(program: &mut Program, ranges: &RangeClient, key: u32, seen: &Cell<usize>) -> CheckResult {
    let is_bounded = chance(&mut program.random, 4);
    let policy =
        if is_bounded { ReadPolicy::Bounded { max_age: Duration::from_millis(300) } } else { ANY_AGE };
    let (name, patience, before) = (ordered_name(key), patience(&mut program.random), seen.get());
    let query = if is_bounded { version_query(key) } else { version_get(key) };
    let deadline = program.deadline(patience);
    let result = match chance(&mut program.random, 4) {
        true => {
            ranges.scan(&name).next_by(policy, |_| query, deadline).await.map(|it| it.map(|it| it.answer))
        }
        false => ranges.for_key(&name).read_by(policy, query, deadline).await.map(Some),
    };
    let is_lost = matches!(result, Err(CallError { error: Error::PositionLost, .. }));
    ensure(!is_lost, "a position is lost only in a recovery", || format!("key {key}: {result:?}"))?;
    let Ok(Some(answer)) = result else { return Ok(()) };
    let Ok(version) = decode_version(answer.reply) else { return Ok(()) };
    ensure(version >= before, "a read at a position never goes back", || {
        format!("key {key} had version {before}, and has {version} at index {}", answer.index)
    })
    .map_err(|broken| broken.in_group(answer.group).on_node(answer.node))?;
    seen.set(seen.get().max(version));
    program.mark("by key: reads at a position", before > 0);
    program.mark("by key: stale reads at a position", program.executed(key, |writes| writes.len() > version));
    Ok(())
}
