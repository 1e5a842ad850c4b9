//! A cluster of node processes under load.

use std::path::Path;

use anyhow::Result;
use serde_json::json;

use super::fleet::Fleet;
use super::node::{NodePlan, NodeRequest};
use crate::cli::RunArgs;
use crate::format::bytes;
use crate::load::Workload;
use crate::load::job::GeneratorJob;
use crate::progress::ProgressDisplay;
use crate::report::CheckReport;
use crate::results::Run;
use crate::run::check::WriteCounts;
use crate::run::details::{Details, settings_fields};
use crate::run::measure::{RunObserver, measure};
use crate::run::members::Members;
use crate::run::sample::NodeSample;
use crate::run::sources::{self, Sources};

pub(in crate::run) struct ProcessCluster<'a> {
    pub(in crate::run) arguments: &'a RunArgs,
    fleet: Fleet,
    job: GeneratorJob,
    plans: Vec<NodePlan>,
    write_counts: WriteCounts,
    uneven_leaders: Option<String>,
}

impl<'a> ProcessCluster<'a> {
    pub(in crate::run) fn start(
        arguments: &'a RunArgs,
        directory: &Path,
        progress: &ProgressDisplay,
    ) -> Result<ProcessCluster<'a>> {
        let mut fleet = Fleet::start(arguments, directory, false)?;
        let (uneven_leaders, plans) =
            (fleet.wait_until_ready(progress)?, fleet.ask(fleet.asked.clone(), &NodeRequest::Plan)?);
        let (job, mut write_counts) =
            (sources::gateway_job(arguments, fleet.gateways[0][0]), WriteCounts::default());
        write_counts.add(&sources::preload(&job, arguments, progress)?);
        Ok(ProcessCluster { arguments, fleet, job, plans, write_counts, uneven_leaders })
    }

    pub(in crate::run) fn measure(
        &mut self,
        workload: Workload,
        progress: &mut ProgressDisplay,
    ) -> Result<(Run, Details)> {
        let mut run = measure(Sources::generators(&self.job, workload, self.arguments)?, self, progress)?;
        self.write_counts.add(&run.totals);
        let cpus = run.nodes.iter().map(|node| node.cpus).sum::<Option<f64>>();
        run.cpu_us_per_request = cpus.filter(|_| run.per_s > 0.0).map(|cpus| cpus * 1e6 / run.per_s);
        run.resident_bytes = run.nodes.iter().map(|node| node.resident_bytes).sum();
        let mut settings = settings_fields(self.arguments, &workload);
        settings["pinned"] = json!(self.plans.iter().all(|plan| plan.is_pinned));
        let fields = json!({ "settings": settings, "node_settings": self.plans, "cpu_seconds_per_million": run.cpu_us_per_request });
        let plan = |(plan, id): (&NodePlan, u32)| {
            let pinned = if plan.is_pinned { "pinned" } else { "not pinned" };
            format!("node {id} is {pinned}, with a log budget of {}", bytes(plan.log_budget_bytes as f64))
        };
        let mut facts = vec![
            ("generators", sources::placement(&self.job, self.arguments)),
            ("nodes", self.plans.iter().zip(1..).map(plan).collect::<Vec<_>>().join("; ")),
        ];
        facts.extend(
            run.cpu_us_per_request
                .map(|cpu| ("cpu", format!("{cpu:.2} s per million, on all nodes together"))),
        );
        let warnings = self.uneven_leaders.iter().cloned().collect();
        Ok((run, Details { fields, facts, notes: vec![sources::GATEWAY_NOTE], warnings }))
    }

    /// Kills node 1, and returns the seconds that it takes to start again.
    pub(in crate::run) fn restart(&mut self) -> Result<f64> {
        self.fleet.restart()
    }

    pub(in crate::run) fn finish(mut self) -> Result<CheckReport> {
        self.fleet.check(self.write_counts)
    }
}

impl RunObserver for ProcessCluster<'_> {
    fn samples(&mut self) -> Result<Vec<NodeSample>> {
        self.fleet.samples()
    }
}
