//! The lives of replicas. The state here is the work that follows from membership changes: replicas to
//! create on other nodes, and replicas to remove from this one.

pub(super) mod invitations;
pub(super) mod procedures;
pub(super) mod retirements;
