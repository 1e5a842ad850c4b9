//! Nodes in processes of their own, here or on other hosts. They can be killed, paused and restarted.
//!
//! A [`fleet`] starts and asks each [`node`]; [`cluster`] puts one under load for `run`.

pub(super) mod cluster;
pub(crate) mod fleet;
pub(crate) mod node;
pub(crate) mod recovery;
