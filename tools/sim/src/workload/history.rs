//! All requests of a run, with their answers.

use std::collections::BTreeMap;

use logdrive::api::Error;
use logdrive_shard::{GroupId, LogIndex, NodeId};

use super::ops::{Attempt, ClientHistory, ClientOp};
use crate::clock::Nanos;
use crate::machine::commands::Applied;

/// What clients asked and were told, and where their commands were applied.
#[derive(Default)]
pub(crate) struct RequestHistory {
    client_history: ClientHistory,
    /// The group of each attempt. After a split, it may differ from that of the operation.
    attempt_groups: Vec<GroupId>,
    applied_positions: BTreeMap<u64, u64>,
}

impl RequestHistory {
    pub(crate) fn client_history(&self) -> &ClientHistory {
        &self.client_history
    }

    pub(crate) fn add_op(&mut self, op: ClientOp) {
        self.client_history.ops.push(op);
    }

    /// Enters an attempt at an operation, and returns its number.
    pub(crate) fn add_attempt(&mut self, op: u64, group: GroupId, node: NodeId) -> u64 {
        let attempt = self.client_history.attempts.len() as u64;
        self.client_history.attempts.push(Attempt { op, node, answer: None, door: None, told: false });
        let op = &mut self.client_history.ops[op as usize];
        op.attempt = attempt;
        // The new attempt may have an effect, whatever became of the last.
        op.answer.take_if(|answer| answer.is_err());
        self.attempt_groups.push(group);
        attempt
    }

    /// Notes the client connection that an attempt was sent on.
    pub(crate) fn set_door(&mut self, attempt: u64, door: u32) {
        self.client_history.attempts[attempt as usize].door = Some(door);
    }

    /// Enters a core's answer, with its time and its place in the trace. Returns whether it is the attempt's first.
    pub(crate) fn add_answer(
        &mut self,
        attempt: u64,
        at: (Nanos, u64),
        result: Result<LogIndex, Error>,
        reply: &[u8],
    ) -> bool {
        let attempt = &mut self.client_history.attempts[attempt as usize];
        let op = &mut self.client_history.ops[attempt.op as usize];
        if op.answer.is_none_or(|answer| answer.is_err()) {
            (op.answer, op.ended) = (Some(result), Some(at));
            op.reply.clear();
            op.reply.extend_from_slice(reply);
        }
        attempt.answer.replace(result).is_none()
    }

    /// Notes that an attempt's answer has reached its caller.
    pub(crate) fn mark_told(&mut self, attempt: u64) {
        self.client_history.attempts[attempt as usize].told = true;
    }

    pub(crate) fn note_applied(&mut self, applied: &Applied) {
        let attempt = applied.attempt.and_then(|attempt| self.client_history.attempts.get(attempt as usize));
        if let Some(attempt) = attempt {
            self.applied_positions.entry(attempt.op).or_insert(applied.place + 1);
        }
    }

    /// The count of commands of an operation's group once the operation was applied.
    pub(crate) fn applied_position(&self, op: u64) -> Option<u64> {
        self.applied_positions.get(&op).copied()
    }

    /// The answer to an attempt; `None` until it reaches the caller.
    pub(crate) fn answer(&self, attempt: u64) -> Option<Result<LogIndex, Error>> {
        let Attempt { answer, told, .. } = self.client_history.attempts[attempt as usize];
        answer.filter(|_| told)
    }

    /// The group that an attempt was sent to.
    pub(crate) fn group_of_attempt(&self, attempt: u64) -> GroupId {
        self.attempt_groups[attempt as usize]
    }
}
