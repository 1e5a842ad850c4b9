//! Restores, with real engines and state machines that are not the key-value one.

mod by_hand;
mod common;
mod fixture;
mod live;
