//! Moving leaders: by request, to their preferred nodes, and away from a node that cannot lead.

pub(in crate::core) mod fitness;
pub(in crate::core) mod leader_placement;
pub(in crate::core) mod leader_transfer;
pub(in crate::core) mod pledges;
pub(in crate::core) mod slowness;
