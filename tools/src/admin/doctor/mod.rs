//! `logdrive doctor` and `logdrive check`: collect every node's report and print the results of [`logdrive_server::diagnosis`].

mod replicas;

use std::fmt::Write as _;
use std::time::Duration;

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::{self, count, printable};
use logdrive_server::base::units;
use logdrive_server::diagnosis::checklist::{self, Outcome};
use logdrive_server::diagnosis::{self, Cluster, Finding, Severity, section};
use serde_json::json;

use crate::admin::survey::{FirstAt, Survey};

/// Leaders also move in a healthy cluster. Findings that a move could explain are checked again after this pause.
const RECHECK_DELAY: Duration = Duration::from_millis(500);

/// Arguments shared by `check` and `doctor`.
#[derive(Debug, clap::Args)]
pub(crate) struct Target {
    /// The client address of any node; the others are found through it.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7001")]
    addr: String,
    /// Print JSON, with every node's report.
    #[arg(long)]
    json: bool,
    /// How long to wait for each answer.
    #[arg(long, value_name = "MS", default_value_t = 6000, value_parser = units::millis(1..=3_600_000))]
    timeout_ms: u64,
}

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Compare the digests of the groups' states for at most this long; 0 skips it.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = units::seconds::<u32>)]
    digest_seconds: u32,
}

/// Exits with 5 if there is a critical finding or a warning.
pub(crate) fn doctor(args: &Args) -> Result<Exit, Failure> {
    let cluster = args.target.cluster("healthy")?;
    let (mut findings, digests) =
        replicas::compare(&cluster, args.target.timeout(), Duration::from_secs(args.digest_seconds.into()));
    let compared = findings.len();
    for reported in diagnosis::diagnose(&cluster) {
        // The nodes may already know of a difference.
        match findings[..compared].iter_mut().find(|found| found.code == reported.code) {
            Some(found) => found.evidence.extend(reported.evidence),
            None => findings.push(reported),
        }
    }
    findings.sort_by_key(|finding| finding.severity);
    let problems = findings.iter().filter(|finding| finding.severity != Severity::Note).count() as u64;
    let (groups, leaderless) = (cluster.groups(), cluster.groups_without_leader());
    let mut text = String::new();
    if args.target.json {
        let all = json!({ "healthy": problems == 0, "groups_without_leader": leaderless, "findings": findings, "digests": digests, "nodes": cluster.nodes });
        let _ = writeln!(text, "{all:#}");
    } else {
        text.extend(findings.iter().map(Finding::text));
        let has_single_copy = findings.iter().any(|finding| finding.code == "single_copy");
        let caution = if has_single_copy { ", but some data has only a single copy" } else { "" };
        let _ = writeln!(
            text,
            "{} found{caution}. {} of {} nodes report, and {} of {groups} groups have a leader. {}",
            if problems == 0 { "No problems".to_owned() } else { count(problems, "problem") },
            cluster.reporting(),
            cluster.nodes.len(),
            groups - leaderless,
            digests.summary(),
        );
    }
    output::print(&text)?;
    Ok(if problems == 0 { Exit::Done } else { Exit::Unhealthy })
}

/// Exits with 5 if a point fails.
pub(crate) fn check(target: &Target) -> Result<Exit, Failure> {
    let cluster = target.cluster("passed")?;
    let points = checklist::points(&cluster);
    let with = |outcome| points.iter().filter(|point| point.outcome == outcome).count() as u64;
    let (passed, warnings, failed) = (with(Outcome::Pass), with(Outcome::Warn), with(Outcome::Fail));
    let mut text = String::new();
    if target.json {
        let _ = writeln!(
            text,
            "{:#}",
            json!({ "passed": failed == 0, "points": points, "nodes": cluster.nodes })
        );
    } else {
        for point in &points {
            text += &section(point.outcome, point.title, &point.evidence, point.next.as_deref());
        }
        let _ = writeln!(text, "{passed} passed, {}, {failed} failed.", count(warnings, "warning"));
    }
    output::print(&text)?;
    Ok(if failed == 0 { Exit::Done } else { Exit::Unhealthy })
}

impl Target {
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Scripts get JSON even when no node answers. `verdict` is the field that says whether all is well.
    fn fail(&self, verdict: &str, failure: Failure, finding: Option<Finding>) -> Failure {
        if self.json {
            let findings = Vec::from_iter(finding);
            output::say(json!({ verdict: false, "error": failure.report.to_string(), "findings": findings }));
        }
        failure
    }

    fn cluster(&self, verdict: &str) -> Result<Cluster, Failure> {
        units::split_address(&self.addr).map_err(|reason| {
            self.fail(verdict, Failure::with_help(Exit::Refused, printable(&reason), "correct --addr"), None)
        })?;
        let mut survey = Survey::take(&self.addr, FirstAt::Given, self.timeout()).map_err(|error| {
            let what = printable(&format!("{}: {error}", self.addr));
            let finding =
                diagnosis::expired_certificate(what.clone()).filter(|_| error.is_expired_certificate());
            self.fail(verdict, Failure::with_help(Exit::Unhealthy, what, error.help()), finding)
        })?;
        if !survey.replies.values().any(|(_, reply)| matches!(reply, Ok((_, Some(_))))) {
            let help = "the nodes run an older version, or cannot be reached; `logdrive status` works with every version";
            return Err(self.fail(
                verdict,
                Failure::with_help(Exit::Unhealthy, "no node returned a report", help),
                None,
            ));
        }
        let cluster = survey.cluster();
        let misses_leaders = cluster.reports().any(|report| report.groups.leaderless > 0);
        if !misses_leaders
            && cluster.groups_without_leader() == 0
            && cluster.reporting() == cluster.nodes.len()
        {
            return Ok(cluster);
        }
        std::thread::sleep(RECHECK_DELAY);
        survey.repeat();
        Ok(survey.cluster())
    }
}
