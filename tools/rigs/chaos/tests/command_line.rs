//! The process test refuses a run that could not do what was asked, before it creates anything.

use std::process::Command;

const PROGRAM: &str = env!("CARGO_BIN_EXE_logdrive-chaos");

#[track_caller]
fn assert_refused(arguments: &[&str], reason: &str) {
    let directory = logdrive_testkit_base::temp_dir();
    let output =
        Command::new(PROGRAM).args(arguments).arg("--dir").arg(directory.path()).output().expect("it starts");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains(reason), "{stderr}");
    assert_eq!(directory.path().read_dir().expect("it is still there").count(), 0);
}

#[test]
fn missing_binary_is_refused() {
    assert_refused(&["faults", "--binary", "absent/logdrive"], "absent/logdrive");
}

#[test]
fn upgrade_needs_old_binary() {
    assert_refused(&["upgrade", "--binary", PROGRAM], "--old");
}

#[test]
fn planned_mode_refuses_faults() {
    assert_refused(&["planned", "--binary", PROGRAM, "--faults", "kill"], "--faults");
}

#[test]
fn more_replicas_than_nodes_are_refused() {
    assert_refused(&["faults", "--binary", PROGRAM, "--nodes", "3", "--replicas", "5"], "--replicas");
}

#[test]
fn upgrade_of_rows_needs_old_program() {
    assert_refused(&["upgrade", "--binary", PROGRAM, "--old", PROGRAM, "--rows", PROGRAM], "--old-rows");
}

#[test]
fn fault_for_other_nodes_is_refused() {
    assert_refused(&["faults", "--binary", PROGRAM, "--faults", "majority"], "only with --rows");
    assert_refused(
        &["faults", "--binary", PROGRAM, "--rows", PROGRAM, "--faults", "rejoin"],
        "only without --rows",
    );
}

#[test]
fn only_life_has_a_size() {
    assert_refused(&["life", "--binary", PROGRAM, "--old", PROGRAM], "--megabytes");
    assert_refused(
        &["planned", "--binary", PROGRAM, "--rows", PROGRAM, "--megabytes", "10"],
        "only the mode `life`",
    );
}

#[test]
fn recoveries_need_their_faults() {
    assert_refused(&["faults", "--binary", PROGRAM, "--recoveries", "1"], "--recoveries");
}
