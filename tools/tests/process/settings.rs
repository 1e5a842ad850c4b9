//! Edits of `node.toml` while the node runs, and `logdrive settings`.

use logdrive_testkit_base::ports::free_port;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Cluster, Shape, edit, text};
use redis::Commands;

use super::admin::{DONE, REFUSED, wait_for_json};
use super::doctor::{bootstrap, wait_for_findings};
use super::metrics::{get, scrape};
use super::on_disk::{shape, start, value};
use super::placement::{expect, key_in};
use super::secured::{AS_ROOT, PASSWORD, Secured, ask, report};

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

#[test]
#[ignore = "long"]
fn refused_edit_of_security_only_renews_and_revokes() {
    let secured = Secured::prepare(1, 1, "require");
    secured.write("fewer.toml", secured.read("accounts.toml"));
    secured.run(0, "account add app --rights write --password-file password");
    let secured = secured.start();
    let (node, mut root) = (&secured.cluster.nodes[0], secured.root(0));
    let good = text(&secured.read("node-1.toml")).replace("'require'", "'accept'");

    secured.write("node-1.toml", good.replace("accounts.toml", "missing.toml"));
    secured.wait_for_report(0, "the refusal", |it| {
        it.reload_error.as_ref().is_some_and(|it| it.contains("missing.toml"))
    });
    let before = report(&mut root);
    assert_eq!(before.tls, "require");

    let (good, key) = (good.replace("accounts.toml", "fewer.toml"), text(&secured.read("certs/node-1.key")));
    secured.write("node-1.toml", good.replace("'certs/node-1.key'", &format!("{key:?}")));
    secured.wait_for_report(0, "the revocation", |it| it.accounts_digest != before.accounts_digest);
    assert!(secured.log_in(0, "app", PASSWORD).is_err());
    let said =
        secured.run(5, &format!("settings --json --timeout-ms 60000 --addr {} {AS_ROOT}", node.clients));
    assert!(said.contains("not its contents"), "{said}");
    assert!(!(said + &node.stderr()).contains(key.lines().nth(1).unwrap()));

    secured.write("good.toml", &good);
    secured.run(0, "cert --config good.toml --node 1 --valid-for 33d");
    secured
        .wait_for_report(0, "the renewal", |it| it.certificate_expires_at != before.certificate_expires_at);
    assert_eq!(ask(&mut root, "REPORT")["in_force"]["security.tls"]["value"], "require");

    secured.write("node-1.toml", good);
    secured.wait_for_report(0, "the edit", |it| it.tls == "accept" && it.reload_error.is_none());
    assert_eq!(ask(&mut root, "REPORT")["in_force"]["security.tls"]["value"], "accept");
}

#[test]
#[ignore = "long"]
fn scrub_of_the_store_begins_without_a_restart() {
    let mut cluster = Cluster::prepare(Shape { groups: 1, ..shape(1) });
    let (path, http) = (cluster.nodes[0].config.clone(), format!("127.0.0.1:{}", free_port()));
    edit(&path, "id = 1\n", &format!("id = 1\nmetrics = '{http}'\n"));
    edit(&path, "[store]\n", "[store]\nscrub_bytes_per_s = 0\n");
    start(&mut cluster.nodes, true);
    let mut client = cluster.client();
    // Enough for a table, and too few for a compaction, which would find the damage too.
    (0..12).for_each(|n| retry("a write", || client.set(n, value(n))));
    let directory = cluster.nodes[0].dir.join("store/tree/keyspaces/1/tables");
    wait_for("a table", || directory.read_dir().ok()?.next().map(drop));
    cluster.nodes[0].stop();
    let tables = directory.read_dir().unwrap();
    let table = tables.map(|it| it.unwrap().path()).max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    let mut bytes = std::fs::read(&table).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(table, bytes).unwrap();
    start(&mut cluster.nodes, false);

    let is_found = || scrape(&http, "")["store_damaged_files_total"] > 0.0;
    assert!(!is_found());
    edit(&path, "scrub_bytes_per_s = 0\n", "");
    wait_for("the scrub", || is_found().then_some(()));
}
