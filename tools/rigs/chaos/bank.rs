//! The `logdrive-txn` program that the process test runs. It sweeps old versions soon, and the command `panic` stops a range.

use std::process::ExitCode;
use std::time::Duration;

use logdrive_db::{Error, Machine, Rows, RowsMut};

/// Shorter than some faults, so that sweeps meet locks and unsettled transactions.
const RETENTION: Duration = Duration::from_secs(8);
const PANIC: &[u8] = b"panic";

struct Bank<M>(M);

impl<M: Machine> Machine for Bank<M> {
    const NAME: &str = M::NAME;
    const VERSION: u32 = M::VERSION;
    const WHOLE_RANGE: bool = M::WHOLE_RANGE;

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        assert!(command != PANIC, "stopped on purpose");
        self.0.apply(key, command, rows)
    }

    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        self.0.query(key, query, rows)
    }

    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        self.0.partition(key)
    }

    fn version_of(&self, command: &[u8]) -> Option<u32> {
        if command == PANIC { Some(0) } else { self.0.version_of(command) }
    }

    fn may_grow(&self, command: &[u8]) -> bool {
        self.0.may_grow(command)
    }

    fn is_costly(&self, command: &[u8]) -> bool {
        self.0.is_costly(command)
    }

    fn needs_admin(command: &[u8]) -> bool {
        M::needs_admin(command)
    }
}

fn main() -> ExitCode {
    logdrive_txn::server_with(RETENTION, Bank).run()
}
