//! Starting, refounding and retiring the replicas of this core.

pub(crate) mod copies;
mod custody;
pub(crate) mod damage;
pub(crate) mod forget;
pub(crate) mod handler;
pub(crate) mod proof;
pub(crate) mod refound;
mod replicas;
mod retire;
mod salvage;
pub(crate) mod slots;
mod start;
