//! A Redis Cluster client that never repeats what may have been executed, unlike those that applications use.
//! On rows, the same type calls the client of `logdrive-db`.

mod connection;
mod directory;
mod requests;
mod rows;
mod transactions;

pub(crate) use connection::{Connection, Reply};
pub(crate) use directory::{CA, Directory, PASSWORD, USER};
pub(crate) use logdrive_testkit_processes::commands::Command;
pub(crate) use requests::{Client, Outcome};
pub(crate) use rows::{has_not_run, text};
pub(crate) use transactions::ROW_PREFIX;

/// Builds a [`Command`] from anything that can be displayed.
macro_rules! command {
    ($($word:expr),+ $(,)?) => { vec![$($word.to_string()),+] };
}
pub(crate) use command;
