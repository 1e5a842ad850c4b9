//! Sending snapshots to members that need them. `receiving::transfer` describes the protocol.

pub(crate) mod handler;
pub(crate) mod outgoing;
pub(crate) mod relay;
pub(crate) mod repair_and_refusal;
pub(crate) mod send;
mod send_queue;
mod streams;
