//! Each rule fires for its own fault and no other. `tests/process/faults.rs` causes faults in real clusters.

use logdrive::api::TimingPreset;

use super::checklist::{Outcome, points};
use super::*;
use crate::diagnosis::report::{
    Collection, Elections, Groups, Host, RefusedVotes, Storage, Timing, VoterSet,
};

type Fault = fn(&mut Report);

/// A node of a cluster that is ready for production.
fn report(node: u32) -> Report {
    let peer = |node| Peer {
        node,
        connected: true,
        in_contact: true,
        round_trip_min_ms: Some(0.3),
        clock_offset_ms: Some(1),
        recent_segments: 1_000,
        ..Peer::default()
    };
    let mut report = Report {
        node,
        zone: Some(format!("zone-{node}")),
        serves_metrics: true,
        settings: [("client address of node 1".to_owned(), "db:7001".to_owned())].into(),
        timing: Timing::of_preset(TimingPreset::Lan),
        groups: Groups {
            total: 9,
            leading: 3,
            voter_sets: vec![VoterSet { voters: vec![1, 2, 3], groups: 9, led: Some(3) }],
            ..Groups::default()
        },
        peers: (1..=3).filter(|other| *other != node).map(peer).collect(),
        elections: Elections { failovers: u64::from(node == 1), recent_unplanned: 2, ..Elections::default() },
        storage: Storage {
            log_budget_bytes: 10 << 30,
            write_p99_ms: Some(2.0),
            recent_writes: 500,
            snapshots_automatic: true,
            snapshots: 9,
            ..Storage::default()
        },
        host: Host {
            machine: node.to_string(),
            file_system: "xfs".to_owned(),
            disk_bytes: 100 << 30,
            disk_free_bytes: 80 << 30,
            open_files_limit: 65_536,
            open_files_wanted: 11_000,
            memory_limit_bytes: 1 << 30,
            ..Host::default()
        },
        ..Report::default()
    };
    (report.security.tls, report.security.login_required) = ("require".to_owned(), true);
    report
}

/// Gives the node a second drive, with a log that may take 10 GiB.
fn add_drive(report: &mut Report, file_system: &str, free_bytes: u64) {
    let first = report.drives().remove(0);
    let mut second = first.clone();
    (second.directory, second.contents) = ("/mnt/b".to_owned(), "1 log".to_owned());
    (second.file_system, second.free_bytes) = (file_system.to_owned(), free_bytes);
    (second.log_used_bytes, second.log_budget_bytes) = (0, 10 << 30);
    report.host.drives = vec![first, second];
}

/// Three nodes, the first of which has a fault.
fn cluster(fault: Fault) -> Cluster {
    let mut reports = [1, 2, 3].map(report);
    fault(&mut reports[0]);
    let nodes =
        reports.map(|report| Node::new(report.node, "db:7001".to_owned(), Answer::Report(Box::new(report))));
    Cluster { unix_time: 1_000, ..Cluster::new(nodes.into(), "") }
}

