//! Restores, with real engines and state machines that are not the key-value one.

mod by_hand;
pub(crate) mod common;
mod fixture;
pub(crate) mod live;
mod years;
