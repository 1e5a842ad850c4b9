//! `logdrive cert`: a certificate authority and the certificates of the nodes.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use logdrive::runtime::PeerAddress;
use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output::say;
use logdrive_server::base::secrets::{self, PRIVATE, PUBLIC, refused};
use logdrive_server::base::units::split_address;
use logdrive_server::config::{self, Machine, NodeConfig, Program};
use logdrive_tls::{Authority, AuthorityError, Credentials, node_name};

const DEFAULT_DIRECTORY: &str = "certs";
/// Records a `--host` in front of the certificate, where PEM allows text.
const HOST_NOTE: &str = "# --host ";
/// Half the lifetime of the authority.
const LIFETIME_MAX_S: u64 = 3_650 * 86_400;
const OTHER_AUTHORITY: &str = "use the directory in which `logdrive cert` created this cluster's authority, or an empty one for a new authority";

/// Arguments of `cert`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Any node's configuration file. It provides the cluster id, the nodes and their addresses.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// The output directory. An existing authority in it is reused. [default: certs, next to the configuration file]
    #[arg(long, value_name = "DIRECTORY")]
    dir: Option<PathBuf>,
    /// Issue a certificate only for this node. Can be repeated.
    #[arg(long, value_name = "ID")]
    node: Vec<u32>,
    /// An additional host name or IP address that clients connect to. Can be repeated. Renewals keep it.
    #[arg(long, value_name = "NAME", value_parser = host)]
    host: Vec<String>,
    /// How long the certificates are valid: a number with d, h, m or s.
    #[arg(long, value_name = "TIME", default_value = "365d", value_parser = lifetime)]
    valid_for: Duration,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let config = config::load_for_command(&Program::any(), &args.config, Machine::Any)?;
    let (cluster, nodes) = (config.engine.cluster, &config.engine.nodes);
    if let Some(unknown) = args.node.iter().find(|id| nodes.iter().all(|node| node.node.0 != **id)) {
        return Err(refused(
            &args.config,
            format_args!("there is no node {unknown}"),
            "list it under [[nodes]] first",
        ));
    }
    let dir = args.dir.clone().unwrap_or_else(|| args.config.with_file_name(DEFAULT_DIRECTORY));
    std::fs::create_dir_all(&dir).map_err(|error| Failure::io(dir.display(), &error))?;
    let (ca_path, key_path) = (dir.join("ca.pem"), dir.join("ca.key"));
    let _lock = secrets::lock_directory_of(&ca_path)?;
    let (authority, ca) = open_authority(cluster, &ca_path, &key_path)?;
    for node in nodes.iter().filter(|node| args.node.is_empty() || args.node.contains(&node.node.0)) {
        let path = dir.join(format!("node-{}.pem", node.node));
        let further = extra_hosts(&path, &args.host);
        let (name, hosts) = (node_name(cluster, node.node), hosts(&config, node, &further));
        let issued = authority.issue(&name, &hosts, args.valid_for).map_err(not_issued)?;
        // Working certificates are never replaced by ones that the nodes would refuse.
        Credentials::new(cluster, node.node, &ca, issued.certificate.as_bytes(), issued.key.as_bytes())
            .map_err(|_| {
                refused(
                    &ca_path,
                    format_args!("not the authority of cluster {cluster} that belongs to ca.key"),
                    OTHER_AUTHORITY,
                )
            })?;
        secrets::write(&path.with_extension("key"), &issued.key, PRIVATE)?;
        let notes: String = further.iter().map(|host| format!("{HOST_NOTE}{host}\n")).collect();
        secrets::write(&path, &(notes + &issued.certificate), PUBLIC)?;
        say(format_args!(
            "{}: {name}, {}; valid until {}",
            path.display(),
            hosts.join(", "),
            issued.expires_at
        ));
    }
    say(
        "\nGive each node ca.pem and its own .pem and .key, and give clients ca.pem. Keep ca.key off the nodes.",
    );
    if config.security.tls_files.is_none() {
        let dir =
            args.dir.as_ref().and_then(|dir| dir.canonicalize().ok()).unwrap_or(DEFAULT_DIRECTORY.into());
        print_settings(&dir, config.engine.node.0);
    }
    Ok(Exit::Done)
}

/// Opens or creates the authority, and returns it with the contents of the CA file.
fn open_authority(cluster: u64, ca: &Path, key: &Path) -> Result<(Authority, Vec<u8>), Failure> {
    if !ca.exists() && !key.exists() {
        let new = Authority::generate(cluster).map_err(not_issued)?;
        secrets::write(key, &new.key, PRIVATE)?;
        secrets::write(ca, &new.certificate, PUBLIC)?;
        say(format_args!(
            "{}: a new authority for cluster {cluster}; valid until {}",
            ca.display(),
            new.expires_at
        ));
    }
    let read = |path| secrets::read(path).map_err(|error| refused(path, error, OTHER_AUTHORITY));
    let authority = Authority::open(cluster, &String::from_utf8_lossy(&read(key)?));
    Ok((authority.map_err(|error| refused(key, error, OTHER_AUTHORITY))?, read(ca)?))
}

fn not_issued(error: AuthorityError) -> Failure {
    Failure::with_help(Exit::Refused, format!("cannot issue a certificate: {error}"), "")
}

/// The `--host` names, plus those recorded with the certificate at `path`.
fn extra_hosts(path: &Path, given: &[String]) -> BTreeSet<String> {
    let former = std::fs::read_to_string(path).unwrap_or_default();
    let kept = former.lines().filter_map(|line| host(line.strip_prefix(HOST_NOTE)?).ok());
    kept.chain(given.iter().cloned()).collect()
}

/// The names that clients may reach a node by. Loopback is for operators on the node itself.
fn hosts(config: &NodeConfig, node: &PeerAddress, further: &BTreeSet<String>) -> Vec<String> {
    let replicas = config.replicas.iter().flat_map(|door| &door.nodes).filter(|(id, _)| *id == node.node);
    let addresses = replicas.map(|(_, address)| address).chain([&node.client]);
    let advertised = addresses.filter_map(|address| Some(split_address(address).ok()?.0));
    let all = advertised.chain(further.iter().map(String::as_str)).chain(["localhost", "127.0.0.1", "::1"]);
    let mut hosts: Vec<String> =
        all.map(|host| host.trim_matches(['[', ']']).trim_end_matches('.').to_owned()).collect();
    hosts.sort();
    hosts.dedup();
    hosts
}

fn print_settings(dir: &Path, node: u32) {
    say(format_args!("The configuration of node {node} needs:\n\n[security]"));
    say("tls = \"require\"  # in a running cluster: \"accept\", then \"dial\", then \"require\"");
    for (key, file) in [
        ("ca", "ca.pem".to_owned()),
        ("certificate", format!("node-{node}.pem")),
        ("key", format!("node-{node}.key")),
    ] {
        say(format_args!("{key} = {}", toml::Value::from(dir.join(file).display().to_string())));
    }
}

fn host(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    match name.starts_with("node-") && name.ends_with(".logdrive") {
        true => Err("this name would let one node impersonate another"),
        false => Ok(name),
    }
}

fn lifetime(text: &str) -> Result<Duration, &'static str> {
    logdrive_config::duration_in("s", text)
        .ok()
        .filter(|seconds| (1..=LIFETIME_MAX_S).contains(seconds))
        .map(Duration::from_secs)
        .ok_or("expected a time such as 90d or 12h, at most 3650d")
}
