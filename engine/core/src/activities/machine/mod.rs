//! Giving the state machine the time of day, and correcting it.

pub(crate) mod clock_steps;
pub(crate) mod time;
