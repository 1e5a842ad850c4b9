//! Embeds the source commit in a program, so that a failed simulator run can be replayed and a measurement traced to its source.

use std::process::Command;

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}

/// The commit that `cargo package` recorded.
fn packaged_commit() -> Option<String> {
    let info = std::fs::read_to_string(".cargo_vcs_info.json").ok()?;
    let revision = info.split_once("\"sha1\": \"")?.1.get(..12)?;
    Some(if info.contains("\"dirty\": true") { format!("{revision}-dirty") } else { revision.to_owned() })
}

/// The package's commit, otherwise git's HEAD, otherwise "unknown".
fn commit() -> String {
    if let Some(packaged) = packaged_commit() {
        return packaged;
    }
    let Some(revision) = git(&["rev-parse", "--short=12", "HEAD"]) else { return "unknown".to_owned() };
    let dirty = git(&["status", "--porcelain", "--untracked-files=no"]).is_some_and(|s| !s.is_empty());
    if dirty { format!("{revision}-dirty") } else { revision }
}

/// Sets `LOGDRIVE_BUILT_COMMIT` for the package whose build script calls this. `LOGDRIVE_COMMIT` overrides it, and then no commit causes a rebuild.
pub fn embed() {
    println!("cargo::rerun-if-env-changed=LOGDRIVE_COMMIT");
    if let Some(given) = std::env::var("LOGDRIVE_COMMIT").ok().filter(|given| !given.is_empty()) {
        return println!("cargo::rustc-env=LOGDRIVE_BUILT_COMMIT={given}");
    }
    println!("cargo::rerun-if-changed=src");
    let root = git(&["rev-parse", "--show-cdup"]).unwrap_or_default();
    let engine = ["", "/api", "/core", "/formats", "/kv", "/maintenance"]
        .map(|part| format!("{root}engine{part}/src"));
    let sources =
        ["shard/src", "wal/src", "Cargo.lock"].map(|path| format!("{root}{path}")).into_iter().chain(engine);
    let heads = ["HEAD", "logs/HEAD"].into_iter().filter_map(|name| git(&["rev-parse", "--git-path", name]));
    // A path that does not exist would make cargo run this script at every build.
    for path in heads.chain(sources).filter(|path| std::path::Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={path}");
    }
    println!("cargo::rustc-env=LOGDRIVE_BUILT_COMMIT={}", commit());
}
