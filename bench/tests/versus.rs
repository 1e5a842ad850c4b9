//! `versus` with mock rivals, and the failures of `study`. `.ci/versus` runs the real programs.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use logdrive_testkit_base::child::Running;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::common::{Workspace, assert_environment, number};

const RIVAL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/rival.sh");
const VERSUS: &str = "versus --peers peers --dir data --groups 3 --value 16 --warmup 0.1 --seconds 2";
/// The first row is measured before openraft's turn.
const TWO_RIVALS: &str =
    "--systems raft-rs,openraft --cases engine --clients 2 --rounds 1 --no-tuning --json r.json";

struct Arena {
    workspace: Workspace,
    calls: String,
}

impl Arena {
    fn new() -> Arena {
        let workspace = Workspace::new();
        let peers = workspace.0.path().join("peers");
        std::fs::create_dir(&peers).unwrap();
        for name in ["peer-tikv-blocks", "peer-openraft", "peer-pipeline-limit"] {
            symlink(RIVAL, peers.join(name)).unwrap();
        }
        workspace.write("calls", "");
        Arena { calls: workspace.0.path().join("calls").display().to_string(), workspace }
    }

    fn run(&self, options: &str, mode: &str, code: i32) -> String {
        let variables = [("RIVAL_CALLS", self.calls.as_str()), ("RIVAL_MODE", mode)];
        let text = self.workspace.run_with(&format!("{VERSUS} {options}"), &variables, code);
        self.assert_nothing_is_left();
        text
    }

    fn assert_nothing_is_left(&self) {
        let data = std::fs::read_dir(self.workspace.0.path().join("data")).unwrap();
        assert_eq!(data.map(|entry| entry.unwrap().file_name()).collect::<Vec<_>>(), [".logdrive-bench"]);
        for (id, call) in self.workspace.read("calls").lines().filter_map(|line| line.split_once(' ')) {
            assert!(!Path::new("/proc").join(id).exists(), "{call} is still running");
        }
    }
}

