//! Stands in for the commands whose features this build lacks.

use std::ffi::OsString;

use logdrive_server::base::failure::{Exit, Failure};

/// Accepts any arguments, so that the error is about the build and not about them.
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    _arguments: Vec<OsString>,
}

/// Refuses `command`, whose feature has the same name.
pub(crate) fn run(command: &str, _: &Args) -> Result<Exit, Failure> {
    Err(Failure::with_help(
        Exit::Refused,
        format!("this build lacks `logdrive {command}`"),
        format!("install logdrive with its default features, or with `--features {command}`"),
    ))
}
