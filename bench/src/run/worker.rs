//! A target that stays up in a child process and measures rounds on request, for `compare` and `tune`.
//!
//! The two ends may be different builds, so the messages may only gain fields that have defaults.

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::target::{self, Target};
use crate::child::{from_parent, to_parent};
use crate::cli::{ChildArgs, RunArgs};
use crate::directory::DataDir;
use crate::load::Workload;
use crate::progress::ProgressDisplay;
use crate::results::Run;

/// Requests one round. Closing the input requests the data check.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct RoundRequest {
    pub(crate) warmup: f64,
    pub(crate) seconds: f64,
    /// Overrides the workload's client count.
    pub(crate) clients: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WorkerReply {
    Ready { target: String, build: String },
    Measured(Box<Run>),
    Checked { ok: bool, message: String },
    Failed(String),
}

/// `logdrive-bench worker`.
pub(crate) fn run(arguments: &ChildArgs) -> Result<()> {
    to_parent(&serve(arguments).unwrap_or_else(|error| WorkerReply::Failed(format!("{error:#}"))))
}

fn serve(child: &ChildArgs) -> Result<WorkerReply> {
    let (arguments, mut progress) = (RunArgs::from_options(&child.options)?, ProgressDisplay::silent());
    target::validate(&arguments)?;
    let directory = DataDir::prepare(Some(&child.dir))?;
    let build = super::describe_machines("", &arguments, Some(&directory))?.environment.describe_build();
    let mut target = Target::start(&arguments, directory.path(), &progress)?;
    let workload = arguments.workload();
    target.settle(workload, 1, arguments.settle.unwrap_or(0.0), &progress)?;
    target.rest()?;
    to_parent(&WorkerReply::Ready { target: target.describe(), build })?;
    while let Some(RoundRequest { warmup, seconds, clients }) = from_parent()? {
        let workload = Workload { warmup, seconds, clients: clients.unwrap_or(workload.clients), ..workload };
        let run = target.measure(workload, &mut progress)?.0;
        target.rest()?;
        to_parent(&WorkerReply::Measured(Box::new(run)))?;
    }
    let check = target.finish()?;
    Ok(WorkerReply::Checked { ok: check.ok, message: check.message })
}
