//! The catalog as a plain value.

use logdrive::GroupId;
use logdrive::kv::slots::initial_slots;
use logdrive_catalog::{Catalog, Change, Command, Goal, GroupRecord, Phase, Refusal, Reply, place};

/// Nodes in `zones` zones by turns, and groups that are all on the first three.
pub(crate) fn catalog(nodes: u32, zones: u32, groups: u64) -> Catalog {
    let mut catalog = Catalog::default();
    for node in 1..=nodes {
        catalog.nodes.entry(node).or_default().zone = node.checked_rem(zones).map(|zone| zone.to_string());
    }
    for group in 1..=groups {
        let record: &mut GroupRecord = catalog.groups.entry(group).or_default();
        (record.slots, record.voters) = (initial_slots(GroupId(group), groups), vec![1, 2, 3]);
    }
    catalog.execute(Command::Update(Default::default())).unwrap();
    catalog
}

fn request(catalog: &Catalog, token: u64, changes: &[Change]) -> Command {
    let mut request = catalog.request(token);
    request.changes = changes.to_vec();
    Command::Request(request)
}

#[test]
fn restored_catalog_forgets_nodes_and_operations_but_not_ids() {
    let update = br#"LDCATOP1{"update":{"last_group":9,"nodes":{"1":{"address":"a:1","weight":100,"draining":false}}}}"#;
    let create = |catalog: &mut Catalog| {
        let mut request = catalog.request(1);
        request.changes.push(Change::Create { voters: vec![1] });
        request.weights.insert(1, 7);
        catalog.execute(Command::Request(request)).unwrap()[0].new_group
    };
    let mut catalog = Catalog::default();
    catalog.apply(update);
    assert_eq!(create(&mut catalog), Some(10));
    catalog.apply(b"LDCATOP1\"restored\"");
    assert!(catalog.nodes.is_empty() && catalog.operations.is_empty());
    catalog.apply(update);
    assert_eq!(catalog.nodes[&1].weight, 100);
    assert_eq!(create(&mut catalog), Some(11));
}

#[test]
fn concurrent_requests_have_one_winner_whose_retry_succeeds() {
    let mut catalog = catalog(3, 0, 2);
    let split = [Change::Split { group: 1, at: 5 }];
    let [first, second] = [1, 2].map(|token| request(&catalog, token, &split));
    assert_eq!(catalog.execute(first.clone()).unwrap()[0].new_group, Some(3));
    assert_eq!(catalog.execute(second), Err(Refusal::Outdated { expected: 0, actual: 1 }));
    assert_eq!(catalog.execute(first).unwrap()[0].new_group, Some(3));
    assert_eq!(
        catalog.execute(request(&catalog, 2, &split)),
        Err(Refusal::InProgress { group: 1, operation: 1 })
    );
}

#[test]
fn a_request_with_one_bad_change_changes_nothing() {
    let mut catalog = catalog(4, 0, 3);
    catalog.groups.get_mut(&1).unwrap().slots = 0..1;
    catalog.nodes.get_mut(&4).unwrap().draining = true;
    let before = catalog.clone();
    for (change, refusal) in [
        (Change::Split { group: 1, at: 1 }, Refusal::TooSmall { group: 1, slots: 1 }),
        (
            Change::Split { group: 2, at: 5_461 },
            Refusal::BadSlot { group: 2, at: 5_461, lowest: 5_462, highest: 10_921 },
        ),
        (Change::Merge { group: 2, upper: 1 }, Refusal::NotNeighbours { group: 2, upper: 1 }),
        (Change::SplitAt { group: 2, key: b"k"[..].into() }, Refusal::BadKey { group: 2 }),
        (Change::Remove { group: 2 }, Refusal::Needed { group: 2 }),
        (Change::Remove { group: 9 }, Refusal::NoSuchGroup { group: 9 }),
        (Change::Create { voters: vec![1, 2, 1] }, Refusal::BadVoters),
        (Change::Create { voters: vec![7] }, Refusal::NoSuchNode { node: 7 }),
        (Change::Move { group: 2, voters: vec![4] }, Refusal::Draining { node: 4 }),
    ] {
        assert_eq!(
            catalog.execute(request(&catalog, 1, &[Change::Split { group: 3, at: 16_000 }, change])),
            Err(refusal)
        );
        assert_eq!(catalog, before);
    }
    assert_eq!(
        serde_json::from_slice::<Reply>(&catalog.apply(b"LDCATOP1{")).unwrap(),
        Err(Refusal::Malformed)
    );
}

