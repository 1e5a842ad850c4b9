//! The state behind leader placement: whether this core should lead at all, where each group's leader belongs, and election statistics.

pub(super) mod balancer;
pub(super) mod elections;
pub(super) mod eligibility;
pub(super) mod problems;
pub(super) mod procedures;
pub(super) mod slowness;
pub(super) mod terms;
