//! Each finding about placement advises a command that ends it, and a node's successor gets its roles.

use logdrive_testkit_base::wait::retry;
use logdrive_testkit_processes::{Cluster, Node, Shape, edit, logdrive};
use serde_json::{Value, json};

use super::admin::{DONE, REFUSED, UNWELL, ask, wait_for_status};
use super::placement::{done, expect, grow, restart, words};
use super::recovery::{await_deletion, recover};

fn finding(cluster: &Cluster, code: &str) -> Option<Value> {
    let (_, report) = ask(cluster, &words("doctor --digest-seconds 0"));
    report["findings"].as_array().unwrap().iter().find(|it| it["code"] == code).cloned()
}

/// Waits for a finding with these words, runs the command that it advises, and waits until the finding has gone.
#[track_caller]
fn follow_advice(cluster: &Cluster, code: &str, expected: &str) {
    let next = retry(code, || match finding(cluster, code) {
        Some(found) if found.to_string().contains(expected) => Ok(found["next"].as_str().unwrap().to_owned()),
        other => Err(format!("{other:?}")),
    });
    let command = next.rsplit('`').find_map(|it| it.strip_prefix("logdrive ")).expect(&next);
    // A recovery asks at a terminal.
    let consent = command.starts_with("recover").then_some("--yes");
    retry(command, || {
        let output = logdrive(&[&words(command), consent.as_slice()].concat());
        finding(cluster, code).map_or(Ok(()), |found| Err(format!("{found} after {output:?}")))
    });
}

#[track_caller]
fn arrive(cluster: &Cluster) -> Value {
    let has_arrived =
        |it: &Value| it["waits"] == json!([]) && it["running"] == json!([]) && it["is_current"] == true;
    wait_for_status(cluster, |status| has_arrived(&status["placement"]))["placement"].clone()
}

/// Sends a request to the catalog, as a command would.
fn submit(cluster: &Cluster, mut request: Value) {
    retry("the catalog to take a request", || {
        let status = wait_for_status(cluster, |status| status["placement"].is_object());
        let leader = status["placement"]["leader"].as_u64().unwrap() as usize;
        let mut connection = cluster.nodes[leader - 1].connect().unwrap();
        let mut send = |words: &[&str]| {
            redis::cmd("LOGDRIVE").arg("CATALOG").arg(words).query::<String>(&mut connection)
        };
        request["revision"] = serde_json::from_str::<Value>(&send(&["SHOW"])?).unwrap()[0]["revision"].take();
        send(&["SUBMIT", &request.to_string()])
    });
}

fn set_region(node: &Node, region: &str) {
    edit(&node.config, &format!("id = {}\n", node.id), &format!("id = {}\nregion = \"{region}\"\n", node.id));
}

fn join(cluster: &mut Cluster, region: &str) {
    let at = cluster.add_node();
    let node = &cluster.nodes[at];
    set_region(node, region);
    done(cluster, &format!("node add {} --peers {} --clients {}", node.id, node.peers, node.clients));
    cluster.nodes[at].spawn_to_join();
    cluster.nodes[at].wait_ready();
    wait_for_status(cluster, |status| status["placement"]["nodes"][(at + 1).to_string()]["region"] == region);
}

