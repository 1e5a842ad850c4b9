//! Replicas that differ, in both stores.

use logdrive::api::{ApplyEntry, DiskMachine, Replies};
use logdrive::kv::Command;
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvStore, Options};
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive};
use redis::Commands;
use serde_json::json;

use super::admin::{UNWELL, ask, say, wait_for_json};
use super::doctor::{wait_for_findings, wait_for_no_findings};
use super::load::{check_cluster, under_load};
use super::on_disk::start;
use super::placement::key_in;
use super::resize::set_cores;

/// The logs are long, so that no snapshot replaces a restarted node's state.
const STORE: &str = "[store]\nengine = \"disk\"\nmemory_bytes = \"4 MiB\"\nreserve_bytes = 0\n";

/// Counts a key of group 1 up in the store of a stopped node, as a bug would.
fn tamper(node: &Node, key: &str) {
    let store = KvStore::new(Options::new(node.dir.join("store")));
    let (mut payload, group) = (Vec::new(), GroupId(1));
    Command::Increment { key: key.as_bytes(), by: 1 }.encode(&mut payload);
    let mut handle = store.open(group).unwrap();
    let entry = ApplyEntry { slot: 0, group, index: LogIndex(1), payload: &payload };
    store.apply(&mut handle, &[entry], &mut Replies::default()).unwrap();
    store.commit(&mut [&mut handle], &[]).unwrap();
    store.sync().unwrap();
}

#[test]
#[ignore = "long"]
fn differing_replica_is_found_under_load_and_refilled_from_the_other_store() {
    let mut cluster = Cluster::prepare(Shape { more: STORE, ..Shape::steady(3) });
    cluster.nodes[..2].iter().for_each(|node| edit(&node.config, "\"disk\"", "\"memory\""));
    cluster
        .nodes
        .iter()
        .for_each(|node| edit(&node.config, "groups = ", "compare_interval_s = \"1s\"\ngroups = "));
    start(&mut cluster.nodes, true);
    let key = &key_in(0, 3);
    let () = cluster.client().set(key, 1).unwrap();
    let written = under_load(&mut cluster, |cluster, _| {
        let equal = wait_for_json(cluster, &["group", "digest", "all"], |_| true);
        assert_eq!((&equal["equal"], &equal["different"]), (&json!(3), &json!(0)));
        // First the majority is right, and then the operator sides with node 3.
        for (wrong, value) in [(&["3"][..], 1), (&["1", "2"], 2)] {
            cluster.nodes[2].stop();
            tamper(&cluster.nodes[2], key);
            start(&mut cluster.nodes[2..], false);
            wait_for_findings(&cluster.nodes[0], &[("divergence", "1 of them quarantined on this node")]);
            if value == 2 {
                wait_for("the majority's quarantine", || {
                    let (code, compared) = ask(cluster, &["group", "digest", "1", "--trust", "3"]);
                    (code == UNWELL && compared["groups"][0]["quarantined"] == json!([1, 2])).then_some(())
                });
            }
            wait_for("a trusted leader", || (cluster.client().get(key) == Ok(value)).then_some(()));
            let (code, said) = say(cluster, &["group", "refill", "2", "3"]);
            assert!(code != 0 && said.contains("not quarantined"), "{said}");
            for node in wrong {
                let (code, refilled) = ask(cluster, &["group", "refill", "all", node]);
                assert_eq!((code, &refilled["done"]), (0, &json!(1)), "{refilled}");
                let evidence = refilled["groups"][0]["evidence"].as_str().unwrap();
                let verified = logdrive(&["snapshot", "verify", evidence]);
                assert!(verified.status.success(), "{verified:?}");
            }
            wait_for_json(cluster, &["group", "digest", "all"], |_| true);
        }
    });
    cluster.nodes.iter_mut().for_each(Node::kill);
    start(&mut cluster.nodes, false);
    wait_for_json(&cluster, &["group", "digest", "all"], |_| true);
    check_cluster(&cluster.addresses(), &written);
    assert_eq!(cluster.client().get(key), Ok(2));

    // The files outlast a restart and a change of cores, and are reported until they are deleted.
    cluster.nodes[2].stop();
    set_cores(&cluster.nodes[2], 3);
    start(&mut cluster.nodes[2..], false);
    wait_for_findings(&cluster.nodes[0], &[("set_aside", "node 3: /")]);
    wait_for("a plan", || {
        say(&cluster, &["recover", "--dry-run"]).1.contains("restore FILE --config").then_some(())
    });
    assert!(say(&cluster, &["recover", "--dry-run", "--give-up=2"]).1.contains("group 2 is not given up"));
    let report = wait_for_json(&cluster, &["recover", "--dry-run"], |_| true);
    let files = report["plan"]["earlier_files"].as_array().unwrap();
    assert_eq!(files.len(), 3, "{report}");
    for file in files {
        let path = file["path"].as_str().unwrap();
        assert!(logdrive(&["snapshot", "verify", path]).status.success());
        assert!(file["group"] == 1 && file["bytes"] == std::fs::metadata(path).unwrap().len(), "{file}");
        std::fs::remove_file(path).unwrap();
    }
    wait_for_no_findings(&cluster.nodes[0]);

    for words in [["group", "digest", "1", "--trust=9"], ["group", "refill", "1", "9"]] {
        let (code, said) = say(&cluster, &words);
        assert!(code == 2 && said.contains("there is no node 9"), "{said}");
    }
}
