//! Operations on whole groups: creating, moving, splitting, merging and removing them.
//!
//! `operations` checks a request and declares an intent in the group's configuration. `intents` carries it out on whichever
//! node leads. `poll` advances both.

mod additions;
mod copies;
pub(crate) mod handler;
mod held_moves;
pub(crate) mod inquiry;
mod intents;
mod merge_request;
mod messages;
pub(crate) mod observe;
mod operations;
mod orphans;
mod poll;
pub(crate) mod room;
pub(crate) mod search;
