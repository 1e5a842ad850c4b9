//! Recognising a container whose seccomp profile blocks io_uring.
//!
//! Docker's default profile answers EPERM. Podman's answers ENOSYS, which looks like a kernel without io_uring.

use std::path::Path;

/// The cause and the remedy, if a seccomp filter applies to this process.
pub(super) fn seccomp_hint() -> Option<String> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mode = status.lines().find_map(|line| line.strip_prefix("Seccomp:"))?;
    if mode.trim() == "0" {
        return None;
    }
    let allow = "allows io_uring_setup, io_uring_enter and io_uring_register";
    Some(match engine() {
        Some((name, command)) => format!(
            "This process runs in {name}, whose default seccomp profile blocks io_uring: use `{command} run --security-opt \
             seccomp=FILE` with a profile that {allow}, or --security-opt seccomp=unconfined"
        ),
        None => format!(
            "A seccomp filter applies to this process. The default profiles of Docker, Podman and Kubernetes block io_uring, and \
             so can SystemCallFilter= of systemd: use a profile that {allow}, or --security-opt seccomp=unconfined"
        ),
    })
}

/// The container engine's name and command.
fn engine() -> Option<(&'static str, &'static str)> {
    let variable = std::env::var("container").unwrap_or_default();
    if variable == "podman" || (variable != "docker" && Path::new("/run/.containerenv").exists()) {
        Some(("Podman", "podman"))
    } else if variable == "docker" || Path::new("/.dockerenv").exists() {
        Some(("Docker", "docker"))
    } else {
        None
    }
}
