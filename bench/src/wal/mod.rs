//! Benchmarks of the log in isolation, without Raft or a network.

mod alone;
mod compare;
mod driver;
mod raft_engine;
mod raw_disk;
mod recovery;
mod setup;
mod shapes;
mod soak;
mod sweep;

use anyhow::Result;

pub(crate) use self::recovery::run as run_recovery;
pub(crate) use self::soak::run as run_soak;
pub(crate) use self::sweep::run as run_sweep;
use crate::cli::WalArgs;

/// `logdrive-bench wal`. Returns false if the data check failed.
pub(crate) fn run(arguments: &WalArgs) -> Result<bool> {
    arguments.log.check()?;
    let load = driver::LoadShape {
        streams: arguments.groups,
        payload: arguments.payload,
        in_flight: arguments.in_flight,
    };
    if arguments.alone { alone::run(arguments, load) } else { compare::run(arguments, load) }
}
