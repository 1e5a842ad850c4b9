//! A machine on disk in which each group has a store of its own.

mod adapter;
mod contract;
mod directories;
#[cfg(test)]
mod tests;

pub use adapter::PerGroupStore;
pub use contract::GroupStore;
