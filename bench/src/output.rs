//! The options that say where a command writes its results.

use std::path::PathBuf;

use anyhow::ensure;
use clap::Args;

use crate::report::check_path;

/// Where data and results go.
#[derive(Args, Clone, Debug)]
pub(crate) struct OutputArgs {
    /// Directory for the data (default: a temporary one on a real disk).
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Also write the results to this file, as JSON.
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
}

/// Output options of the commands that have an HTML report.
#[derive(Args, Clone, Debug)]
pub(crate) struct ReportOutputArgs {
    #[command(flatten)]
    pub(crate) data: OutputArgs,
    /// Also write the report to this file, as HTML.
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
}

impl ReportOutputArgs {
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        ensure!(self.html.is_none() || self.html != self.data.json, "--json and --html name the same file");
        check_path("--json", self.data.json.as_deref())?;
        check_path("--html", self.html.as_deref())
    }
}
