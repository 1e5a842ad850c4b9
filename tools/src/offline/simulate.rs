//! `logdrive sim`: runs the library's simulator and maps its result to an exit code.

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_sim::cli::Options;

/// Exits with 1 if a run fails. `RUST_LOG` enables the nodes' log output.
pub(crate) fn run(options: &Options) -> Result<Exit, Failure> {
    if std::env::var_os("RUST_LOG").is_some() {
        logdrive_server::base::logging::start_tracing();
    }
    match options.run(&mut std::io::stdout()) {
        Ok(true) => Ok(Exit::Done),
        Ok(false) => Ok(Exit::Failed),
        Err(error) => Err(Failure::with_help(Exit::Refused, error.to_string(), "nothing was run")),
    }
}
