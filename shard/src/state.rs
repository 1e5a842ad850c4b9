//! The parts of a group's cold state that each belong to one procedure.
//!
//! [`Group`](crate::Group) holds them, and the file of each procedure changes them. Nothing here takes a step.

pub(crate) mod forward;
pub(crate) mod lease;
pub(crate) mod members;
pub(crate) mod position_map;
pub(crate) mod reads;
pub(crate) mod recovering;
pub(crate) mod renewal;
pub(crate) mod transfer;
