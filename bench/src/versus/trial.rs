//! One measurement: starts a system in a new directory, loads it, and removes it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use rustix::process::Signal;

use super::results::{Conditions, Figures, Load};
use super::system::{Settings, System};
use crate::etcd;
use crate::machine::KEYS_PER_GROUP;
use crate::process::{Process, connect, free_ports, run_load, wait_for};

/// What a program gets with the library's defaults.
const REAL_OPTIONS: &str = "--machine kv --preload --client any --executor glommio --pin off";

/// A system and its programs.
pub(super) struct Contender {
    pub(super) system: System,
    pub(super) peer: Option<PathBuf>,
    pub(super) server: Option<PathBuf>,
}

impl Contender {
    pub(super) fn measure(
        &self,
        conditions: Conditions,
        Load { real, clients }: Load,
        settings: &Settings,
        parent: &Path,
    ) -> Result<Figures> {
        // Declared before the servers, so that it is removed after they have ended.
        let directory =
            tempfile::tempdir_in(parent).with_context(|| format!("cannot write in {}", parent.display()))?;
        let (directory, mut servers) = (directory.path(), Vec::new());
        let Conditions { groups, value_bytes, warmup_seconds, seconds } = conditions;
        let groups = real.map_or(groups, |real| real.groups);
        let target = match (self.system, &self.server) {
            (System::LogdriveServer, _) => "--on dev".to_owned(),
            (System::Etcd, Some(etcd)) => {
                format!(
                    "--endpoints {}",
                    etcd::start(etcd, &settings.server, directory, &mut servers)?.join(",")
                )
            }
            (_, Some(redis)) => start_redis(redis, settings, directory, &mut servers)?,
            (_, None) => String::new(),
        };
        let options = format!(
            "--groups {groups} --clients {clients} --value {value_bytes} --warmup {warmup_seconds} --seconds {seconds} {target} {}",
            settings.load
        );
        let result = if let Some(peer) = &self.peer {
            let mut command = Command::new(peer);
            command.args(["--dir", "data"]).args(options.split_whitespace());
            command.args(real.map(|real| format!("--key-count={}", real.key_count)));
            let process = Process::start(
                self.system.peer().unwrap_or_default(),
                &mut command,
                directory,
                Signal::KILL,
            )?;
            process.result(None, warmup_seconds + seconds, &mut servers)?
        } else {
            let options = match real {
                Some(real) => format!("{options} --key-count {} {REAL_OPTIONS}", real.key_count),
                None => format!("{options} --key-count {}", groups * KEYS_PER_GROUP),
            };
            let logdrive = self.server.as_deref().filter(|_| self.system == System::LogdriveServer);
            run_load(&options, logdrive, directory, warmup_seconds + seconds, &mut servers)?
        };
        Figures::parse(&result)
    }
}

/// Returns the options that point the load at it.
fn start_redis(
    program: &Path,
    settings: &Settings,
    directory: &Path,
    servers: &mut Vec<Process>,
) -> Result<String> {
    let (port, mut command) = (free_ports(1)?[0], Command::new(program));
    command.args([
        "--bind",
        "127.0.0.1",
        "--port",
        &port.to_string(),
        "--logfile",
        "/dev/stderr",
        "--save",
        "",
    ]);
    // Rewriting the log would fork the server in the middle of a measurement.
    command.args("--appendonly yes --appendfsync always --auto-aof-rewrite-percentage 0".split(' '));
    servers.push(Process::serve("the server", command.args(settings.server.split_whitespace()), directory)?);
    wait_for("the server to start", servers, || Ok(connect(port)?.text(&["PING"])? == "PONG"))?;
    Ok(format!("--on redis://127.0.0.1:{port}"))
}
