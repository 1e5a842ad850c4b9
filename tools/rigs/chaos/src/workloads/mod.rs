//! What the clients send, and what they may see. Each workload has its own keys in every range of hash slots, or under every prefix of rows.

mod ballast;
mod cheap_requests;
mod expiry;
mod ledgers;
mod linearizability;
mod load;
mod pipelines;
mod queues;
mod random_commands;
mod registers;
pub(crate) mod rows;
mod tags;
mod transactions;

pub(crate) use ballast::{Ballast, noise, wait_for_service};
pub(crate) use cheap_requests::check_cheap_requests;
pub(crate) use expiry::Expiry;
pub(crate) use ledgers::Ledgers;
pub(crate) use load::Load;
pub(crate) use pipelines::Pipelines;
pub(crate) use queues::Queues;
pub(crate) use random_commands::RandomCommands;
pub(crate) use registers::Registers;
pub(crate) use tags::{cuts, first_ruled_key, is_among_spans, operator_cuts, tags};
pub(crate) use transactions::{Transactions, run_as_victim};
