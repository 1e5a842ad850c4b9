//! Rules about configurations, accounts, certificates and versions.

use std::collections::{BTreeMap, BTreeSet};

use super::Severity::{Critical, Note, Warning};
use super::{Cluster, Finding, Node, Rule, named, network};
use crate::base::output::count;
use crate::diagnosis::report::{CLIENT_ADDRESS_OF, Report};

pub(super) const RULES: &[Rule] = &[
    configuration,
    unversioned,
    accounts,
    certificates,
    reload,
    restart,
    exposed,
    addresses,
    ports,
    cores,
    upgrade,
];

const DAY_S: u64 = 86_400;
const CERTIFICATE_NOTICE_S: u64 = 14 * DAY_S;
const CERTIFICATE_SUMMARY: &str = "A certificate needs renewing";
pub const CERTIFICATE_REMEDY: &str = "Issue a new certificate (see `logdrive cert --help`) and replace the files. Nodes reload them without a restart.";

/// Lists the nodes by value, or returns `None` if all nodes that have a value agree.
fn difference(cluster: &Cluster, what: &str, value: impl Fn(&Report) -> Option<String>) -> Option<String> {
    let mut values: BTreeMap<String, Vec<u32>> = BTreeMap::new();
    let reports = cluster.nodes.iter().filter_map(Node::report);
    for (node, value) in reports.filter_map(|report| Some((report.node, value(report)?))) {
        values.entry(value).or_default().push(node);
    }
    let parts: Vec<String> =
        values.iter().map(|(value, nodes)| format!("{value} on {}", named(nodes))).collect();
    (parts.len() > 1).then(|| format!("{what}: {}", parts.join("; ")))
}

/// Nodes may deliberately reach a peer by different routes, so peer addresses are judged separately.
fn differing_settings(cluster: &Cluster, peer_addresses: bool) -> Vec<String> {
    let keys: BTreeSet<&String> = cluster.reports().flat_map(|report| report.settings.keys()).collect();
    let keys = keys.into_iter().filter(|key| key.starts_with("peer address") == peer_addresses);
    keys.filter_map(|key| difference(cluster, key, |report| report.settings.get(key).cloned())).collect()
}

fn unversioned(cluster: &Cluster) -> Option<Finding> {
    let versions = difference(cluster, "the machine's version", |it| {
        Some(it.machine.as_ref()?.build.version.to_string())
    })?;
    let evidence =
        cluster.by_node(|it| it.machine.as_ref()?.lacks_version_of.then_some("lacks `version_of`"));
    let next = format!(
        "Until all nodes have one version, send new commands only through `with_version`. If one was sent without, {} finds the replicas \
         that differ: trust the node that led then, even against the majority. Add `Machine::version_of` to the next build.",
        cluster.command("group digest all")
    );
    Warning.finding(
        "commands_unversioned",
        format!("A new command can make replicas differ ({versions})"),
        evidence,
        next,
    )
}

fn configuration(cluster: &Cluster) -> Option<Finding> {
    let mut evidence = differing_settings(cluster, false);
    evidence.extend(difference(cluster, "security.tls", |report| Some(report.security.tls.clone())));
    evidence.extend(difference(cluster, "version", |report| Some(report.version.clone())));
    let next = format!(
        "Make the files agree, and validate each with `{} serve --check --config FILE`. {} shows which edits wait for a \
         restart: restart those nodes one at a time. If the versions differ, finish the upgrade.",
        cluster.product().program,
        cluster.command("settings")
    );
    Warning.finding("configuration_differs", "The nodes' configurations differ", evidence, next)
}

fn addresses(cluster: &Cluster) -> Option<Finding> {
    let next = "Unless a proxy or NAT makes this necessary, give all nodes the same [[nodes]].";
    Note.finding(
        "addresses_differ",
        "Nodes know a peer by different addresses",
        differing_settings(cluster, true),
        next,
    )
}

fn ports(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| {
        let (listen, advertised) =
            (report.clients_listen?, report.settings.get(&format!("{CLIENT_ADDRESS_OF}{}", report.node))?);
        (!advertised.ends_with(&format!(":{}", listen.port())))
            .then(|| format!("listens on {listen}, but clients are sent to {advertised}"))
    });
    let next = "Unless that port is forwarded, the node's keys are unreachable: use the same `clients` port under [listen] and [[nodes]].";
    Note.finding(
        "port_differs",
        "Clients are sent to a port that the node does not listen on",
        evidence,
        next,
    )
}

