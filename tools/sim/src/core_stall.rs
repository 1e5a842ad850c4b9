//! Core stalls: one core gets no CPU while the rest of its node runs. A stall may begin between a turn and
//! the sending of its output.

use super::clock::{MICROSECOND, Nanos};
use super::node::CoreAt;
use super::observer::CheckResult;
use super::world::World;

/// A core's current or pending stall.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CoreStall {
    /// The core gets no CPU until this time.
    until: Nanos,
    /// Length of a stall that begins after the next turn, before its output is sent.
    after_turn: Nanos,
    /// The last turn's output has not been sent.
    has_unsent_output: bool,
}

impl World {
    /// When the core's stall, or its node's pause, ends.
    pub(super) fn stalled_until(&self, at: CoreAt) -> Nanos {
        let state = &self.cores[at.0];
        self.nodes[state.node].paused_until.max(state.stall.until)
    }

    /// Stalls a core, now or after its next turn.
    pub(super) fn stall_core(&mut self, node: usize, core: u32, span: Nanos, after_turn: bool) {
        let cores = self.nodes[node].cores.clone();
        let state = &mut self.cores[cores.start + core as usize % cores.len()];
        if after_turn {
            state.stall.after_turn = span;
        } else {
            state.stall.until = self.now + span;
        }
    }

    /// Begins a pending stall between a turn and its output. Returns true if there was one.
    pub(super) fn maybe_stall_after_turn(&mut self, at: CoreAt) -> bool {
        let now = self.now;
        let state = &mut self.cores[at.0];
        let span = std::mem::take(&mut state.stall.after_turn);
        if span > 0 {
            (state.stall.until, state.stall.has_unsent_output) = (now + span, true);
            state.turn_at = state.stall.until;
            self.reach("cores put aside after a turn");
        }
        span > 0
    }

    /// Sends the output that a stall held back. Returns true if there was any.
    pub(super) fn flush_stalled_output(
        &mut self,
        at: CoreAt,
    ) -> Result<bool, Box<super::observer::Violation>> {
        let state = &mut self.cores[at.0];
        if !std::mem::take(&mut state.stall.has_unsent_output) {
            return Ok(false);
        }
        state.turn_at = self.now + MICROSECOND;
        self.send_turn_output(at)?;
        Ok(true)
    }

    /// Ends the stalls of all cores of a node.
    pub(super) fn end_core_stalls(&mut self, node: usize) {
        for at in self.nodes[node].cores.clone() {
            let has_unsent_output = self.cores[at].stall.has_unsent_output;
            self.cores[at].stall = CoreStall { has_unsent_output, ..CoreStall::default() };
        }
        if self.nodes[node].responds(self.now) {
            self.resume(node);
        }
    }

    /// Sends a turn's frames, then its answers.
    pub(super) fn send_turn_output(&mut self, at: CoreAt) -> CheckResult {
        let node = self.cores[at.0].node;
        if self.send_frames(at)? || self.maybe_crash_at(node, super::faults::TurnPoint::BeforeAnswers)? {
            return Ok(());
        }
        self.take_answers(at)
    }
}
