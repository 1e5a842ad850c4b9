//! The client. Each module uses only those after it: `database`, `reopen`, `transaction`, `commit`, `queues`, `locks`, `link`,
//! `batcher`, `bundle`, `host`.

mod batcher;
pub(crate) mod bundle;
mod commit;
pub(crate) mod database;
pub(crate) mod host;
pub(crate) mod link;
pub(crate) mod locks;
mod queues;
mod reopen;
pub(crate) mod transaction;
