//! `logdrive doctor` and `logdrive check`: collect every node's report and print the results of [`crate::diagnosis`].

mod replicas;

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::json;

use crate::admin::client::login::given_options;
use crate::admin::client::{Connection, KnownNode, RequestError};
use crate::base::failure::{Exit, Failure};
use crate::base::output::{self, count, printable};
use crate::diagnosis::checklist::{self, Outcome};
use crate::diagnosis::{self, Answer, Cluster, Node, Severity};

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
    #[arg(long, value_name = "MS", default_value_t = 6000, value_parser = clap::value_parser!(u64).range(1..=3_600_000))]
    timeout_ms: u64,
}

/// Arguments of `doctor`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    target: Target,
    /// Compare the digests of the groups' states for at most this long; 0 skips it.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    digest_seconds: u32,
}

/// Exits with 5 if there is a critical finding or a warning.
pub(crate) fn doctor(args: &Args) -> Result<Exit, Failure> {
    let cluster =
        args.target.cluster().inspect_err(|failure| args.target.print_failure("healthy", failure))?;
    let (mut findings, digests) =
        replicas::compare(&cluster, args.target.timeout(), Duration::from_secs(args.digest_seconds.into()));
    findings.extend(diagnosis::diagnose(&cluster));
    findings.sort_by_key(|finding| finding.severity);
    let problems = findings.iter().filter(|finding| finding.severity != Severity::Note).count() as u64;
    let (groups, leaderless) = (cluster.groups(), cluster.groups_without_leader());
    let mut text = String::new();
    if args.target.json {
        let all = json!({ "healthy": problems == 0, "groups_without_leader": leaderless, "findings": findings, "digests": digests, "nodes": cluster.nodes });
        let _ = writeln!(text, "{all:#}");
    } else {
        for finding in &findings {
            section(&mut text, finding.severity, &finding.summary, &finding.evidence, Some(&finding.next));
        }
        let _ = writeln!(
            text,
            "{} found. {} of {} nodes report, and {} of {groups} groups have a leader. {}",
            if problems == 0 { "No problems".to_owned() } else { count(problems, "problem") },
            cluster.reports().count(),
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
    let cluster = target.cluster().inspect_err(|failure| target.print_failure("passed", failure))?;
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
            section(&mut text, point.outcome, point.title, &point.evidence, point.next.as_deref());
        }
        let _ = writeln!(text, "{passed} passed, {}, {failed} failed.", count(warnings, "warning"));
    }
    output::print(&text)?;
    Ok(if failed == 0 { Exit::Done } else { Exit::Unhealthy })
}

fn section(
    text: &mut String,
    label: impl std::fmt::Debug,
    title: &str,
    evidence: &[String],
    next: Option<&str>,
) {
    let _ = writeln!(text, "{}  {}", format!("{label:?}").to_uppercase(), printable(title));
    for line in evidence {
        let _ = writeln!(text, "  - {}", printable(line));
    }
    if let Some(next) = next {
        let _ = writeln!(text, "  Next: {}", printable(next));
    }
    text.push('\n');
}

impl Target {
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Scripts get JSON even when no node answers.
    fn print_failure(&self, verdict: &str, failure: &Failure) {
        if self.json {
            output::say(json!({ verdict: false, "error": failure.report.to_string() }));
        }
    }

    fn cluster(&self) -> Result<Cluster, Failure> {
        crate::base::units::split_address(&self.addr)
            .map_err(|reason| Failure::with_help(Exit::Refused, printable(&reason), "correct --addr"))?;
        let unanswered = |error: RequestError| {
            Failure::with_help(Exit::Unhealthy, printable(&format!("{}: {error}", self.addr)), error.help())
        };
        let known = Connection::open(&self.addr, self.timeout()).and_then(|mut first| first.nodes());
        let mut known = known.map_err(unanswered)?;
        let first = self.report_at(&self.addr).map_err(unanswered)?;
        let id = first.as_ref().map(|first| first.cluster.clone());
        // The given address works from here, through a tunnel for example. The advertised one may not.
        if let Some(node) = first.and_then(|first| known.iter_mut().find(|known| known.node == first.node)) {
            node.address.clone_from(&self.addr);
        }
        let nodes = diagnosis::in_parallel(known, |known| self.ask(id.as_deref(), known));
        let mut cluster = Cluster::new(nodes, given_options());
        if cluster.reports().next().is_none() {
            let help = "the nodes run an older version, or cannot be reached; `logdrive status` works with every version";
            return Err(Failure::with_help(Exit::Unhealthy, "no node returned a report", help));
        }
        if cluster.groups_without_leader() > 0 || cluster.reports().count() < cluster.nodes.len() {
            std::thread::sleep(RECHECK_DELAY);
            let nodes = diagnosis::in_parallel(cluster.nodes, |node| match node.answer {
                Answer::Report(_) => {
                    self.ask(id.as_deref(), KnownNode { node: node.node, address: node.address })
                }
                _ => node,
            });
            cluster = Cluster::new(nodes, given_options());
        }
        Ok(cluster)
    }

    fn ask(&self, cluster: Option<&str>, KnownNode { node, address }: KnownNode) -> Node {
        let answer = match self.report_at(&address) {
            Ok(Some(report)) => Answer::of(cluster, node, report),
            Ok(None) => Answer::Unasked("it runs an older version".to_owned()),
            Err(error) => Answer::Error(format!("{address}: {error}")),
        };
        Node { node, address, answer }
    }

    /// `None` from a version without reports.
    fn report_at(&self, address: &str) -> Result<Option<crate::diagnosis::report::Report>, RequestError> {
        match Connection::open(address, self.timeout())?.ask(&["REPORT".to_owned()]) {
            Err(error) if error.to_string().contains("unknown subcommand") => Ok(None),
            answer => answer.map(Some),
        }
    }
}
