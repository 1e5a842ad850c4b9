//! [`World`] holds the parts of a run. The procedures here show events to the checks, which may read all of it: requests, answers,
//! frames, turns, starts and stops.

mod answers;
mod calls;
pub(crate) mod frames;
mod jobs;
mod local_calls;
pub(crate) mod programs;
mod remote_feeds;
pub(crate) mod requests;
pub(crate) mod services;
mod show;
pub(crate) mod start;
pub(crate) mod state;
pub(crate) mod stop;
pub(crate) mod turn;
mod view;

pub use self::state::World;
pub use crate::counts::Counts;
