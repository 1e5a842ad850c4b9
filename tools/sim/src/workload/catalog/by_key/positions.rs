//! Programs on any node that share a position, and read from the nearest replica.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use logdrive::api::{CallError, Error, ReadPolicy};
use logdrive_catalog::{Position, RangeClient};
use logdrive_shard::LogIndex;

use super::program::{Program, Seen};
use crate::check::{CheckResult, ensure};
use crate::machine::keys::ordered_name;
use crate::machine::rows::{decode_version, version_query};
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
    }
    Ok(())
}

async fn write(program: &mut Program, ranges: &RangeClient, key: u32, seen: &Cell<usize>) {
    let (command, patience) = (program.new_write(None).command(key, None), patience(&mut program.random));
    let answer = ranges.for_key(&ordered_name(key)).propose_by(command, program.deadline(patience)).await;
    let version = answer.ok().and_then(|answer| decode_version(answer.reply).ok());
    seen.set(seen.get().max(version.unwrap_or(0)));
}

async fn read(program: &mut Program, ranges: &RangeClient, key: u32, seen: &Cell<usize>) -> CheckResult {
    let is_bounded = chance(&mut program.random, 4);
    let policy =
        if is_bounded { ReadPolicy::Bounded { max_age: Duration::from_millis(300) } } else { ANY_AGE };
    let (name, patience, before) = (ordered_name(key), patience(&mut program.random), seen.get());
    let (query, deadline) = (version_query(key), program.deadline(patience));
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