const FINDINGS: &[(&str, Fault, &str)] = &[
    ("timing", |it| it.peers[0].round_trip_min_ms = Some(200.0), "preset = \"default\""),
    ("timing", |it| it.peers[0].round_trip_min_ms = Some(1_200.0), "election_base_ms = 4000"),
    ("timing_tight", |it| it.peers[0].round_trip_min_ms = Some(60.0), "preset = \"cross-zone\""),
    ("heartbeat", |it| it.timing.heartbeat_ms = 90, "Delete `heartbeat_ms`"),
    ("disk_filling", |it| (it.host.disk_bytes, it.host.disk_free_bytes) = (24 << 20, 15 << 20), "15 MiB"),
    ("cores_kept", |it| it.host.cores_kept = Some("keeps 4 core(s)".to_owned()), "keeps 4"),
    ("port_differs", |it| it.clients_listen = "0.0.0.0:7009".parse().ok(), "sent to db:7001"),
    ("link_down", |it| it.peers[1].connected = false, "node 1 to node 3: no connection"),
    ("no_contact", |it| it.peers[1].in_contact = false, "node 1 to node 3"),
    ("node_refused", |it| it.peers[0].refused = Some("wiped".to_owned()), "wiped"),
    ("lossy_link", |it| it.peers[0].recent_retransmissions = 50, "50 of 1000 TCP segments (5 %)"),
    ("lossy_link", |it| it.peers[0].recent_contact_losses = 7, "7 times"),
    ("clock", |it| it.peers[0].clock_offset_ms = Some(30_000), "node 2 is 30 s ahead of that of node 1"),
    ("clock_step", |it| it.clock.system_ahead_ms = -86_400_000, "24.0 h behind the cluster's time"),
    ("groups_ahead", |it| it.clock.groups_ahead = 2, "cluster correct-time --addr db:7001"),
    ("core_silent", |it| it.cores_silent = 1, "1 core"),
    ("disk_full", |it| it.storage.out_of_space = true, "80 GiB of 100 GiB are free"),
    ("disk_filling", |it| it.host.disk_free_bytes = 1 << 30, "1 GiB of 100 GiB"),
    ("disk_filling", |it| add_drive(it, "xfs", 1 << 30), "1 GiB of 100 GiB are free in /mnt/b (1 log)"),
    ("disk_slow", |it| it.storage.recent_write_p99_ms = Some(250.0), "node drain 1 --addr db:7001"),
    ("node_slow", |it| it.slow = Some("a write takes long".to_owned()), "node 1: a write takes long"),
    ("disk_stalled", |it| it.storage.oldest_write_ms = 12_000.0, "12 s"),
    ("data_kept", |it| it.storage.kept_states = vec!["group 7 stays".into()], "group 7 stays"),
    ("store_damaged", |it| it.storage.store_damaged = 2, "2 damaged groups"),
    (
        "divergence",
        |it| (it.groups.differing, it.groups.differing_groups) = (1, vec![7]),
        "group refill 7 NODE",
    ),
    ("disk_damaged", |it| it.groups.damaged = 2, "2 groups"),
    ("snapshots_failing", |it| it.storage.snapshots_failing = Some("of group 3".to_owned()), "group 3"),
    ("memory", |it| it.host.memory_bytes = 2 << 30, "2 GiB of 1 GiB"),
    ("open_files", |it| it.host.open_files = 65_000, "65000 of 65536"),
    (
        "configuration_differs",
        |it| it.security.tls = "dial".to_owned(),
        "dial on node 1; require on nodes 2, 3",
    ),
    ("accounts_differ", |it| it.security.accounts_digest = Some("ab".to_owned()), "digest ab on node 1"),
    ("certificate", |it| it.security.certificate_expires_at = Some(999), "has expired"),
    ("certificate", |it| it.security.certificate_expires_at = Some(300_000), "in 3 days"),
    ("reload_failed", |it| it.security.reload_error = Some("no key".to_owned()), "no key"),
    ("group_stopped", |it| it.groups.stopped = 1, "1 group"),
    (
        "call_stuck",
        |it| (it.groups.stuck, it.groups.stuck_calls) = (1, vec!["a query".to_owned()]),
        "a query",
    ),
    (
        "keys_unowned",
        |it| it.placement.get_or_insert_default().unowned = vec!["slots 0-9".to_owned()],
        "recover --empty-lost-slots",
    ),
    ("elections", |it| it.elections.recent_unplanned = 90, "90 unplanned campaigns"),
    ("lag", |it| it.peers[0].lag = 5_000_000, "5000000 committed entries"),
    ("apply_backlog", |it| it.groups.apply_lag = 5_000, "5000 committed entries"),
    ("catching_up", |it| it.peers[0].catching_up = 2, "node 2: needs snapshots of 2 groups"),
    ("leader_unheard", |it| it.groups.leaderless = 2, "leaders of 2 groups"),
    ("damage_found", |it| it.storage.damage_found = 1, "1 damaged place"),
    ("old_damage", |it| it.storage.harmless_damage = 1, "1 damaged place"),
    ("node_down", |it| it.groups.voter_sets[0].voters = vec![1, 2, 4], "node replace 4 NEW"),
    ("under_replicated", |it| it.groups.voter_sets[0].voters = vec![1], "3 groups only on node 1"),
    ("clients_refused", |it| (it.clients.connections, it.clients.connections_limit) = (9, 8), "room for 8"),
    (
        "collection_filling",
        |it| it.clients.nearly_full = vec![Collection { slot: 7, bytes: 800 << 20, bytes_max: 1 << 30 }],
        "slot 7 holds 800 MiB of 1 GiB",
    ),
    ("clients_refused", |it| it.clients.recent_refused = 3, "refused 3"),
    ("disk_damaged", |it| it.groups.catalog_damaged = true, "the catalog"),
    ("output_stalled", |it| it.host.output_stalled_s = 9, "for 9 s"),
    ("drained", |it| it.draining = true, "node drain 1 --undo"),
];

