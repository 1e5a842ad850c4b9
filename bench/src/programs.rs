//! Finds or builds the programs that `versus` and `study` run.

use std::env;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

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
///
/// Under `cargo run --release`, it is built first, because an existing one may be from older sources.
pub(crate) fn logdrive(given: Option<&Path>) -> Result<Option<PathBuf>> {
    if let Some(path) = given {
        ensure!(is_executable(path), "--logdrive {}: there is no such program", path.display());
        return Ok(Some(path.canonicalize()?));
    }
    let beside = child::this_program().with_file_name("logdrive");
    let is_cargo_run = env::var_os("CARGO_MANIFEST_DIR").is_some_and(|directory| directory == PACKAGE_SOURCE);
    let target = beside.parent().filter(|profile| profile.ends_with("release")).and_then(Path::parent);
    if let Some(target) = target.filter(|_| is_cargo_run) {
        build(&Path::new(PACKAGE_SOURCE).with_file_name("Cargo.toml"), target, "--bin=logdrive")?;
    }
    Ok(Some(beside).filter(|path| is_executable(path)).or_else(|| installed("logdrive")))
}

/// Builds the rivals, and returns the directory that holds their programs.
pub(crate) fn build_peers() -> Result<PathBuf> {
    let (manifest, target) =
        (Path::new(PEERS_SOURCE).join("Cargo.toml"), Path::new(PEERS_SOURCE).join("target"));
    let remedy =
        "run `cargo build --release` in bench/peers of a checkout, and name its target/release with --peers";
    ensure!(manifest.is_file(), "the rivals' sources are not in {PEERS_SOURCE}: {remedy}");
    build(&manifest, &target, "--workspace")
        .with_context(|| format!("cannot build the rivals ({remedy})"))?;
    Ok(target.join("release"))
}

fn build(manifest: &Path, target: &Path, selection: &str) -> Result<()> {
    terminal::note(&format!("building {}; the first time takes several minutes", manifest.display()));
    let mut command = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.args(["build", "--release", "--locked", selection]);
    command.arg("--manifest-path").arg(manifest).arg("--target-dir").arg(target);
    // Build scripts watch the variables that `cargo run` sets; passing them on would force needless rebuilds.
    let is_from_cargo = |name: &String| {
        ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].iter().any(|prefix| name.starts_with(prefix))
    };
    for name in env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(is_from_cargo) {
        command.env_remove(name);
    }
    let mut cargo = Child::spawn("cargo", &mut command, Signal::TERM)?;
    while !cargo.wait(Duration::from_millis(50)) {
        // The compilers are in Cargo's process group.
        signals::check().inspect_err(|_| cargo.signal_group(Signal::TERM))?;
    }
    ensure!(cargo.status().is_some_and(|status| status.success()), "Cargo failed on {}", manifest.display());
    Ok(())
}
