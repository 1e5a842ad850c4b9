//! What blocking commands share.
//!
//! A waiting client is known only to the leader's frontend, and is not in the log. It alternates between two ordinary requests:
//! a *probe*, which is a linearizable read of how much its keys hold, and a *take*, which is the command's non-blocking form.
//! It takes only when something is there and it is first in line, and it probes only when the state machine has reported a change.
//!
//! No wake-up is lost, because a waiter is in the room before it probes. An entry is thus either seen by the probe, or reported.
//!
//! - `probe`: the query, and the state machines' side of it.
//! - `request`: a parsed blocking command.
//! - `waits`: one core's waiters, by deadline and by group.
//! - `room`: the lines of all cores.
//!
//! `connection::waiter` decides one waiter's next step, and `connection::waiting` carries it out.

pub(crate) mod probe;
pub(crate) mod request;
pub(crate) mod room;
pub(crate) mod waits;
