//! `serve --check`: the refusals of a start, without starting.
//!
//! Up to here, a check has run the same code as a start. What is left changes something when a start does it: binding the addresses,
//! and opening the directory.

use std::fs::{File, TryLockError};
use std::io;
use std::net::SocketAddr;
use std::path::Path;

use logdrive::runtime::{Engine, StartError, StartOptions};
use rustix::net::{AddressFamily, SocketType, bind, socket, sockopt};

use super::failures::{frontend_failure, start_failure};
use super::{kept_cores, monitor};
use crate::base::failure::{Exit, Failure};
use crate::base::output::{listed, say};
use crate::base::units::Bytes;
use crate::config::NodeConfig;
use crate::limits::FrontDoorError;

/// Checks the machine and the directory, and says what remains unknown. `path` is the configuration's. `set_budget` completes it
/// if the node would keep another number of cores.
pub(super) fn run(
    path: &Path,
    mut config: NodeConfig,
    options: &StartOptions,
    set_budget: fn(&mut NodeConfig),
) -> Result<Exit, Failure> {
    let (dir, is_new) = (config.engine.dir.clone(), !config.has_data());
    // The released `--check` precedes the first start, and takes none of its flags.
    let assumes_first_start = is_new && !config.engine.bootstrap && !config.engine.join;
    config.engine.bootstrap |= assumes_first_start;
    let is_running = is_locked(&dir);
    check_addresses(&config, is_running)?;
    Engine::check(&config.engine, options).map_err(|error| start_failure(&config.program, &error))?;
    while let Err(error) = Engine::check_directories(&config.engine, &config.directories) {
        config = kept_cores::fall_back(path, &config, &error)?;
        set_budget(&mut config);
    }
    say(format_args!("{}: ok", path.display()));
    describe_drives(&config);
    if config.auto_cores {
        let chosen = format!("takes {} core(s)", config.engine.cores);
        say(format_args!("the node {}", config.cores_kept.as_ref().unwrap_or(&chosen)));
    }
    if assumes_first_start {
        say(format_args!(
            "{} is empty: the node starts only after `{} init`, or with --bootstrap or --join",
            dir.display(),
            config.program.name()
        ));
    }
    if is_running {
        say(format_args!(
            "a node is running in {}: this one starts only after it has stopped",
            dir.display()
        ));
        say("not checked: whether the addresses in use are that node's");
    }
    if !is_new {
        say(
            "not checked: the contents of the logs, snapshots and store; see `logdrive wal verify` and `snapshot verify`",
        );
        say("not checked: whether a store that was mounted or linked by hand is there");
        say(
            "not checked: if `cores` or the directories have changed, whether there is room to copy the files",
        );
    }
    say("not checked: whether the disk takes writes, and whether the other nodes accept this one");
    Ok(Exit::Done)
}

/// Says what each file system gets, if there are several or files will move.
fn describe_drives(config: &NodeConfig) {
    for drive in &config.drives {
        let path = drive.path.display();
        if config.drives.len() > 1 {
            let budget = Some(config.log_budget_on(drive)).filter(|bytes| *bytes > 0);
            let budget = budget.map_or(String::new(), |bytes| format!("; log budget {}", Bytes(bytes)));
            say(format_args!("{path} ({}): {}{budget}", Bytes(drive.total_bytes), config.contents_of(drive)));
        }
        if !drive.incoming.is_empty() {
            say(format_args!("a start moves {} to the file system of {path}", listed(&drive.incoming)));
        }
    }
}

/// Whether a process holds the data directory. One that starts meanwhile waits for this probe.
pub(crate) fn is_locked(dir: &Path) -> bool {
    File::open(dir).is_ok_and(|dir| matches!(dir.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// In the order of a start.
fn check_addresses(config: &NodeConfig, is_running: bool) -> Result<(), Failure> {
    let probe = |address| match probe(address) {
        Err(error) if is_running && error.kind() == io::ErrorKind::AddrInUse => Ok(()),
        result => result,
    };
    if let Some(address) = config.monitoring.listen {
        probe(address).map_err(|error| monitor::listen_failure(address, &error))?;
    }
    for address in
        [config.frontend.listen].into_iter().chain(config.replicas.as_ref().map(|door| door.listen))
    {
        probe(address).map_err(|error| frontend_failure(&FrontDoorError::Listen { address, error }))?;
    }
    let address = config.engine.listen;
    probe(address).map_err(|error| start_failure(&config.program, &StartError::Listen { address, error }))
}

/// Binds without listening, which disturbs neither a client nor a node that is starting.
fn probe(address: SocketAddr) -> io::Result<()> {
    let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
    let socket = socket(family, SocketType::STREAM, None)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    Ok(bind(&socket, &address)?)
}