#[test]
fn rule_gives_a_finding_if_it_is_unmet_or_in_one_zone() {
    let faults: [(&str, Fault, &str); 2] = [
        ("rule_unmet", |it| set_rule(it, 2, 0), "keys a..: node 7 is down"),
        ("rule_in_one_zone", |it| set_rule(it, 0, 3), "3 ranges with a majority in one zone"),
    ];
    fn set_rule(report: &mut Report, unmet: usize, in_one_zone: u64) {
        let rule = serde_json::json!({
            "rule": logdrive_catalog::Rule::for_keys(b"a", None, &["asia"]), "span": "keys a..", "ranges": 5, "unmet": unmet,
            "problems": vec!["node 7 is down"; unmet], "in_one_zone": in_one_zone,
        });
        report.placement.get_or_insert_default().rules = vec![serde_json::from_value(rule).unwrap()];
    }
    assert!(diagnose(&cluster(|it| set_rule(it, 0, 0))).is_empty());
    for (code, fault, words) in faults {
        let findings = diagnose(&cluster(fault));
        assert_eq!(findings.iter().map(|finding| finding.code).collect::<Vec<_>>(), [code]);
        assert!(findings[0].evidence.concat().contains(words), "{findings:?}");
    }
}

#[test]
fn each_wait_gives_its_finding() {
    let faults: [(&str, Fault, &str); 5] = [
        ("under_replicated", |it| wait(it, "voters", "paused"), "rebalance --unpause"),
        ("placement_blocked", |it| wait(it, "room", "command"), "`logdrive rebalance --addr"),
        ("range_unsplittable", |it| wait(it, "split", "no_key"), "partition cannot split"),
        ("range_hot", |it| wait(it, "load", "one_end"), "ascending keys"),
        ("placement_pending", |it| wait(it, "of_a_later_version", "likewise"), "Wait"),
    ];
    fn wait(report: &mut Report, lack: &str, hold: &str) {
        let waits =
            serde_json::json!([{ "lack": lack, "hold": hold, "groups": 1, "nodes": [], "examples": [] }]);
        report.placement.get_or_insert_default().waits = serde_json::from_value(waits).unwrap();
    }
    for (code, fault, words) in faults {
        let findings = diagnose(&cluster(fault));
        assert!(matches!(&findings[..], [it] if it.code == code && it.next.contains(words)), "{findings:?}");
    }
}

#[test]
fn last_node_of_three_reports_a_single_copy() {
    let findings = |replicas: u8| {
        let mut last = report(1);
        last.peers.clear();
        last.groups.leading = 9;
        last.groups.voter_sets = vec![VoterSet { voters: vec![1], groups: 9, led: Some(9) }];
        last.placement.get_or_insert_default().replicas = replicas;
        let node = Node::new(1, "db:7001".to_owned(), Answer::Report(Box::new(last)));
        diagnose(&Cluster::new(vec![node], ""))
    };
    assert!(findings(1).iter().all(|finding| finding.code != "single_copy"));
    let found = findings(3).into_iter().find(|finding| finding.code == "single_copy").unwrap();
    assert_eq!(found.evidence, ["9 groups only on node 1, instead of 3 nodes"]);
    assert!(found.next.contains("node add") && found.severity == Severity::Note && !found.is_unhealthy());
}

#[test]
fn zones_of_one_name_in_two_regions_are_different() {
    let cluster = cluster(|it| {
        it.zone = Some("zone-2".to_owned());
        it.peers.iter_mut().for_each(|peer| peer.region = Some(format!("region-{}", peer.node)));
    });
    assert!(points(&cluster).iter().all(|point| point.outcome == Outcome::Pass));
}

#[test]
fn each_fault_gives_its_finding_and_no_other() {
    assert!(diagnose(&cluster(|_| {})).is_empty());
    for (code, fault, words) in FINDINGS {
        let findings = diagnose(&cluster(*fault));
        assert_eq!(findings.iter().map(|finding| finding.code).collect::<Vec<_>>(), [*code]);
        assert!((findings[0].evidence.concat() + &findings[0].next).contains(words), "{words}: {findings:?}");
    }
}

