//! Helpers that run the binary.
#![allow(dead_code)] // Each test file uses some of it.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Output, Stdio};

use logdrive_testkit_base::child::Running;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

pub(crate) const RELEASED_RESULT: &str = include_str!("../fixtures/run-251487c.json");
pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_logdrive-bench");

pub(crate) fn bench(line: &str, directory: &Path) -> Output {
    command(line, directory).output().unwrap()
}

fn command(line: &str, directory: &Path) -> Command {
    let mut command = Command::new(BINARY);
    command.env_remove("CARGO");
    command.args(line.split_whitespace()).arg("--dir").arg(directory).stdin(Stdio::null());
    command
}

/// Runs a benchmark that must succeed. Returns its JSON and its text report.
pub(crate) fn report(line: &str) -> (Value, String) {
    let directory = tempfile::tempdir().unwrap();
    let json = directory.path().join("result.json");
    let data = directory.path().join("data");
    let output = command(line, &data).arg("--json").arg(&json).output().unwrap();
    let table = String::from_utf8(output.stdout).unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{table}\n{errors}");
    assert!(data.is_dir(), "a directory that was given is kept");
    let json = std::fs::read_to_string(json).unwrap();
    assert_plain(&table);
    (serde_json::from_str(&json).unwrap(), unwrapped(&table))
}

pub(crate) fn assert_positive(json: &Value, fields: &[&str]) {
    for field in fields {
        let pointer = format!("/{}", field.replace('.', "/"));
        let value = json.pointer(&pointer).and_then(Value::as_f64);
        assert!(value.is_some_and(|v| v > 0.0), "{field} is {value:?} in {json:#}");
    }
}

pub(crate) const LATENCIES: [&str; 5] =
    ["latency_us.p50", "latency_us.p90", "latency_us.p99", "latency_us.p999", "latency_us.max"];
pub(crate) const LOG: [&str; 3] = ["log.durable_writes_per_s", "log.mean_batch_bytes", "log.bytes_per_s"];

pub(crate) fn assert_environment(json: &Value) {
    let environment = &json["environment"];
    for field in ["kernel", "cpu_model", "disk", "file_system", "commit", "version", "build", "log_disk"] {
        assert!(environment[field].is_string(), "{field} in {environment:#}");
    }
    for field in ["o_direct", "durable"] {
        assert!(environment[field].is_boolean(), "{field} in {environment:#}");
    }
    assert!(environment["cores"].as_u64().unwrap() > 0);
    assert!(environment["command_line"].as_array().unwrap().len() > 1);
}

/// Options of a cluster that starts quickly.
pub(crate) const SMALL: &str = "--groups 6 --segment-mib 4 --no-probe";

/// Options of `run` that measure each point until it has completed this many requests, however slow the machine is.
pub(crate) fn until(requests: u32) -> String {
    format!("--warmup 0 --seconds 600 --requests {requests}")
}

/// A working directory for several commands, on a real disk.
pub(crate) struct Workspace(pub(crate) tempfile::TempDir);

impl Workspace {
    pub(crate) fn new() -> Workspace {
        Workspace(tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap())
    }

    /// `BINARY` in the line stands for the program.
    pub(crate) fn command(&self, line: &str) -> Command {
        let mut command = Command::new(BINARY);
        command.env_remove("CARGO");
        command.args(line.split_whitespace().map(|word| word.replace("BINARY", BINARY)));
        command.current_dir(&self.0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    /// Runs a command, checks its exit code and that its output is plain and narrow, and returns that on one line.
    pub(crate) fn run(&self, line: &str, code: i32) -> String {
        self.run_with(line, &[], code)
    }

    /// Like [`Workspace::run`], with additional environment variables.
    pub(crate) fn run_with(&self, line: &str, variables: &[(&str, &str)], code: i32) -> String {
        let output = self.command(line).envs(variables.iter().copied()).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}\n{text}");
        if code != 1 {
            assert_plain(&text);
        }
        unwrapped(&text)
    }

    /// Runs a command that must succeed. Returns its JSON result and its output.
    pub(crate) fn result(&self, line: &str) -> (Value, String) {
        let text = self.run(&format!("{line} --json r.json"), 0);
        (self.json("r.json"), text)
    }

    /// Presses Ctrl-C once the command offers to stop early. Returns its JSON result.
    pub(crate) fn interrupt(&self, line: &str) -> Value {
        self.interrupt_at("Ctrl-C stops early", line)
    }

    /// Presses Ctrl-C once the command has printed `cue`.
    pub(crate) fn interrupt_at(&self, cue: &str, line: &str) -> Value {
        let mut running = Running(self.command(&line.replacen(' ', " --json r.json ", 1)).spawn().unwrap());
        let errors = BufReader::new(running.0.stderr.take().unwrap());
        assert!(errors.lines().any(|line| line.unwrap().contains(cue)), "{line}");
        kill_process(Pid::from_child(&running.0), Signal::INT).unwrap();
        assert_eq!(running.0.wait().unwrap().code(), Some(130), "{line}");
        let json = self.json("r.json");
        assert_eq!(json["interrupted"], true, "{line}");
        json
    }

    pub(crate) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.path().join(name)).unwrap()
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    pub(crate) fn json(&self, name: &str) -> Value {
        serde_json::from_str(&self.read(name)).unwrap()
    }
}

fn assert_plain(text: &str) {
    assert!(text.lines().all(|line| line.chars().count() <= 100) && !text.contains('\x1b'), "{text}");
}

fn unwrapped(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

pub(crate) fn number(json: &Value, pointer: &str) -> f64 {
    json.pointer(pointer).and_then(Value::as_f64).unwrap_or_else(|| panic!("no {pointer} in {json}"))
}