#[test]
#[ignore = "long"]
fn advice_without_rules_ends_its_finding() {
    const LIMIT: &str = "memory_bytes_max = 900000000";
    let more = format!("[clients]\n{LIMIT}\n").leak();
    let mut cluster = Cluster::start(Shape { groups: 2, more, ..Shape::default() });
    done(&cluster, "rebalance --replicas 1");
    follow_advice(&cluster, "under_replicated", "--replicas 3");
    done(&cluster, "group move --catalog --to 1,2");
    follow_advice(&cluster, "catalog_small", "the catalog: its voters are [1, 2]");

    grow(&mut cluster, 4);
    done(&cluster, "group add-learner 2 4 --wait");
    expect(&cluster, "node remove 4", REFUSED, "learner");
    done(&cluster, "node drain 4 --replicas --wait");
    assert_eq!(done(&cluster, "group show 2").to_string().matches(r#""learners":[]"#).count(), 1);
    done(&cluster, "node drain 4 --undo");

    cluster.nodes[2].stop();
    edit(&cluster.nodes[2].config, LIMIT, "memory_bytes_max = 1000");
    restart(&mut cluster, &[2]);
    follow_advice(&cluster, "placement_blocked", "node 3 is full");
    cluster.nodes[2].stop();
    edit(&cluster.nodes[2].config, "memory_bytes_max = 1000", LIMIT);

    // The command refuses a node that is down, so this stands for one that dies just after it.
    arrive(&cluster);
    submit(&cluster, json!({ "changes": [{ "move": { "group": 2, "voters": [1, 2, 3] } }] }));
    follow_advice(&cluster, "operation_stalled", "node 3 is down");
    restart(&mut cluster, &[2]);
    cluster.nodes[3].kill();
    follow_advice(&cluster, "under_replicated", "node 4 is down");

    restart(&mut cluster, &[3]);
    grow(&mut cluster, 5);
    done(&cluster, "group move all --to 1,2,3");
    done(&cluster, "group move --catalog --to 3,4,5");
    cluster.nodes[3..].iter_mut().for_each(Node::kill);
    follow_advice(&cluster, "no_catalog", "rebuild-catalog");
    assert_eq!(arrive(&cluster)["voters"], json!([1, 2, 3]));

    let upper = done(&cluster, "group split 2")["operations"][0]["new_group"].as_u64().unwrap();
    done(&cluster, &format!("group move {upper} --to 3"));
    await_deletion(&cluster, &[0, 1], &[upper]);
    cluster.nodes[2].kill();
    recover(&cluster, "--lost 3,4,5", UNWELL);
    // This stands for a recovery that stops after it has given up the group.
    submit(&cluster, json!({ "lost_groups": [upper] }));
    follow_advice(&cluster, "keys_unowned", "--empty-lost-slots");
}

#[test]
#[ignore = "long"]
fn copies_stay_copies_through_replacements_and_advice() {
    let mut cluster = Cluster::prepare(Shape { groups: 2, ..Shape::default() });
    cluster.nodes.iter().for_each(|node| set_region(node, "home"));
    cluster.nodes.iter_mut().for_each(|node| node.spawn(true));
    cluster.nodes.iter_mut().for_each(Node::wait_ready);
    arrive(&cluster);
    join(&mut cluster, "far");
    let assert_copies_on = |cluster: &Cluster, node: u32| {
        for group in done(cluster, "group list")["groups"].as_array().unwrap() {
            assert_eq!((&group["voters"], &group["copies"]), (&json!([1, 2, 3]), &json!([node])));
        }
    };
    done(&cluster, "rebalance --pause");
    done(&cluster, "rule set --voters home --copies far --wait 0");
    follow_advice(&cluster, "rule_unmet", "--unpause");
    expect(&cluster, "node replace 2 3", REFUSED, "both have a replica");
    expect(&cluster, "node can-stop 4", DONE, "has the copies of 2 groups");
    done(&cluster, "node drain 4 --replicas");
    follow_advice(&cluster, "placement_blocked", "node drain 4 --undo");
    arrive(&cluster);

    // In a pause, only the commands move anything.
    done(&cluster, "rebalance --pause");
    join(&mut cluster, "far");
    expect(&cluster, "node replace 3 5", REFUSED, "node 3 is in region home");
    for _ in 0..2 {
        done(&cluster, "group replace all 4 5 --wait");
        assert_copies_on(&cluster, 5);
    }
    cluster.nodes[4].kill();
    done(&cluster, "node replace 5 4");
    assert_copies_on(&cluster, 4);

    join(&mut cluster, "far");
    cluster.nodes[3].kill();
    wait_for_status(&cluster, |status| status["placement"]["nodes"]["4"]["is_up"] == false);
    follow_advice(&cluster, "placement_paused", "--unpause");
    follow_advice(&cluster, "rule_unmet", "rebalance --drain 4");
    done(&cluster, "node remove 4");
    assert_copies_on(&cluster, 6);
    expect(&cluster, "node drain 6 --replicas --wait --timeout-ms 1000", UNWELL, "--undo");
}
