//! The state behind leader placement: whether this core should lead at all, where each group's leader belongs, and election statistics.

pub(crate) mod balancer;
pub(crate) mod elections;
pub(crate) mod eligibility;
pub(crate) mod problems;
pub(crate) mod slowness;
pub(crate) mod terms;
