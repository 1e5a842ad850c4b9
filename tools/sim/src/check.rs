//! What checks are given, and what they return.

use logdrive_shard::{GroupId, NodeId, Role};

use crate::clock::Nanos;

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

/// Whether a slot became leader in a turn.
pub(crate) fn took_over(changed: &ChangedSlot) -> bool {
    let ChangedSlot { before, now, .. } = changed;
    now.role == Role::Leader && (before.role != Role::Leader || before.term != now.term)
}
