//! Two short rounds that show what the main figure leaves out: snapshots and the front door.

use std::path::Path;

use anyhow::Result;

use super::cluster::Cluster;
use super::server::{Server, find_logdrive};
use crate::cli::{RunArgs, Switch};
use crate::load::Workload;
use crate::progress::Progress;
use crate::report::CheckReport;
use crate::results::{Point, Results, Run};
use crate::signals;

const SECONDS: f64 = 2.0;
const WARMUP: f64 = 0.5;

pub(super) fn are_wanted(arguments: &RunArgs) -> Result<bool> {
    let (defaults, load) = (RunArgs::from_options(&[])?, &arguments.load);
    let is_default = *load == defaults.load && arguments.cluster == defaults.cluster && !arguments.soak;
    let are_possible = load.on == "process" && load.rate.is_none() && load.limit.is_none();
    anyhow::ensure!(
        are_possible || arguments.extras != Switch::On,
        "--extras on needs a closed loop in this process"
    );
    Ok(arguments.extras == Switch::On || arguments.extras == Switch::Auto && is_default)
}

/// Returns the check of the cluster behind the front door, if one was started.
pub(super) fn measure(
    cluster: &mut Cluster<'_>,
    directory: &Path,
    results: &mut Results,
    progress: &mut Progress,
) -> Result<Option<CheckReport>> {
    let arguments = cluster.arguments;
    let main = Workload::new(arguments);
    let workload = Workload { seconds: main.seconds.min(SECONDS), warmup: main.warmup.min(WARMUP), ..main };
    let mut add = |label: &str, run: Run, meaning: &str| {
        if !signals::interrupted() {
            results.note(&format!("{label}: the same load for {} s {meaning}", workload.seconds));
            let (label, series) = (label.to_owned(), label.to_owned());
            results.add(Point {
                label,
                series,
                extra: true,
                workload: Some(workload),
                runs: vec![run],
                ..Point::default()
            });
        }
    };
    let run = cluster.measure_during_snapshots(workload, progress)?;
    add("during snapshots", run, "while every node writes one snapshot after another");
    progress.finish_step();
    if find_logdrive(arguments).is_err() {
        let meaning = "from another process over the Redis protocol, into a minimal gateway; after `cargo build --release` \
                       this round uses the real front door of `logdrive dev`";
        add("front door (stand-in)", cluster.measure_through_gateway(workload, progress)?.0, meaning);
        return Ok(None);
    }
    progress.status("starting logdrive dev");
    let mut server = Server::start_dev(arguments, directory, progress)?;
    let (run, _) = server.measure(workload, progress)?;
    add("front door", run, &format!("over the Redis protocol, on {}", server.description));
    server.check().map(Some)
}