#[test]
fn concurrent_moves_and_history_are_bounded() {
    let mut catalog = catalog(4, 0, 100);
    let moves: Vec<Change> = (1..=100).map(|group| Change::Move { group, voters: vec![4, 3, 2] }).collect();
    let started = catalog.execute(request(&catalog, 1, &moves)).unwrap();
    let running = |catalog: &Catalog| {
        catalog.under_way().filter(|it| it.phase == Phase::Running).map(|it| it.id).collect::<Vec<_>>()
    };
    assert_eq!(running(&catalog), [1, 2, 3, 4]);
    catalog.apply(br#"LDCATOP1{"update":{"groups":{"2":{"slots":{"start":163,"end":327},"voters":[2,3,4],"version":[1,9]}}}}"#);
    assert_eq!(running(&catalog), [1, 3, 4, 5]);
    catalog.execute(Command::Stop).unwrap();
    assert_eq!((catalog.under_way().count(), catalog.operations.len()), (4, 4 + 1 + 64));
    assert!(matches!(
        [0, 1, 9].map(|at| catalog.phase_of(&started[at])),
        [Phase::Cancelling(_), Phase::Done, Phase::Failed(_)]
    ));
}

#[test]
fn snapshot_round_trips_and_detects_corruption() {
    let mut catalog = catalog(3, 3, 2);
    catalog.execute(request(&catalog, u64::MAX, &[Change::Split { group: 1, at: 5 }])).unwrap();
    let bytes = catalog.encode();
    assert_eq!(Catalog::decode(&bytes), Ok(catalog));
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(Catalog::decode(&damaged).is_err() && Catalog::decode(&bytes[..at]).is_err(), "byte {at}");
    }
}

#[test]
fn retry_returns_original_result_after_other_requests() {
    let mut catalog = catalog(3, 0, 3);
    let mut accepted = Vec::new();
    for group in 1..=3 {
        let at = catalog.groups[&group].slots.start + 1;
        let command = request(&catalog, group, &[Change::Split { group, at }]);
        accepted.push((command.clone(), catalog.execute(command).unwrap()));
    }
    let before = catalog.clone();
    for (command, started) in accepted {
        assert_eq!(catalog.execute(command), Ok(started));
    }
    assert_eq!(catalog, before);
}

