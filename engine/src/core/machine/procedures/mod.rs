//! Giving the state machine the time of day, and correcting it.

pub(in crate::core) mod clock_steps;
pub(in crate::core) mod time;
