//! `logdrive doctor` and `logdrive check` against clusters with wrong settings. `faults.rs` has the other faults.

use std::time::Duration;

use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive, text};
use serde_json::{Value, json};

use super::relay::Relay;
use super::secured::{AS_ROOT, Secured};

/// A few groups with a small log, which start quickly.
pub(crate) fn small(timing: &'static str) -> Shape {
    Shape {
        groups: 6,
        timing,
        more: "[log]\nsegment_bytes = \"2 MiB\"\nbudget_bytes = \"64 MiB\"\ndurable_writes = \"dsync\"\n",
        ..Shape::default()
    }
}

pub(crate) fn bootstrap(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
}

pub(crate) fn json(command: &str, node: &Node) -> Value {
    let output = logdrive(&[command, "--json", "--timeout-ms", "1500", "--addr", &node.clients]);
    // `status` prints none if the node does not answer.
    let json =
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| json!({ "error": text(&output.stderr) }));
    let is_well = json["healthy"] == true || json["passed"] == true;
    assert_eq!(output.status.code(), Some(if is_well { 0 } else { 5 }));
    json
}

fn with_code<'a>(list: &'a Value, code: &str) -> Option<&'a Value> {
    list.as_array()?.iter().find(|item| item["code"] == code)
}

/// Checks that one run of `doctor` has all these findings, each with its words.
pub(crate) fn has_findings(node: &Node, expected: &[(&str, &str)]) -> Result<(), Value> {
    let findings = json("doctor", node)["findings"].take();
    let has = |(code, words): &(&str, &str)| {
        with_code(&findings, code).is_some_and(|it| it.to_string().contains(words))
    };
    if expected.iter().all(has) { Ok(()) } else { Err(findings) }
}

#[track_caller]
pub(crate) fn wait_for_findings(node: &Node, expected: &[(&str, &str)]) {
    retry(&format!("the findings {expected:?}"), || has_findings(node, expected));
}

/// Whether a finding only describes the test's setup: relays, large groups, old damage, or a machine that is busy or nearly full.
pub(crate) fn is_of_setup(node: &Node, finding: &Value) -> bool {
    let space = rustix::fs::statvfs(&node.config).unwrap();
    match finding["code"].as_str().unwrap() {
        "addresses_differ" | "not_compared" | "old_damage" => finding["severity"] == "note",
        "disk_filling" => space.f_bavail < space.f_blocks / 20,
        "disk_slow" | "node_slow" | "timing_tight" => true,
        _ => false,
    }
}

/// Waits until `doctor` finds nothing, and `status` succeeds.
#[track_caller]
pub(crate) fn wait_for_no_findings(node: &Node) {
    for command in ["status", "doctor"] {
        retry(&format!("{command} to find nothing"), || {
            let json = json(command, node);
            let is_well = json["error"].is_null()
                && json["findings"].as_array().unwrap().iter().all(|finding| is_of_setup(node, finding));
            is_well.then_some(()).ok_or_else(|| format!("{} {}", json["error"], json["findings"]))
        });
    }
}

/// Lets the nodes reach each other through relays: one for each `(from, to)`.
pub(crate) fn relay_peers(cluster: &Cluster, delay: Duration) -> Vec<((u32, u32), Relay)> {
    let pairs = cluster.nodes.iter().flat_map(|from| cluster.nodes.iter().map(move |to| (from, to)));
    let relays = pairs.filter(|(from, to)| from.id != to.id).map(|(from, to)| {
        let relay = Relay::start(&to.peers, delay, |_| {});
        edit(&from.config, &to.peers, &relay.address);
        ((from.id, to.id), relay)
    });
    relays.collect()
}

