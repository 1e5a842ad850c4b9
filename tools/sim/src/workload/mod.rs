//! Who asks the cluster for something: clients, their connections and the operators. Nothing here knows the world.

pub(crate) mod catalog;
pub(crate) mod clients;
pub(crate) mod commands;
pub(crate) mod group_operator;
pub(crate) mod history;
pub(crate) mod maintenance;
pub(crate) mod mesh;
pub(crate) mod operators;
pub(crate) mod ops;
pub(crate) mod programs;
pub(crate) mod slots;
pub(crate) mod user;