#[test]
fn splits_queue_only_after_level_6_update() {
    for (update, running) in [("{}", 10), (r#"{"queues_splits":true}"#, 4)] {
        let mut catalog = catalog(3, 0, 10);
        catalog.apply(format!(r#"LDCATOP1{{"update":{update}}}"#).as_bytes());
        let split = |group| Change::Split { group, at: catalog.groups[&group].slots.start + 1 };
        let splits: Vec<Change> = (1..=10).map(split).collect();
        catalog.execute(request(&catalog, 1, &splits)).unwrap();
        catalog.execute(Command::Stop).unwrap();
        assert_eq!(catalog.under_way().count(), running);
        assert_eq!(String::from_utf8_lossy(&catalog.encode()).contains("queues_splits"), running == 4);
    }
}

#[test]
fn group_placed_before_the_first_report_gets_more_than_one_voter() {
    let mut catalog = catalog(5, 0, 2);
    catalog.groups.clear();
    assert_eq!(place(&catalog, &Goal::default()).unwrap().len(), 3);
}

#[test]
fn forced_removal_keeps_the_number_of_replicas_from_level_6() {
    for (is_level_6, replicas) in [(false, 1), (true, 3)] {
        let mut catalog = catalog(3, 0, 2);
        let update = serde_json::json!({ "nodes": { "2": null, "3": null }, "queues_splits": is_level_6 });
        catalog.execute(Command::Update(serde_json::from_value(update).unwrap())).unwrap();
        catalog.groups.values_mut().for_each(|group| group.voters = vec![1]);
        assert_eq!(catalog.replicas(), replicas);
    }
}

/// The fixture is the catalog of a cluster of release `5fc7dd0`, after two splits, a creation and a removal. Never regenerate it.
#[test]
fn released_catalog_keeps_its_bytes_until_level_6_and_then_merges() {
    let stored = include_bytes!("fixtures/catalog-5fc7dd0");
    let mut catalog = Catalog::decode(stored).unwrap();
    catalog.apply(br#"LDCATOP1{"update":{}}"#);
    assert_eq!(catalog.encode(), stored, "a node that is rolled back must read it");
    catalog.apply(br#"LDCATOP1{"update":{"queues_splits":true}}"#);
    let merge =
        catalog.execute(request(&catalog, 1, &[Change::Merge { group: 2, upper: 9 }])).unwrap().remove(0);
    catalog.apply(br#"LDCATOP1{"update":{"groups":{"2":{"slots":{"start":2048,"end":4096},"voters":[1,2,3],"version":[1,99]}}}}"#);
    assert_eq!((merge.id, catalog.phase_of(&merge)), (5, Phase::Done));
    assert_eq!(Vec::from_iter(catalog.data_groups().map(|(group, _)| group)), [1, 2, 3, 4, 5, 6, 7, 8, 10]);
    let split = catalog.execute(request(&catalog, 2, &[Change::Split { group: 2, at: 3_072 }])).unwrap();
    assert_eq!(split[0].new_group, Some(12));
    assert_eq!(Catalog::decode(&catalog.encode()), Ok(catalog));
}

#[test]
fn large_group_is_merged_away_only_in_place() {
    for is_in_place in [false, true] {
        let mut catalog = Catalog::decode(include_bytes!("fixtures/catalog-5fc7dd0")).unwrap();
        catalog.apply(br#"LDCATOP1{"update":{"queues_splits":true}}"#);
        let upper = catalog.groups[&9].clone();
        let record = format!(
            r#"{{"slots":{{"start":{},"end":{}}},"voters":[1,2,3],"version":[99,99],"merges_in_place":{is_in_place},
            "usage":{{"leader":1,"bytes":99000000,"load":0,"stage":"measured"}}}}"#,
            upper.slots.start, upper.slots.end
        );
        catalog.apply(format!(r#"LDCATOP1{{"update":{{"groups":{{"9":{record}}}}}}}"#).as_bytes());
        let refusal = catalog.execute(request(&catalog, 1, &[Change::Merge { group: 2, upper: 9 }])).err();
        assert_eq!(refusal, (!is_in_place).then_some(Refusal::TooLarge { group: 9, bytes: 99_000_000 }));
    }
}

#[test]
fn released_entry_with_a_long_key_stays_refused() {
    let mut catalog = catalog(4, 0, 3);
    let record = catalog.groups.get_mut(&2).unwrap();
    (record.keys, record.merges_in_place) = (Some(Default::default()), true);
    let before = catalog.clone();
    let entry = request(&catalog, 1, &[Change::SplitAt { group: 2, key: [b'k'; 241][..].into() }]).encode();
    assert_eq!(catalog.apply(&entry), br#"{"Err":{"bad_key":{"group":2}}}"#);
    assert_eq!(catalog, before);
    let marked =
        String::from_utf8_lossy(&entry).replace(r#""changes":"#, r#""has_long_keys":true,"changes":"#);
    assert!(catalog.apply(marked.as_bytes()).starts_with(br#"{"Ok""#));
}

#[test]
fn only_ordered_rows_split_at_a_long_key() {
    for (has_rows, len, is_refused) in [(false, 240, false), (false, 241, true), (true, 241, false)] {
        let mut catalog = catalog(4, 0, 3);
        let record = catalog.groups.get_mut(&2).unwrap();
        (record.keys, record.merges_in_place) = (Some(Default::default()), has_rows);
        let key = vec![b'k'; len];
        let split = request(&catalog, 1, &[Change::SplitAt { group: 2, key: key[..].into() }]);
        assert_eq!(catalog.execute(split).err(), is_refused.then_some(Refusal::BadKey { group: 2 }));
    }
}

#[test]
fn split_whose_id_belongs_to_a_group_that_begins_elsewhere_fails_once_splits_are_checked() {
    let record = |has_keys, start: u16, end: u16, index| {
        let mut record = GroupRecord::default();
        (record.voters, record.version) = (vec![1, 2, 3], (1, index));
        match has_keys {
            true => {
                let keys = record.keys.insert(Default::default());
                (keys.start, keys.end) = (start.to_be_bytes()[..].into(), Some(end.to_be_bytes()[..].into()));
            }
            false => record.slots = start..end,
        }
        record
    };
    let update = |value| format!("LDCATOP1{}", serde_json::json!({ "update": value })).into_bytes();
    for has_keys in [false, true] {
        for (is_checked, start, is_done) in [(true, 500, true), (true, 400, false), (false, 400, true)] {
            let (mut catalog, whole) = (catalog(3, 0, 0), record(has_keys, 1, 1_000, 1));
            catalog
                .apply(&update(serde_json::json!({ "groups": { "1": whole }, "checks_splits": is_checked })));
            let split = match has_keys {
                true => Change::SplitAt { group: 1, key: 500_u16.to_be_bytes()[..].into() },
                false => Change::Split { group: 1, at: 500 },
            };
            let split = catalog.execute(request(&catalog, 1, &[split])).unwrap().remove(0);
            let [lower, upper] = [(1, start), (start, 1_000)].map(|(from, to)| record(has_keys, from, to, 2));
            let mut catalog = Catalog::decode(&catalog.encode()).unwrap();
            catalog.apply(&update(serde_json::json!({ "groups": { "1": lower, "2": upper } })));
            let failed = Phase::Failed("group 2 exists already, and begins elsewhere; split again".into());
            assert_eq!(catalog.phase_of(&split), if is_done { Phase::Done } else { failed });
        }
    }
}
