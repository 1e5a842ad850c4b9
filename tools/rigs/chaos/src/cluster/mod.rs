//! The nodes of a run, each with a network namespace, a memory cap and, if faults need one, a disk of its own.

mod admin;
mod arrival;
mod config;
mod health;
mod host;
mod memory;
mod network;
mod nodes;
mod ranges;
mod security;
mod settings;

pub(crate) use admin::{Admin, Group};
pub(crate) use host::{DRIVES, Host};
pub(crate) use memory::{cap_bytes, describe_cap};
pub(crate) use network::create_switch;
pub(crate) use nodes::Cluster;
pub(crate) use ranges::listed;
