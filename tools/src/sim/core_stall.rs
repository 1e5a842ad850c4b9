//! Executors that get no CPU while the other cores of their node go on, at any point: also when a turn has ended and nothing of it has left.

use super::clock::{MICROSECOND, Nanos};
use super::node::CoreAt;
use super::observer::CheckResult;
use super::world::World;

/// What keeps a core from its CPU.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CoreStall {
    /// It gets none until then.
    until: Nanos,
    /// It is put aside for so long as soon as it has turned, before anything leaves.
    after_turn: Nanos,
    /// What its last turn made has not left.
    has_unsent_output: bool,
}

impl World {
    /// Until when a core gets no CPU, alone or with its node.
    pub(super) fn stalled_until(&self, at: CoreAt) -> Nanos {
        let state = &self.cores[at.0];
        self.nodes[state.node].paused_until.max(state.stall.until)
    }

    /// A core of a node is put aside, now or after its next turn.
    pub(super) fn stall_core(&mut self, node: usize, core: u32, span: Nanos, after_turn: bool) {
        let cores = self.nodes[node].cores.clone();
        let state = &mut self.cores[cores.start + core as usize % cores.len()];
        if after_turn {
            state.stall.after_turn = span;
        } else {
            state.stall.until = self.now + span;
        }
    }

    /// Whether a core is put aside here, between its turn and what leaves after it.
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

    /// What a core owes since it was put aside leaves first. True if there was something.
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

    /// Every core of a node has its CPU again.
    pub(super) fn end_core_stalls(&mut self, node: usize) {
        for at in self.nodes[node].cores.clone() {
            let has_unsent_output = self.cores[at].stall.has_unsent_output;
            self.cores[at].stall = CoreStall { has_unsent_output, ..CoreStall::default() };
        }
        if self.nodes[node].responds(self.now) {
            self.resume(node);
        }
    }

    /// The frames of a turn, then its answers.
    pub(super) fn send_turn_output(&mut self, at: CoreAt) -> CheckResult {
        let node = self.cores[at.0].node;
        if self.send_frames(at)? || self.maybe_crash_at(node, super::faults::TurnPoint::BeforeAnswers)? {
            return Ok(());
        }
        self.take_answers(at)
    }
}
