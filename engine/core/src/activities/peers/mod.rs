//! Links going up and down, pulses, and the frames that arrive.

pub(crate) mod addressing;
pub(crate) mod demand;
pub(crate) mod links;
pub(crate) mod pulses;
pub(crate) mod quiet_links;
pub(crate) mod receive;
