//! Receiving snapshots, and advancing the transfers in both directions.

pub(crate) mod handler;
pub(crate) mod receive;
pub(crate) mod transfer;