#[test]
fn on_a_200_ms_network_log_status_and_doctor_flag_lan_preset() {
    let mut cluster = Cluster::prepare(small("lan"));
    let relays = relay_peers(&cluster, Duration::from_millis(100));
    bootstrap(&mut cluster);
    let words = "preset \"lan\" allows 90 ms";
    wait_for("the warning in every log", || {
        cluster.nodes.iter().all(|node| node.stderr().contains(words)).then_some(())
    });
    let node = &cluster.nodes[0];
    wait_for("the warning in status", || {
        text(&logdrive(&["status", "--addr", &node.clients]).stdout).contains(words).then_some(())
    });
    wait_for_findings(
        node,
        &[("timing", r#"preset = \"default\""#), ("no_leader", "no contact with nodes 2, 3")],
    );
    relays.iter().for_each(|(_, relay)| relay.set_delay(Duration::ZERO));
    wait_for_no_findings(node);
}

#[test]
#[ignore = "long"]
fn on_a_200_ms_network_the_other_presets_work() {
    let works = |preset, outcome| {
        let mut cluster = Cluster::prepare(small(preset));
        if preset == "auto" {
            // No leader could be elected if the timeout stayed there.
            cluster.nodes.iter().for_each(|node| {
                edit(&node.config, "[timing]\n", "[timing]\nelection_base_ms = 150\nheartbeat_ms = 30\n")
            });
        }
        let _relays = relay_peers(&cluster, Duration::from_millis(100));
        bootstrap(&mut cluster);
        cluster.wait_for_leaders();
        wait_for("a write", || {
            redis::cmd("SET").arg("far").arg(1).exec(&mut cluster.addresses().client()).ok()
        });
        wait_for(&format!("the verdict on {preset}"), || {
            let check = json("check", &cluster.nodes[0]);
            let round_trip = check["nodes"][0]["report"]["peers"][0]["round_trip_min_ms"].as_f64()?;
            ((199.0..240.0).contains(&round_trip)
                && with_code(&check["points"], "timing")?["outcome"] == outcome)
                .then_some(())
        });
    };
    std::thread::scope(|threads| {
        for (preset, outcome) in
            [("cross-zone", "warn"), ("default", "pass"), ("wan", "pass"), ("auto", "pass")]
        {
            threads.spawn(move || works(preset, outcome));
        }
    });
}

#[test]
fn large_groups_are_compared_and_the_checklist_sees_a_failover() {
    let mut cluster = Cluster::start(small("lan"));
    // A short entry that makes a state too large for a digest that blocks.
    let grow = redis::cmd("SETRANGE").arg("large").arg(5 << 20).arg("x").clone();
    wait_for("a write", || grow.exec(&mut cluster.addresses().client()).ok());
    wait_for("equal digests", || {
        let digests = &json("doctor", &cluster.nodes[0])["digests"];
        (digests["equal"] == 6 && digests["too_large"] == 0).then_some(())
    });

    wait_for("leaders on node 3", || cluster.nodes[2].count("leaders").filter(|leaders| *leaders > 0));
    cluster.nodes[2].kill();
    retry("the checklist after a failover", || {
        let points = json("check", &cluster.nodes[0])["points"].take();
        let expected = [("failover", "pass"), ("health", "fail"), ("members", "pass"), ("zones", "fail")];
        let holds = expected.iter().all(|(code, outcome)| {
            with_code(&points, code).is_some_and(|point| point["outcome"] == *outcome)
        });
        holds.then_some(()).ok_or(points)
    });
    assert!(json("doctor", &cluster.nodes[2])["error"].is_string());
    cluster.nodes[1].kill();
    wait_for("a line in the log", || {
        cluster.nodes[0].stderr().contains("no contact with a majority").then_some(())
    });
}

/// A relay falsifies the digests that node 3 reports.
#[test]
fn differing_settings_accounts_and_digests_are_reported_by_node() {
    let mut cluster = Cluster::prepare(small("lan"));
    let originals: Vec<_> = cluster.nodes.iter().map(|node| std::fs::read(&node.config).unwrap()).collect();
    let relay = Relay::start(&cluster.nodes[2].clients, Duration::ZERO, |bytes| {
        let key = br#""digest":""#;
        if let Some(at) = bytes.windows(key.len() + 4).position(|window| window.starts_with(key)) {
            bytes[at + key.len()..][..4].copy_from_slice(b"0bad");
        }
    });
    edit(&cluster.nodes[0].config, &cluster.nodes[2].clients, &relay.address);
    edit(&cluster.nodes[1].config, "[timing]\n", "[timing]\nheartbeat_ms = \"25ms\"\n");
    edit(&cluster.nodes[2].config, "[timing]\n", "[ranges]\nautomatic = true\n[timing]\n");
    let accounts = cluster.nodes[1].config.with_file_name("accounts.toml");
    let added = logdrive(&[
        "account",
        "add",
        "default",
        "--no-password",
        "--rights",
        "read,admin",
        "--file",
        accounts.to_str().unwrap(),
    ]);
    assert!(added.status.success(), "{added:?}");
    edit(&cluster.nodes[1].config, "[timing]", "[security]\naccounts = \"accounts.toml\"\n[timing]");
    bootstrap(&mut cluster);
    cluster.wait_for_leaders();
    let expected = [
        ("configuration_differs", "timing.heartbeat_ms: 25 on node 2; 30 on nodes 1, 3"),
        ("configuration_differs", "ranges.automatic: false on nodes 1, 2; true on node 3"),
        ("accounts_differ", "on node 2; none on nodes 1, 3"),
        ("divergence", "0bad"),
    ];
    wait_for_findings(&cluster.nodes[0], &expected);
    wait_for("the same as text", || {
        let said = text(&logdrive(&["doctor", "--addr", &cluster.nodes[0].clients]).stdout);
        said.split_once("CRITICAL  Replicas hold different data")?
            .1
            .find("Next: Confirm it with `logdrive group digest")
    });
    for (node, text) in cluster.nodes.iter_mut().zip(originals) {
        node.kill();
        std::fs::write(&node.config, text).unwrap();
        node.spawn(false);
    }
    wait_for_no_findings(&cluster.nodes[0]);
}

#[test]
#[ignore = "long"]
fn doctor_logs_in_over_tls_and_reports_checks_it_lacks_rights_for() {
    let secured = Secured::prepare(1, 1, "require");
    secured.run(0, "cert --config node-1.toml --valid-for 50h");
    secured.run(0, "account add viewer --rights read --password-file password");
    let secured = secured.start();
    let doctor = format!("doctor --timeout-ms 60000 --addr {}", secured.cluster.nodes[0].clients);
    secured.expect(5, &doctor, "add --ca FILE");
    let said = secured.run(5, &format!("{doctor} {}", AS_ROOT.replace("root", "viewer")));
    assert!(said.contains("--user 'viewer'") && said.contains("No digests were compared"), "{said}");
    assert!(
        said.contains("its certificate expires in 2 days") && said.contains("with the admin right"),
        "{said}"
    );
}
