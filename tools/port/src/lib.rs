//! **To build a database, start with the crate `logdrive-db`.** This crate is a part of `logdrive-server` and
//! of the Redis frontend, and has no API of its own.
//!
//! It has what a node's cores run for clients: connections, logins, requests and the admin commands. It is a
//! separate crate so that a build can optimise it, and not the rest of the server.
//!
//! Deliberately absent: `node.toml`, monitoring and diagnosis.

// From the bottom up:
//
// - `product`, `memory`, `disk_space`, `written`: facts about the whole process.
// - `limits`, `counters`, `security`, `resp`, `net`, `observer`: what every listener for clients is made of.
// - `admin`: the LOGDRIVE commands, whose replies are in `admin_json`. Several of them visit every group.
// - `connection`, `service`: the `clients` address of a node that is not the Redis server. It hands
//   logdrive's own frames to `requests`.
//
// Small functions that the Redis frontend calls for each request are `#[inline]`.

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod admin_json;
mod connection;
#[doc(hidden)]
pub mod counters;
#[doc(hidden)]
pub mod disk_space;
#[doc(hidden)]
pub mod limits;
#[doc(hidden)]
pub mod memory;
#[doc(hidden)]
pub mod net;
#[doc(hidden)]
pub mod observer;
#[doc(hidden)]
pub mod product;
mod requests;
#[doc(hidden)]
pub mod resp;
#[doc(hidden)]
pub mod security;
#[doc(hidden)]
pub mod service;
#[doc(hidden)]
pub mod written;