#[test]
#[ignore = "long"]
fn report_names_the_rows_that_logdrive_loses() {
    let arena = Arena::new();
    let options = "--systems logdrive,raft-rs,openraft,limit --state 64k --clients 3 --rounds 1 --no-tuning";
    let text = arena.run(&format!("{options} --json r.json --html r.html --svg r.svg"), "", 0);
    let (result, html) = (arena.workspace.json("r.json"), arena.workspace.read("r.html"));
    assert_environment(&result);
    assert!(number(&result, "/rows/0/rounds/0/p99_us") > 0.0);
    assert!(number(&result, "/real_rows/0/rounds/0/committed_per_s") > 0.0);
    assert_eq!(result["real_rows"][0]["system"], "logdrive");
    for loss in [
        "I/O limit beats logdrive with 3 clients: 1,000,000,000/s against",
        "openraft beats logdrive with 3 clients: ",
        "openraft beats logdrive with 3 clients and 4,096 keys in 3 groups: ",
    ] {
        assert!(
            text.contains(loss) && html.contains(loss) && result["losses"].to_string().contains(loss),
            "{text}"
        );
    }
    let svg = arena.workspace.read("r.svg");
    assert!(html.contains(&svg));
    assert_eq!(svg.matches(r#"class="point""#).count(), 4);
}

#[test]
fn tuned_rivals_take_turns_under_one_load() {
    let arena = Arena::new();
    arena.run("--systems raft-rs,limit --cases engine --clients 5 --rounds 2 --json r.json", "", 0);
    let load = " --dir data --groups 3 --clients 5 --value 16 --warmup 0.1 --seconds 2";
    let calls = arena.workspace.read("calls");
    let calls: Vec<String> =
        calls.lines().map(|call| call.split_once(" peer-").unwrap().1.replace(load, "")).collect();
    let tuning =
        ["tikv-blocks", "tikv-blocks --inline-writes", "tikv-blocks --inline-writes --prefill-mib 256"];
    let round = ["tikv-blocks --inline-writes", "pipeline-limit"];
    assert_eq!(
        calls,
        [&tuning[..], &["pipeline-limit", "pipeline-limit --writes-in-flight 2"], &round, &round].concat()
    );
    let row = &arena.workspace.json("r.json")["rows"][0];
    assert_eq!((&row["settings"], row["rounds"].as_array().unwrap().len()), (&json!("--inline-writes"), 2));
}

#[test]
fn libraries_get_the_same_state_in_each_case() {
    let arena = Arena::new();
    let line = "versus --peers peers --dir data --systems raft-rs,openraft,limit --groups 8 --state 1MiB --clients 5 --rounds 1 \
                --no-tuning --json r.json";
    let text = arena.workspace.run_with(line, &[("RIVAL_CALLS", &arena.calls)], 0);
    let (calls, result) = (arena.workspace.read("calls"), arena.workspace.json("r.json"));
    let shared = " --clients 5 --value 128 --warmup 1 --seconds 2";
    let calls = calls.lines().map(|call| call.split_once(" peer-").unwrap().1.replace(shared, ""));
    let expected = [
        "tikv-blocks --groups 8",
        "openraft --groups 8",
        "pipeline-limit --groups 8",
        "tikv-blocks --groups 3 --key-count=8192",
        "openraft --groups 3 --key-count=8192",
        "tikv-blocks --groups 8 --key-count=8192",
        "openraft --groups 8 --key-count=8192",
    ];
    assert_eq!(Vec::from_iter(calls.map(|call| call.replace(" --dir data", ""))), expected);
    assert_eq!(["rows", "real_rows"].map(|rows| result[rows].as_array().unwrap().len()), [3, 4]);
    assert_eq!(result["real_rows"][0]["real"], json!({ "groups": 8, "key_count": 8192 }));
    assert!(text.contains("real state and clients, 8,192 keys in 3 groups"), "{text}");
}

#[test]
fn failed_rival_is_named_and_earlier_rows_are_kept() {
    for (mode, code, reason) in [
        ("crash", 1, "peer-openraft ended with exit status: 7 the disk is full"),
        ("garbage", 1, "peer-openraft printed `1234/s` instead of a result"),
        ("corrupt", 2, "the data check FAILED: node 3 differs"),
    ] {
        let arena = Arena::new();
        let mut command = arena.workspace.command(&format!("{VERSUS} {TWO_RIVALS}"));
        let output = command.env("RIVAL_CALLS", &arena.calls).env("RIVAL_MODE", mode).output().unwrap();
        let errors =
            String::from_utf8(output.stderr).unwrap().split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            errors.contains(&format!("openraft, 2 clients (--systems can leave it out): {reason}")),
            "{errors}"
        );
        assert_eq!(output.status.code(), Some(code));
        assert_eq!(arena.workspace.json("r.json")["rows"].as_array().unwrap().len(), 1);
        arena.assert_nothing_is_left();
    }
}

#[test]
fn interrupt_ends_the_rival_and_reports() {
    let arena = Arena::new();
    let mut command = arena.workspace.command(&format!("{VERSUS} {TWO_RIVALS}"));
    let mut running =
        Running(command.env("RIVAL_CALLS", &arena.calls).env("RIVAL_MODE", "hang").spawn().unwrap());
    while !arena.workspace.read("calls").contains("hanging") {
        assert_eq!(running.0.try_wait().unwrap(), None);
        std::thread::sleep(Duration::from_millis(10));
    }
    kill_process(Pid::from_child(&running.0), Signal::INT).unwrap();
    assert_eq!(running.0.wait().unwrap().code(), Some(130));
    let result = arena.workspace.json("r.json");
    assert_eq!((&result["interrupted"], &result["rows"][0]["system"]), (&json!(true), &json!("raft-rs")));
    arena.assert_nothing_is_left();
}

#[test]
fn saved_results_merge_and_their_text_stays_text() {
    let arena = Arena::new();
    let workspace = &arena.workspace;
    arena.run(TWO_RIVALS, "", 0);
    let mut result = workspace.json("r.json");
    // Earlier releases do not write this field.
    result.as_object_mut().unwrap().remove("real_rows").unwrap();
    (result["environment"]["cpu_model"], result["warnings"]) = (json!("<img>{{chart}}"), json!(["<img>"]));
    workspace.write("a.json", &result.to_string());
    workspace.write("b.json", &result.to_string().replace(r#""clients":2"#, r#""clients":9"#));
    workspace.run("versus --from b.json a.json --html r.html", 0);
    let html = workspace.read("r.html");
    assert!(html.contains("&lt;img&gt;{{chart}}") && !html.contains("<img>"));
    assert_eq!(html.matches(r#"class="point""#).count(), 4);

    assert!(workspace.run("versus --from a.json a.json", 1).contains("also has --clients 2"));
    assert!(workspace.run("versus --from r.json b.json", 1).contains("from another machine"));
    assert!(workspace.run("versus --from calls", 1).contains("calls is not a result of `versus --json`"));
}

#[test]
fn rivals_are_built_from_the_lock_file() {
    let workspace = Workspace::new();
    let cargo = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/failing-cargo.sh");
    let text = workspace.run_with("versus --systems openraft --dir data", &[("CARGO", cargo)], 1);
    let manifest = concat!(env!("CARGO_MANIFEST_DIR"), "/peers/Cargo.toml");
    assert!(
        text.contains(&format!(
            "cargo build --profile release --locked --workspace --manifest-path {manifest}"
        )),
        "{text}"
    );
    assert!(text.contains("cannot build the rivals"), "{text}");
}

#[test]
fn missing_program_is_named_with_a_remedy() {
    let workspace = Workspace::new();
    for (line, message) in [
        ("versus --systems etcd", "there is no program `etcd`: install it"),
        ("versus --systems limit --peers .", "there is no program peer-pipeline-limit in"),
        ("versus --systems etcd --cases real", "or `engine` to --cases"),
        ("study instructions", "there is no program `valgrind`: install it"),
        ("study cores --logdrive nowhere", "--logdrive nowhere: there is no such program"),
        ("study cores --logdrive /bin/false", "the study `cores` stopped: logdrive node"),
    ] {
        let text = workspace.run_with(&format!("{line} --dir data"), &[("PATH", "/nowhere")], 1);
        assert!(text.contains(message), "{line}: {text}");
    }
}
