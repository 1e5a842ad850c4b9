//! The hooks through which checks observe a run. A check implements [`Observer`] and returns any violation
//! that it finds.

use logdrive::wire::FrameView;
use logdrive_shard::{GroupId, NodeId};

use super::clock::Nanos;
use super::disk::DiskEvent;
use super::faults::Fault;
use super::machine::Applied;
use super::node::CoreAt;
use super::world::World;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{assertion}: {what}")]
pub struct Violation {
    /// The assertion's name. It contains no run-specific values, so the minimiser can compare failures by it.
    pub assertion: &'static str,
    /// The evidence.
    pub what: String,
    /// The group concerned.
    pub group: Option<GroupId>,
    /// The node concerned.
    pub node: Option<NodeId>,
    /// The time, filled in by the run.
    pub at: Nanos,
}

/// The result of a check.
pub type CheckResult = Result<(), Box<Violation>>;

impl Violation {
    /// A violation of `assertion`.
    pub fn new(assertion: &'static str, what: impl Into<String>) -> Box<Violation> {
        Box::new(Violation { assertion, what: what.into(), group: None, node: None, at: 0 })
    }

    /// Sets the group.
    pub fn in_group(mut self: Box<Violation>, group: GroupId) -> Box<Violation> {
        self.group = Some(group);
        self
    }

    /// Sets the node.
    pub fn on_node(mut self: Box<Violation>, node: NodeId) -> Box<Violation> {
        self.node = Some(node);
        self
    }
}

/// Returns a violation of `assertion`, described by `what`, unless `holds`.
pub fn ensure(holds: bool, assertion: &'static str, what: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(Violation::new(assertion, what())) }
}

/// A check. Each hook sees the whole world (cores, disks, network and client history) at the time of its
/// event. Hooks must not draw random numbers or modify the world.
#[allow(unused_variables)]
pub trait Observer {
    /// The check's name in reports.
    fn name(&self) -> &'static str;

    /// Whether to call [`Observer::disk`], which slows the run.
    fn wants_disk(&self) -> bool {
        false
    }

    /// A fault is injected.
    fn struck(&mut self, world: &World, fault: &Fault) -> CheckResult {
        Ok(())
    }

    /// A core has finished recovery.
    fn opened(&mut self, world: &World, core: CoreAt) -> CheckResult {
        Ok(())
    }

    /// A node stopped. Its cores no longer exist.
    fn stopped(&mut self, world: &World, node: usize) -> CheckResult {
        Ok(())
    }

    /// A core completed a turn. `changed` lists the slots whose summary changed; [`World::core`] has the full
    /// state.
    fn turned(&mut self, world: &World, core: CoreAt, changed: &[ChangedSlot]) -> CheckResult {
        Ok(())
    }

    /// A core applied an entry, in the turn that just ended.
    fn applied(&mut self, world: &World, core: CoreAt, applied: &Applied) -> CheckResult {
        Ok(())
    }

    /// A core sends a frame.
    fn frame_left(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &FrameView<'_>) -> CheckResult {
        Ok(())
    }

    /// A core is about to receive a frame.
    fn frame_comes(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &[u8]) -> CheckResult {
        Ok(())
    }

    /// A core has handled a frame.
    fn frame_taken(&mut self, world: &World, from: CoreAt, to: CoreAt, frame: &[u8]) -> CheckResult {
        Ok(())
    }

    /// An attempt at an operation was handed to a core.
    fn asked(&mut self, world: &World, attempt: u64) -> CheckResult {
        Ok(())
    }

    /// An attempt was answered; the answer is in the history.
    fn answered(&mut self, world: &World, attempt: u64, reply: &[u8]) -> CheckResult {
        Ok(())
    }

    /// Something happened on a core's disk, in the turn that just ended.
    fn disk(&mut self, world: &World, core: CoreAt, event: &DiskEvent) -> CheckResult {
        Ok(())
    }

    /// The cluster has healed and converged; the run is over.
    fn finished(&mut self, world: &World) -> CheckResult {
        Ok(())
    }
}

/// A slot whose state changed in a turn.
#[derive(Clone, Copy, Debug)]
pub struct ChangedSlot {
    /// The slot.
    pub slot: logdrive::core::Slot,
    /// Its state after the previous turn.
    pub before: logdrive::core::GroupSummary,
    /// Its state now.
    pub now: logdrive::core::GroupSummary,
}

#[doc(hidden)]
#[deprecated(note = "renamed to `Violation`")]
pub type Broken = Violation;

#[doc(hidden)]
#[deprecated(note = "renamed to `CheckResult`")]
pub type Verdict = CheckResult;
