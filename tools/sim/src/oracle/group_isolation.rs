//! No group sees another group's data: every payload in a group's log or appends was proposed to that group.
//! `commands` covers applied entries, and `durability` calls this module for entries on disk.

use logdrive::wire::{EntryKind, FrameView};
use logdrive_shard::{GroupId, SessionEntry, SessionOp};

use crate::check::{CheckResult, ensure};
use crate::cluster::node::CoreAt;
use crate::machine::commands::is_from_engine;
use crate::world::state::{Observer, World};

/// Checks the payloads in frames.
#[derive(Default)]
pub struct GroupIsolation;

/// The attempt named in a payload; `None` for entries without a command.
fn attempt_of(kind: EntryKind, payload: &[u8]) -> Option<u64> {
    let command = match kind {
        EntryKind::Payload if is_from_engine(payload) => return None,
        EntryKind::Payload => payload,
        EntryKind::Session => match SessionEntry::decode(payload).ok()?.op {
            SessionOp::Command { command, .. } => command,
            SessionOp::Open | SessionOp::Close { .. } | SessionOp::KeepAlive { .. } => return None,
        },
        EntryKind::Empty | EntryKind::Config => return None,
    };
    command.first_chunk().copied().map(u64::from_le_bytes)
}

/// Checks that a payload was proposed to `group`. `group_of` maps attempts to groups.
pub(super) fn check(
    kind: EntryKind,
    payload: &[u8],
    group: GroupId,
    group_of: impl FnOnce(u64) -> Option<GroupId>,
) -> CheckResult {
    let Some(attempt) = attempt_of(kind, payload) else { return Ok(()) };
    let proposed = group_of(attempt);
    ensure(proposed == Some(group), "no group reads another group's bytes", || {
        format!("attempt {attempt} was proposed in group {proposed:?}")
    })
}

/// The group that an attempt was made in.
pub(super) fn group_of(world: &World, attempt: u64) -> Option<GroupId> {
    let known = (attempt as usize) < world.client_history().attempts.len();
    known.then(|| world.group_of_attempt(attempt))
}

impl Observer for GroupIsolation {
    fn name(&self) -> &'static str {
        "own bytes"
    }

    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        for (address, _, entries) in frame.appends().chain(frame.fetched()) {
            let Some(group) = world.addressee(to, address) else { continue };
            for (kind, payload) in entries {
                check(kind, payload, group, |attempt| group_of(world, attempt))
                    .map_err(|broken| broken.in_group(group).on_node(world.node_id(from)))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_payload_from_another_group() {
        let group_of = |attempt| (attempt == 7).then_some(GroupId(3));
        let mut payload = 7_u64.to_le_bytes().to_vec();
        payload.extend_from_slice(b"padding");
        check(EntryKind::Payload, &payload, GroupId(3), group_of).unwrap();
        check(EntryKind::Config, &payload, GroupId(4), group_of).unwrap();
        let broken = check(EntryKind::Payload, &payload, GroupId(4), group_of).unwrap_err();
        assert_eq!(broken.assertion, "no group reads another group's bytes");
        payload[0] = 8;
        let broken = check(EntryKind::Payload, &payload, GroupId(3), group_of).unwrap_err();
        assert_eq!(broken.assertion, "no group reads another group's bytes");
    }
}
