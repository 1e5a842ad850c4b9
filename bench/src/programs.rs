//! Finds or builds the other programs that benchmarks run.
//!
//! The benchmark does not link `logdrive`'s Redis frontend, so that it compiles sooner from a fresh clone.

use std::env;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;
use serde_json::Value;

use crate::child::{self, Child};
use crate::{signals, terminal};

/// The rivals' workspace, in the tree that this benchmark was built from.
pub(crate) const PEERS_SOURCE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");
const PACKAGE_SOURCE: &str = env!("CARGO_MANIFEST_DIR");

/// The first program of this name on PATH.
pub(crate) fn installed(name: &str) -> Option<PathBuf> {
    let search_path = env::var_os("PATH")?;
    env::split_paths(&search_path)
        .filter(|path| path.is_absolute())
        .map(|path| path.join(name))
        .find(|path| is_executable(path))
}

pub(crate) fn is_executable(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0)
}

/// The `logdrive` binary: the given one, or else the one next to this program, or else the first on PATH.
pub(crate) fn find_logdrive(given: Option<&Path>) -> Result<PathBuf> {
    if let Some(path) = given {
        ensure!(is_executable(path), "--logdrive {}: there is no such program", path.display());
        return Ok(path.canonicalize()?);
    }
    let beside = Some(child::this_program().with_file_name("logdrive")).filter(|path| is_executable(path));
    beside
        .or_else(|| installed("logdrive"))
        .context("no logdrive binary; run `cargo build --release` or use --logdrive")
}

/// Whether `cargo run` started this program. An existing `logdrive` may then be from older sources.
pub(crate) fn is_cargo_run() -> bool {
    env::var_os("CARGO").is_some()
        && env::var_os("CARGO_MANIFEST_DIR").is_some_and(|path| path == PACKAGE_SOURCE)
}

/// Builds `logdrive` with this program's profile and target directory, and returns its path.
pub(crate) fn build_logdrive() -> Result<PathBuf> {
    let program = child::this_program();
    let output =
        program.parent().and_then(|directory| directory.parent().zip(directory.file_name()?.to_str()));
    let (target, profile) = output.context("this program is not in a Cargo target directory")?;
    let profile = if profile == "debug" { "dev" } else { profile };
    build(&Path::new(PACKAGE_SOURCE).with_file_name("Cargo.toml"), target, profile, "--bin=logdrive")
}

/// As [`find_logdrive`], but builds it under `cargo run`. Only a given one must exist.
pub(crate) fn logdrive(given: Option<&Path>) -> Result<Option<PathBuf>> {
    match given {
        Some(_) => find_logdrive(given).map(Some),
        None if is_cargo_run() && !cfg!(debug_assertions) => build_logdrive().map(Some),
        None => Ok(find_logdrive(None).ok()),
    }
}

/// Builds the rivals, and returns the directory that holds their programs.
pub(crate) fn build_peers() -> Result<PathBuf> {
    let (manifest, target) =
        (Path::new(PEERS_SOURCE).join("Cargo.toml"), Path::new(PEERS_SOURCE).join("target"));
    let remedy =
        "run `cargo build --release` in bench/peers of a checkout, and name its target/release with --peers";
    ensure!(manifest.is_file(), "the rivals' sources are not in {PEERS_SOURCE}: {remedy}");
    terminal::note("building the rivals; the first time takes several minutes");
    build(&manifest, &target, "release", "--workspace")
        .with_context(|| format!("cannot build the rivals ({remedy})"))?;
    Ok(target.join("release"))
}

/// Returns the last program that Cargo reports.
fn build(manifest: &Path, target: &Path, profile: &str, selection: &str) -> Result<PathBuf> {
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(["build", "--profile", profile, "--locked", selection]);
    command.arg("--manifest-path").arg(manifest).arg("--target-dir").arg(target);
    command.arg("--message-format=json-render-diagnostics");
    // Build scripts watch the variables that `cargo run` sets; passing them on would force needless rebuilds.
    let is_from_cargo = |name: &String| {
        ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].iter().any(|prefix| name.starts_with(prefix))
    };
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(is_from_cargo) {
        command.env_remove(name);
    }
    let mut cargo = Child::spawn("cargo", &mut command, Signal::TERM)?;
    let mut built = None;
    // Polling fails when Cargo exits.
    while let Ok(line) = cargo.poll_line(Duration::from_millis(50)) {
        // The compilers are in Cargo's process group.
        signals::check().inspect_err(|_| cargo.signal_group(Signal::TERM))?;
        let message: Value = line.and_then(|line| serde_json::from_str(&line).ok()).unwrap_or_default();
        built = message["executable"].as_str().map(PathBuf::from).or(built);
    }
    let has_succeeded =
        cargo.wait(Duration::from_secs(5)) && cargo.status().is_some_and(|status| status.success());
    built.filter(|_| has_succeeded).with_context(|| format!("Cargo failed on {}", manifest.display()))
}
