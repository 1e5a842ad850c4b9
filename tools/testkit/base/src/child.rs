//! Isolates tests that change process-wide state: limits, signals or the working directory.

use std::process::{Command, Stdio};

/// Set in a test's dedicated process.
const ALONE: &str = "LOGDRIVE_TEST_ALONE";

/// Runs the test of this name again in a process of its own and returns false; returns true in that process.
///
/// # Panics
/// If the test fails there.
pub(crate) fn in_own_process(test: &str) -> bool {
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    let output = Command::new(std::env::current_exe().expect("a running program has a path"))
        .args([test, "--exact", "--nocapture"])
        .env(ALONE, "1")
        .stdin(Stdio::null())
        .output()
        .expect("the test program can be started");
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{said}\n{errors}");
    // A filter that matches no test would also exit successfully.
    assert!(output.status.success() && said.contains("1 passed"), "{test} failed in a process of its own");
    false
}
