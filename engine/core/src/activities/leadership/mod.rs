//! Moving leaders: by request, to their preferred nodes, and away from a node that cannot lead.

pub(crate) mod fitness;
pub(crate) mod leader_placement;
pub(crate) mod leader_transfer;
pub(crate) mod pledges;
pub(crate) mod slowness;
