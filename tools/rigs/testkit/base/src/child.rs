//! Child processes of a test.

use std::process::{Child, Command, Stdio};

/// Set in a test's dedicated process.
const ALONE: &str = "LOGDRIVE_TEST_ALONE";

/// A child that is killed when this is dropped, however the test ends.
pub struct Running(pub Child);

impl Drop for Running {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A command that runs one test of this program, without capturing its output.
pub fn test_command(test: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().expect("a running program has a path"));
    command.args([test, "--exact", "--include-ignored", "--nocapture"]);
    command
}

/// Isolates a test that changes process-wide state: limits, signals or the working directory.
///
/// Runs the test of this name again in a process of its own and returns false; returns true in that process.
///
/// # Panics
/// If the test fails there.
pub fn in_own_process(test: &str) -> bool {
    if std::env::var_os(ALONE).is_some() {
        return true;
    }
    assert_passes(test, test_command(test).env(ALONE, "1"));
    false
}

/// Runs `command`, which must run exactly one test and pass.
pub(crate) fn assert_passes(test: &str, command: &mut Command) {
    let output = command.stdin(Stdio::null()).output().expect("the test program can be started");
    let (said, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    println!("{said}\n{errors}");
    // A filter that matches no test would also exit successfully.
    assert!(output.status.success() && said.contains("1 passed"), "{test} failed in a process of its own");
}