#[test]
fn past_trouble_and_old_configurations_give_no_finding() {
    let faults: [Fault; 4] = [
        |it| it.groups.voter_sets[0].voters = vec![1, 2],
        |it| {
            (it.peers[0].recent_retransmissions, it.peers[0].recent_contact_losses, it.peers[0].is_calm) =
                (50, 7, true)
        },
        |it| (it.storage.recent_write_p99_ms, it.storage.is_calm) = (Some(250.0), true),
        |it| it.groups.voter_sets.push(VoterSet { voters: vec![1, 8], groups: 1, led: Some(0) }),
    ];
    for fault in faults {
        assert!(diagnose(&cluster(fault)).is_empty(), "{:?}", diagnose(&cluster(fault)));
    }
}

#[test]
fn a_group_without_a_leader_shows_who_refused_whom() {
    let findings = diagnose(&cluster(|report| {
        (report.groups.leading, report.groups.leaderless, report.groups.first_leaderless) = (2, 1, Some(7));
        report.elections.refused_votes = vec![RefusedVotes {
            candidate: 3,
            reason: "log_behind".to_owned(),
            count: 4,
            group: 7,
            age_s: 1,
        }];
    }));
    assert_eq!(findings[0].summary, "No leader in 1 of 9 groups");
    assert!(
        findings[0].evidence[1]
            .starts_with("node 1 refused node 3 its vote because the candidate's log lacks entries")
    );
    assert!(findings[0].next.contains("group show 7 --node 1"));
}

#[test]
fn one_node_missing_leaders_does_not_make_groups_leaderless() {
    assert_eq!(cluster(|report| report.groups.leaderless = 6).groups_without_leader(), 0);
}

/// The findings when node 2 gives no report, and its peers see it as `seen`.
fn without_report(answer: Answer, seen: Peer) -> Vec<(&'static str, Severity)> {
    let mut cluster = cluster(|_| {});
    cluster.nodes[1].answer = answer;
    for node in &mut cluster.nodes {
        if let Answer::Report(report) = &mut node.answer {
            report.peers.retain(|peer| peer.node != 2);
            report.peers.push(Peer { node: 2, leading: 3, ..seen.clone() });
        }
    }
    diagnose(&cluster).iter().map(|finding| (finding.code, finding.severity)).collect()
}

#[test]
fn a_missing_report_is_explained_by_its_cause() {
    use Severity::{Critical, Note};
    let (old, error) = (|| Answer::Unasked(String::new()), |text: &str| Answer::Error(text.to_owned()));
    let well = || report(1).peers.remove(0);
    assert_eq!(without_report(old(), well()), [("no_report", Note)]);
    assert_eq!(without_report(old(), Peer::default()), [("link_down", Critical), ("no_report", Note)]);
    assert_eq!(
        without_report(error("the node's certificate has expired"), well()),
        [("certificate", Critical)]
    );
    assert_eq!(without_report(error("timed out"), well()), [("node_unreachable", Severity::Warning)]);
    let frozen = Peer { connected: true, ..Peer::default() };
    assert_eq!(without_report(error("timed out"), frozen), [("node_down", Critical)]);
    let once_refused =
        Peer { refused: Some("wiped".into()), dial_error: Some("timed out".into()), ..Peer::default() };
    assert_eq!(without_report(error("timed out"), once_refused), [("node_down", Critical)]);
    assert!(matches!(Answer::of(Some("another"), 2, report(2)), Answer::Error(_)));
}

#[test]
fn voter_without_an_address_is_down_unless_a_node_hears_it() {
    for (is_heard, code) in [(false, "node_down"), (true, "no_report")] {
        let nodes = [1, 2].map(report).map(|mut report| {
            (report.peers[1].connected, report.peers[1].in_contact) = (is_heard, is_heard);
            Node::new(report.node, "db:7001".to_owned(), Answer::Report(Box::new(report)))
        });
        let findings = diagnose(&Cluster::new(nodes.into(), ""));
        let finding = findings.iter().find(|finding| finding.code == code);
        let text = serde_json::to_string(&finding).unwrap();
        assert!(text.contains("node 3") && text.contains("its address is not listed"), "{findings:?}");
    }
}

