//! Finds or builds the `logdrive` binary, which has the real Redis frontend.
//!
//! The benchmark does not link that code, so that it compiles sooner from a fresh clone.

use std::env;
use std::ffi::OsString;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use rustix::process::Signal;
use serde_json::Value;

use crate::child::{self, Child};
use crate::cli::RunArgs;
use crate::signals;

const NAME: &str = "logdrive";
const PACKAGE_DIRECTORY: &str = env!("CARGO_MANIFEST_DIR");
const POLL: Duration = Duration::from_millis(50);

/// `--logdrive`, or else the binary next to this program, or else the first on PATH.
pub(super) fn find(arguments: &RunArgs) -> Result<PathBuf> {
    if let Some(path) = &arguments.logdrive {
        return path.canonicalize().with_context(|| format!("--logdrive {}", path.display()));
    }
    let is_executable = |path: &PathBuf| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
    };
    let search_path = env::var_os("PATH").unwrap_or_default();
    let on_path =
        env::split_paths(&search_path).filter(|path| path.is_absolute()).map(|path| path.join(NAME));
    std::iter::once(child::this_program().with_file_name(NAME))
        .chain(on_path)
        .find(is_executable)
        .context("no logdrive binary; run `cargo build --release` or use --logdrive")
}

/// The Cargo that started this program, if the options allow a build. An existing binary may be from older sources, so it
/// is no reason to skip the build.
pub(super) fn cargo(arguments: &RunArgs) -> Option<OsString> {
    let is_ours = env::var_os("CARGO_MANIFEST_DIR").is_some_and(|directory| directory == PACKAGE_DIRECTORY);
    env::var_os("CARGO").filter(|_| is_ours && !arguments.no_build && arguments.logdrive.is_none())
}

/// Builds the binary with this program's profile and target directory, and returns its path.
pub(super) fn build(cargo: OsString) -> Result<PathBuf> {
    let program = child::this_program();
    let output = program.parent().and_then(|directory| directory.parent().zip(directory.file_name()));
    let (target, profile) = output.context("this program is not in a Cargo target directory")?;
    let mut command = Command::new(cargo);
    command.args(["build", "--locked", "--bin", NAME, "--message-format=json-render-diagnostics"]);
    command.arg("--manifest-path").arg(Path::new(PACKAGE_DIRECTORY).with_file_name("Cargo.toml"));
    command.arg("--target-dir").arg(target);
    command.arg("--profile").arg(if profile == "debug" { "dev".as_ref() } else { profile });
    // Build scripts watch the variables that `cargo run` sets; passing them on would force needless rebuilds.
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()) {
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].iter().any(|prefix| name.starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    let mut child = Child::spawn("cargo", &mut command, Signal::TERM)?;
    let mut built = None;
    // Polling fails when Cargo exits.
    while let Ok(line) = child.poll_line(POLL) {
        if signals::interrupted() {
            child.signal_group(Signal::TERM);
            bail!("the build was interrupted");
        }
        let message: Value = line.and_then(|line| serde_json::from_str(&line).ok()).unwrap_or_default();
        built = message["executable"].as_str().map(PathBuf::from).or(built);
    }
    built.context("`cargo build --bin logdrive` failed")
}
