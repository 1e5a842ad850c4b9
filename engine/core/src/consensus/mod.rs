//! What every activity needs around the steps of its groups: their effects, pulses, replicas and refusals.
//!
//! These functions change only `Parts` and `Rafts`. Start reading at `step`.

pub(crate) mod addressing;
pub(crate) mod announce;
pub(crate) mod copies;
pub(crate) mod declare;
pub(crate) mod demand;
pub(crate) mod discard;
pub(crate) mod fitness;
pub(crate) mod hosting;
pub(crate) mod identity;
pub(crate) mod numbers;
pub(crate) mod prefetch;
pub(crate) mod pulses;
pub(crate) mod quiet_links;
pub(crate) mod refusals;
pub(crate) mod schedule;
pub(crate) mod sharing;
pub(crate) mod step;
pub(crate) mod stops;
pub(crate) mod terms;
