//! Programs that save writes with request ids, and repeat those that any of them has saved.

use std::time::Duration;

use logdrive::api::ReadPolicy;
use logdrive_rows::{ErrorKind, RequestId, wire};

use super::program::{Program, SavedRequest};
use crate::check::{CheckResult, ensure};
use crate::machine::keys::ordered_name;
use crate::machine::rows::decode_version;
use crate::plan::inputs::RowsBug;
use crate::random::chance;
use crate::workload::programs::builtin::{LONG, patience, pause};

pub(super) async fn write_with_ids(mut program: Program) -> CheckResult {
    for _ in 0..12 {
        pause(&program.client, &mut program.random, 100).await;
        let (count, patience) = (program.saved.borrow().requests.len(), patience(&mut program.random));
        let chosen = match count == 0 || chance(&mut program.random, 2) {
            true => save_request(&mut program, patience).await,
            false => Some(program.recent(count)),
        };
        if let Some(chosen) = chosen {
            send(&program, chosen, patience).await?;
        }
    }
    Ok(())
}

/// Repeats every request in the healed cluster.
pub(super) async fn repeat_all(program: &mut Program) -> CheckResult {
    let count = program.saved.borrow().requests.len();
    for chosen in 0..count {
        send(program, chosen, LONG).await?;
    }
    Ok(())
}

/// Makes an id from the time of the key's range, as the client does.
async fn save_request(program: &mut Program, patience: Duration) -> Option<usize> {
    let key = program.any_key();
    let (name, deadline) = (ordered_name(key), program.deadline(patience));
    let query = wire::encode_time_query(&name);
    let answer =
        program.ranges.for_key(&name).read_by(ReadPolicy::Linearizable, query, deadline).await.ok()?;
    let (time, write) = (wire::decode_time(&answer.reply).ok()?, program.new_write(None));
    let id = RequestId::from_parts(time, write.number.into());
    let requests = &mut program.saved.borrow_mut().requests;
    requests.push(SavedRequest { key, id, write, answered_by: None });
    Some(requests.len() - 1)
}

async fn send(program: &Program, chosen: usize, patience: Duration) -> CheckResult {
    let request @ SavedRequest { key, id, write, answered_by } = program.saved.borrow().requests[chosen];
    let has_run = program.executed(key, |writes| writes.contains(&write));
    let command = write.command(key, Some(id).filter(|_| program.bug != Some(RowsBug::NoIds)));
    let sent = program
        .ranges
        .for_key(&ordered_name(key))
        .propose_by(command.clone(), program.deadline(patience))
        .await;
    let Ok(answer) = sent else { return Ok(()) };
    let outcome = decode_version(answer.reply);
    if outcome.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unknown) {
        // A wrong clock has made it too old or too new.
        program.mark("by key: ids refused", true);
        return Ok(());
    }
    let first = program.executed(key, |writes| writes.iter().position(|other| *other == write));
    let is_first = outcome.as_ref().is_ok_and(|version| first.map(|before| before + 1) == Some(*version));
    ensure(is_first, "a repeated id gets its first outcome", || {
        format!("{request:?} ran after version {first:?}, and got {outcome:?}")
    })
    .map_err(|broken| broken.in_group(answer.group))?;
    program.shared.borrow_mut().acknowledged.insert((key, command));
    program.saved.borrow_mut().requests[chosen].answered_by.get_or_insert(answer.group);
    program.mark("by key: ids repeated after a lost answer", has_run && answered_by.is_none());
    program.mark("by key: ids repeated in another range", answered_by.is_some_and(|it| it != answer.group));
    Ok(())
}