const POINTS: &[(&str, Fault, Outcome)] = &[
    ("zones", |it| it.zone = Some("zone-2".to_owned()), Outcome::Fail),
    ("zones", |it| it.host.machine = "2".to_owned(), Outcome::Fail),
    ("zones", |it| it.zone = None, Outcome::Warn),
    ("timing", |it| it.peers[0].round_trip_min_ms = Some(200.0), Outcome::Fail),
    ("timing", |it| it.peers[0].round_trip_min_ms = None, Outcome::Warn),
    ("clocks", |it| it.clock.system_ahead_ms = 900, Outcome::Fail),
    ("clocks", |it| it.peers[0].clock_offset_ms = Some(900), Outcome::Fail),
    ("snapshots", |it| it.storage.snapshots_automatic = false, Outcome::Fail),
    ("disks", |it| it.host.file_system = "tmpfs".to_owned(), Outcome::Fail),
    ("disks", |it| it.storage.write_p99_ms = Some(400.0), Outcome::Fail),
    ("disks", |it| add_drive(it, "tmpfs", 80 << 30), Outcome::Fail),
    ("space", |it| add_drive(it, "xfs", 9 << 30), Outcome::Fail),
    ("space", |it| it.host.disk_free_bytes = 9 << 30, Outcome::Fail),
    ("open_files", |it| it.host.open_files_limit = 1_024, Outcome::Fail),
    ("failover", |it| it.elections.failovers = 0, Outcome::Warn),
    ("security", |it| it.security.exposed = true, Outcome::Fail),
    ("monitoring", |it| it.serves_metrics = false, Outcome::Warn),
];

#[test]
fn each_shortcoming_fails_only_its_own_check() {
    for point in points(&cluster(|_| {})) {
        assert!(point.outcome == Outcome::Pass && !point.evidence.is_empty(), "{point:?}");
    }
    let even = points(&cluster(|it| it.groups.voter_sets[0].voters.push(4)));
    assert_eq!((even[1].code, even[1].outcome), ("members", Outcome::Fail));
    for (code, fault, outcome) in POINTS {
        let open = points(&cluster(*fault))
            .into_iter()
            .filter(|point| point.next.is_some() && point.code != "health");
        assert_eq!(open.map(|point| (point.code, point.outcome)).collect::<Vec<_>>(), [(*code, *outcome)]);
    }
}

#[test]
fn slow_restore_is_waited_for_and_not_recovered() {
    let advice =
        |fault: Fault| diagnose(&cluster(fault)).into_iter().find(|it| it.code == "no_leader").unwrap().next;
    let stuck = advice(|it| (it.groups.leading, it.groups.leaderless) = (2, 1));
    assert!(stuck.contains("logdrive recover"), "{stuck}");
    let slow = advice(|it| (it.groups.leading, it.groups.leaderless, it.groups.refounding) = (2, 1, 1));
    assert!(slow.starts_with("Wait: ") && !slow.contains("logdrive recover"), "{slow}");
}

#[test]
fn rollout_without_version_of_is_reported() {
    for (versions, lacks, findings) in [([2, 0, 0], true, 1), ([2, 2, 2], true, 0), ([2, 0, 0], false, 0)] {
        let mut cluster = cluster(|_| {});
        for (node, version) in cluster.nodes.iter_mut().zip(versions) {
            let Answer::Report(report) = &mut node.answer else { unreachable!() };
            let machine = report.machine.insert(Default::default());
            (machine.build.version, machine.lacks_version_of) = (version, lacks);
        }
        assert_eq!(
            Vec::from_iter(diagnose(&cluster).iter().map(|it| it.code)),
            ["commands_unversioned"][..findings]
        );
    }
}

#[test]
fn advice_names_only_a_group_that_lacks_its_leader() {
    let findings = diagnose(&cluster(|it| (it.groups.leading, it.groups.leaderless) = (2, 1)));
    assert!(findings[0].next.contains("group list") && !findings[0].next.contains("--node"), "{findings:?}");

    let mut cluster =
        cluster(|it| (it.groups.leading, it.groups.leaderless, it.groups.first_leaderless) = (2, 1, Some(7)));
    let Answer::Report(cut_off) = &mut cluster.nodes[2].answer else { unreachable!() };
    (cut_off.groups.leaderless, cut_off.groups.first_leaderless) = (6, Some(8));
    assert!(diagnose(&cluster)[0].next.contains("group show 7 --node 1"));
}
