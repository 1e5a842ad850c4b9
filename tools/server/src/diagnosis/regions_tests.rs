use serde_json::json;

use super::*;
use crate::diagnosis::report::{Feed, Groups, Peer};
use crate::diagnosis::{Node, diagnose};

fn region(node: u32) -> String {
    ["europe", "america", "asia"][(node as usize - 1) / 2].to_owned()
}

fn rule(from: &str, voters: &[&str], copies: &[&str]) -> RuleOverview {
    let mut rule = logdrive_catalog::Rule::for_keys(from.as_bytes(), None, voters);
    rule.copies = copies.iter().map(|name| (*name).to_owned()).collect();
    let span = format!("keys {}", rule.keys);
    let found =
        json!({ "rule": rule, "span": span, "ranges": 1, "unmet": 0, "problems": [], "in_one_zone": 0 });
    serde_json::from_value(found).unwrap()
}

/// One of six nodes, of which those that are `apart` hear neither the others nor the catalog.
fn report(node: u32, apart: &[u32]) -> Report {
    let mut overview = Overview::default();
    overview.rules = vec![
        rule("am", &["america"], &["europe"]),
        rule("as", &["asia"], &[]),
        rule("eu", &["europe"], &["asia"]),
    ];
    let mut before = logdrive_catalog::GroupRecord::default();
    before.voters = vec![1];
    let change = Change::Move { group: 7, voters: vec![3] };
    let operation = json!({ "id": 1, "change": change, "before": before, "phase": "running" });
    overview.running.push(serde_json::from_value(operation).unwrap());
    let peer = |other| {
        let in_contact = apart.contains(&node) == apart.contains(&other);
        Peer { node: other, connected: in_contact, in_contact, ..Peer::default() }
    };
    Report {
        node,
        settings: (1..=6).map(|node| (format!("{REGION_OF}{node}"), region(node))).collect(),
        peers: (1..=6).filter(|other| *other != node).map(peer).collect(),
        groups: Groups { total: 6, leading: 1, leaderless: u64::from(node % 2), ..Groups::default() },
        placement: (!apart.contains(&node)).then(|| overview.clone()),
        last_placement: apart.contains(&node).then_some(overview),
        ..Report::default()
    }
}

fn cluster(apart: &[u32], reached: &[u32], otherwise: fn(String) -> Answer) -> Cluster {
    let answer = |node| match reached.contains(&node) {
        true => Answer::Report(Box::new(report(node, apart))),
        false => otherwise(String::new()),
    };
    Cluster::new((1..=6).map(|node| Node::new(node, String::new(), answer(node))).collect(), "")
}

#[test]
fn cut_is_named_with_its_rules_from_either_side() {
    let outside = [
        r#""eu".. (voters in europe): no writes from america and asia, and only reads"#,
        r#""am".. (voters in america): its replicas in europe fall behind"#,
    ];
    let inside = [
        r#""am".. (voters in america): no writes from europe, and only reads"#,
        r#""as".. (voters in asia): no writes or reads from europe"#,
        r#""eu".. (voters in europe): its replicas in asia fall behind"#,
    ];
    let views: [(&[u32], &str, &[&str]); 3] = [
        (&[3, 4, 5, 6], "Region europe is down, or cut off from america and asia", &outside),
        (&[1, 2], "Region europe is cut off from america and asia, or those are down", &inside),
        (
            &[1, 2, 3, 4, 5, 6],
            "Region europe is cut off from america and asia",
            &[&outside[..], &inside].concat(),
        ),
    ];
    for (reached, summary, lines) in views {
        let findings = diagnose(&cluster(&[1, 2], reached, Answer::Error));
        let text = String::from_iter(findings.iter().map(Finding::text));
        assert_eq!(findings[0].summary, summary);
        assert_eq!(findings[0].text().matches("the rule for").count(), lines.len(), "{text}");
        assert!(lines.iter().chain(&["on both sides: 7"]).all(|line| text.contains(line)), "{text}");
        assert!(!text.contains("An election") && !text.contains("Next: Check the machine"), "{text}");
    }
}

#[test]
fn side_without_the_catalog_counts_the_ranges_beyond_the_cut() {
    let mut cluster = cluster(&[1, 2], &[1, 2], Answer::Error);
    let Answer::Report(report) = &mut cluster.nodes[0].answer else { panic!("node 1 reports") };
    report.product.keyspace = crate::base::product::Keyspace::Ranges;
    report.last_placement.as_mut().unwrap().ranges.get_or_insert_default().count = 20;
    assert_eq!((cluster.groups(), cluster.groups_without_leader()), (20, 18));
}

#[test]
fn advice_that_gives_something_up_warns_of_the_cut_first() {
    let mut cluster = cluster(&[1, 2], &[3], Answer::Error);
    let Answer::Report(report) = &mut cluster.nodes[2].answer else { panic!("node 3 reports") };
    let feed = Feed { hold_ratio: 0.6, delays_moves: vec![7], ..Feed::default() };
    report.feeds = Some([("index".to_owned(), feed)].into());
    let overview = report.placement.as_mut().unwrap();
    let waits = json!([{ "lack": "drain", "hold": "outage", "groups": 1, "nodes": [1], "examples": [] }]);
    overview.waits = serde_json::from_value(waits).unwrap();
    overview.unowned = vec![overview.rules[2].span.clone()];
    let findings = diagnose(&cluster);
    for code in ["placement_blocked", "keys_unowned", "feed_lagging", "feed_delays_move"] {
        let next = &findings.iter().find(|finding| finding.code == code).expect(code).next;
        assert!(next.starts_with("If the region is only cut off"), "{code}: {next}");
    }
}

#[test]
fn single_isolated_node_is_no_cut() {
    assert!(!is_cut(&cluster(&[1], &[2, 3, 4, 5, 6], Answer::Error)));
    assert!(!is_cut(&cluster(&[1], &[1, 2, 3, 4, 5, 6], Answer::Error)));
    assert!(!is_cut(&cluster(&[1], &[1], Answer::Unasked)));
    assert!(is_cut(&cluster(&[1, 2], &[1], Answer::Unasked)));
}

#[test]
fn voters_in_several_regions_need_a_majority() {
    let cases: [(&[&str], u8, Option<&str>, Effect); 6] = [
        (&["a", "b", "c"], 3, Some("a"), Effect::Replicas),
        (&["a", "b", "c"], 5, None, Effect::Replicas),
        (&["a", "b"], 3, Some("a"), Effect::Home),
        (&["a", "b"], 3, Some("b"), Effect::Replicas),
        (&["a", "b"], 3, None, Effect::SomeHomes),
        (&["a", "b"], 4, Some("b"), Effect::Home),
    ];
    for (voters, replicas, leader, effect) in cases {
        let mut found = rule("", voters, &[]);
        (found.rule.replicas, found.rule.leader) = (replicas, leader.map(str::to_owned));
        assert!(Effect::of(&found, &["a"].into()) == Some(effect), "{found:?}");
    }
}

#[test]
fn report_without_the_right_to_read_has_no_keys() {
    for mut report in [report(1, &[1]), report(1, &[])] {
        for overview in report.placement.iter_mut().chain(&mut report.last_placement) {
            overview.rules = vec![rule("secret", &["asia"], &[])];
            overview.unowned = vec![overview.rules[0].span.clone()];
        }
        report.hide_keys();
        let json = json!(report).to_string();
        assert!(json.contains("span 1") && !json.contains("secret") && !json.contains("736563"), "{json}");
    }
}
