//! Edits of `node.toml` while the node runs, and `logdrive settings`.

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Cluster, Shape, edit};
use redis::Commands;

use super::admin::{DONE, REFUSED, wait_for_json};
use super::doctor::{bootstrap, wait_for_findings};
use super::metrics::{get, scrape};
use super::placement::{expect, key_in};

#[test]
#[ignore = "long"]
fn edits_apply_or_wait_and_a_bad_file_changes_nothing() {
    let more = "[snapshots]\nevery_entries = 1000000\n";
    let mut cluster = Cluster::prepare(Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let (path, http) = (cluster.nodes[0].config.clone(), format!("127.0.0.1:{}", free_port()));
    edit(&path, "id = 1\n", &format!("id = 1\nmetrics = '{http}'\n"));
    bootstrap(&mut cluster);
    let trigger = || scrape(&http, "")[r#"setting{key="snapshots.every_entries"}"#];

    edit(&path, "every_entries = 1000000", "every_entries = 5\nat_once = 0\n[limits]\ngroup_reads = 99");
    wait_for_findings(&cluster.nodes[0], &[("reload_failed", "`snapshots.at_once` is 0")]);
    expect(&cluster, "settings", 5, "not reloaded: ");
    assert_eq!(trigger(), 1e6);

    edit(&path, "at_once = 0", "");
    wait_for_findings(
        &cluster.nodes[0],
        &[("restart_pending", "limits.group_reads is 4096, and becomes 99")],
    );
    expect(
        &cluster,
        "settings --changed",
        DONE,
        "node 1: waits for a restart: limits.group_reads becomes 99",
    );
    expect(&cluster, "settings every", REFUSED, "no key begins with");
    assert_eq!([trigger(), scrape(&http, "")["settings_awaiting_restart"]], [5.0, 1.0]);
    assert!(!get(&http, "/report.json").1.contains("group_reads"));
    let mut client = cluster.client();
    (0..20).for_each(|key| client.set(key, key).unwrap());
    wait_for("a snapshot", || (scrape(&http, "")["snapshots_written_total"] > 0.0).then_some(()));
}

#[test]
#[ignore = "long"]
fn policy_starts_changes_and_ends_without_a_restart() {
    let cluster =
        super::ranges::start("[ranges]\nautomatic = false\nbytes_max = '128 KiB'\ninterval_ms = '1h'\n");
    let mut client = cluster.client();
    (0..16).for_each(|n| client.set(key_in(n, 16), &[7u8; 20_000][..]).unwrap());
    expect(&cluster, "settings ranges", DONE, "no effect unless `ranges.automatic` is true");
    let ranges_after = |from, to, holds: fn(Option<u64>) -> bool| {
        cluster.nodes.iter().for_each(|node| edit(&node.config, from, to));
        wait_for_json(&cluster, &["status"], |status| holds(status["placement"]["ranges"]["count"].as_u64()));
    };
    ranges_after("automatic = false", "automatic = true", |count| count == Some(2));
    ranges_after("'1h'", "100", |count| count >= Some(4));
    ranges_after("'128 KiB'", "'64 MiB'\nmerge_after_s = 0", |count| count == Some(2));
    ranges_after("automatic = true", "automatic = false", |count| count.is_none());
}
