//! Finds out whether tests may mount a file system here. A test can be marked as ignored only when it is compiled.

use std::process::Command;

fn main() {
    println!("cargo::rustc-check-cfg=cfg(may_mount)");
    println!("cargo::rerun-if-env-changed=LOGDRIVE_MOUNTS");
    let is_allowed =
        |flags| Command::new("unshare").args([flags, "true"]).output().is_ok_and(|it| it.status.success());
    if std::env::var_os("LOGDRIVE_MOUNTS").is_some() || is_allowed("-m") || is_allowed("-Urm") {
        println!("cargo::rustc-cfg=may_mount");
    }
}