fn cores(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| report.host.cores_kept.clone());
    let next = "Remove the cause and restart the node, or set `cores` to the number that it has. Until then it leaves CPUs idle, or its \
                cores compete for them.";
    Warning.finding("cores_kept", "A node could not fit its number of cores to its CPUs", evidence, next)
}

fn accounts(cluster: &Cluster) -> Option<Finding> {
    let evidence = difference(cluster, "the accounts file", |Report { security, .. }| {
        Some(security.accounts_digest.as_ref().map_or("none".to_owned(), |digest| {
            format!("{} with digest {digest}", count(security.accounts, "account"))
        }))
    });
    let next = "Copy the right accounts file to every node, for example with `scp`. Nodes reload it without a restart.";
    Warning.finding(
        "accounts_differ",
        "The nodes' accounts differ: a login may work on some nodes only",
        Vec::from_iter(evidence),
        next,
    )
}

fn certificates(cluster: &Cluster) -> Option<Finding> {
    let left =
        |report: &Report| Some(report.security.certificate_expires_at?.saturating_sub(cluster.unix_time));
    let mut evidence = cluster.by_node(|report| match left(report)? {
        0 => Some("its certificate has expired".to_owned()),
        left @ 1..DAY_S => {
            Some(format!("its certificate expires within {}", count(left.div_ceil(3_600), "hour")))
        }
        left => (left < CERTIFICATE_NOTICE_S)
            .then(|| format!("its certificate expires in {}", count(left / DAY_S, "day"))),
    });
    let locked_out = || cluster.nodes.iter().filter(|node| node.has_expired_certificate());
    evidence.extend(locked_out().filter_map(network::error_of));
    let severity = if locked_out().next().is_some() || cluster.reports().any(|report| left(report) == Some(0))
    {
        Critical
    } else {
        Warning
    };
    severity.finding("certificate", CERTIFICATE_SUMMARY, evidence, CERTIFICATE_REMEDY)
}

/// The only finding if that is why the first node cannot be asked.
pub fn expired_certificate(error: String) -> Option<Finding> {
    Critical.finding("certificate", CERTIFICATE_SUMMARY, vec![error], CERTIFICATE_REMEDY)
}

fn reload(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| report.security.reload_error.clone());
    let next = format!(
        "Correct the file before the node's next restart. `{} serve --check --config FILE` validates it.",
        cluster.product().program
    );
    Warning.finding(
        "reload_failed",
        "A node could not reload its configuration, certificates or accounts, and keeps the old ones",
        evidence,
        next,
    )
}

fn restart(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| {
        let edits = report.in_force.iter().filter_map(|(key, it)| {
            Some(format!("{key} is {}, and becomes {}", it.text(key), it.after_restart.as_ref()?))
        });
        edits.reduce(|all, next| format!("{all}; {next}"))
    });
    let next = "Restart these nodes one at a time, or undo the edits.";
    Note.finding("restart_pending", "Edits of a node's file wait for a restart", evidence, next)
}

pub(super) const SECURITY_REMEDY: &str =
    "Set up accounts and `tls = \"require\"` under [security]: see docs/operate/security.md.";

pub(super) fn protection(Report { security, .. }: &Report) -> String {
    format!(
        "tls is \"{}\", and a login is {}",
        security.tls,
        if security.login_required { "required" } else { "not required" }
    )
}

fn exposed(cluster: &Cluster) -> Option<Finding> {
    let evidence = cluster.by_node(|report| report.security.exposed.then(|| protection(report)));
    Note.finding(
        "exposed",
        "Nodes listen beyond loopback without both TLS and accounts",
        evidence,
        SECURITY_REMEDY,
    )
}

fn upgrade(cluster: &Cluster) -> Option<Finding> {
    let can_upgrade =
        cluster.nodes.iter().all(|node| node.report().is_some_and(|report| report.level < report.level_max));
    let evidence = cluster
        .by_node(|report| can_upgrade.then(|| format!("at level {} of {}", report.level, report.level_max)));
    let next = format!(
        "Once you are sure that you will not roll back to the old version, run {}.",
        cluster.command("cluster upgrade")
    );
    Note.finding("upgrade", "The cluster has not enabled all features of its version", evidence, next)
}
