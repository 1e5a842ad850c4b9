//! The command line options that several admin commands share.

use std::time::Duration;

use logdrive_server::base::failure::Failure;
use logdrive_server::base::units;

use super::client::login::given_options;
use super::cluster::{ClusterClient, Deadline};

/// The default value of `--wait`, in seconds.
const WAIT_S: &str = "60";

/// Arguments shared by all admin commands.
#[derive(Debug, clap::Args)]
pub(crate) struct CommonArgs {
    /// The client address of any node; the others are found through it.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7001")]
    pub(crate) addr: String,
    /// Print JSON instead of a table.
    #[arg(long)]
    pub(crate) json: bool,
    /// A node that does not answer within this time counts as unreachable.
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = units::millis(1..=u64::MAX))]
    pub(crate) timeout_ms: u64,
}

impl CommonArgs {
    /// A command to paste, with the address and the login options of this one.
    pub(crate) fn command(&self, words: impl std::fmt::Display) -> String {
        format!("`logdrive {words} --addr {}{}`", self.addr, given_options())
    }

    pub(crate) fn cluster(&self) -> Result<ClusterClient, Failure> {
        ClusterClient::find(&self.addr, Duration::from_millis(self.timeout_ms))
    }
}

/// The `--wait` option.
#[derive(Debug, clap::Args)]
pub(crate) struct Wait {
    /// Retry until done, for at most SECONDS (60 if no number is given).
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = WAIT_S, value_parser = units::seconds::<u64>)]
    pub(crate) wait: Option<u64>,
}

impl Wait {
    pub(crate) fn seconds_or(&self, default: u32) -> u32 {
        self.wait.map_or(default, |seconds| seconds.try_into().unwrap_or(u32::MAX))
    }

    /// Without `--wait`, the deadline has already passed.
    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(Duration::from_secs(self.wait.unwrap_or(0)))
    }
}

/// Asks whether to go on. The caller has checked that somebody can answer.
pub(crate) fn is_confirmed(warning: impl std::fmt::Display) -> bool {
    logdrive_server::base::output::note(format_args!("{warning} Type yes to go on:"));
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer).is_ok() && answer.trim() == "yes"
}

/// Node ids start at 1.
pub(crate) fn node_number() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..)
}
