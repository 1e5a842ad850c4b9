//! Links going up and down, pulses, and the frames that arrive.

pub(in crate::core) mod addressing;
pub(in crate::core) mod demand;
pub(in crate::core) mod links;
pub(in crate::core) mod pulses;
pub(in crate::core) mod quiet_links;
pub(in crate::core) mod receive;
