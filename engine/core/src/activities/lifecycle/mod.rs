//! Starting, refounding and retiring the replicas of this core.

pub(crate) mod copies;
pub(crate) mod damage;
pub(crate) mod handler;
pub(crate) mod refound;
mod replicas;
mod retire;
mod salvage;
pub(crate) mod slots;
mod start;
