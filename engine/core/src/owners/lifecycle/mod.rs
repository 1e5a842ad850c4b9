//! The lives of replicas. The state here is the work that follows from membership changes: replicas to
//! create on other nodes, and replicas to remove from this one.

pub(crate) mod forgetting;
pub(crate) mod invitations;
pub(crate) mod proofs;
pub(crate) mod retirements;
