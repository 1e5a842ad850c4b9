use super::*;
use crate::command::{Command, Update};
use crate::journal::Position;
use crate::keys::{Key, Keys};
use crate::query::{Changes, Query};

/// A report of the group that has the keys `start..end`.
fn report(group: u64, start: u16, end: u16, version: u64) -> Vec<u8> {
    let keys = Some(Keys { start: Key::of_slot(start), end: Some(Key::of_slot(end)) });
    let record = GroupRecord { keys, voters: vec![1], version: (1, version), ..GroupRecord::default() };
    let update = Update {
        groups: [(group, record)].into(),
        has_keys: true,
        queues_splits: true,
        is_report: true,
        ..Update::default()
    };
    Command::Update(update).encode()
}

fn ranges(count: u16) -> Live {
    let live = Live::default();
    (1..=count).for_each(|n| _ = live.apply(&report(n.into(), n * 10, n * 10 + 10, 1), drop));
    live
}

#[test]
fn view_ignores_later_splits_and_merges() {
    let live = ranges(300);
    let expected = live.get().encode();
    let mut view = live.freeze();
    let mut written: Vec<u8> = view.by_ref().take(2).flatten().collect();
    for entry in [report(30, 300, 2_000, 2), report(250, 2_500, 2_505, 2), report(301, 2_505, 2_510, 1)] {
        assert_eq!(live.apply(&entry, drop), b"[]");
    }
    assert_eq!(live.get().groups.len(), 300 - 169 + 1);
    written.extend(view.flatten());
    assert_eq!(written, expected);
}

#[test]
fn frames_load_in_any_parts_and_detect_damage() {
    let catalog = ranges(70).get().clone();
    let bytes = catalog.encode();
    let mut loader = crate::snapshot::Loader::default();
    bytes.chunks(13).for_each(|part| loader.push(part, |_, _| {}).unwrap());
    assert_eq!(loader.finish().as_ref(), Ok(&catalog));
    for at in (0..bytes.len()).step_by(53).chain(0..20).chain(bytes.len() - 12..bytes.len()) {
        let mut damaged = bytes.clone();
        damaged[at] ^= 1;
        assert!(Catalog::decode(&damaged).is_err() && Catalog::decode(&bytes[..at]).is_err(), "byte {at}");
    }
    assert!(Catalog::decode(&[&bytes[..], &[0]].concat()).is_err());
}

#[test]
fn late_reports_do_not_undo_a_merge_and_an_early_child_waits() {
    let live = ranges(3);
    let groups = || Vec::from_iter(live.get().groups.keys().copied());
    live.apply(&report(1, 10, 30, 2), drop);
    assert_eq!(live.apply(&report(2, 20, 30, 9), drop), b"[2]");
    live.apply(&report(1, 10, 20, 1), drop);
    assert_eq!(live.apply(&report(4, 20, 30, 1), drop), b"[4]");
    assert_eq!(groups(), [1, 3]);
    live.apply(&report(1, 10, 20, 3), drop);
    assert_eq!(live.apply(&report(4, 20, 30, 1), drop), b"[]");
    assert_eq!(live.apply(&report(2, 20, 30, 9), drop), b"[2]");
    assert_eq!(groups(), [1, 3, 4]);
}

#[test]
fn copy_follows_the_groups_in_bounded_pieces() {
    let (live, mut copy, mut position) = (ranges(600), BTreeMap::new(), Position::default());
    let mut follow = || {
        let mut sizes = Vec::new();
        loop {
            let reply = live.get().query(&Query::Changes(position).encode());
            let Changes { epoch, piece, excerpt } = serde_json::from_slice(&reply).unwrap();
            position = Position { epoch, number: piece.last };
            sizes.push(piece.groups.len());
            copy.extend(piece.groups);
            if excerpt.is_some() {
                let copied = copy.iter().filter_map(|(group, record)| Some((group, record.as_ref()?)));
                assert!(copied.eq(&live.get().groups));
                return sizes;
            }
        }
    };
    assert_eq!(follow(), [256, 256, 88]);
    live.apply(&report(1, 10, 30, 2), drop);
    assert_eq!((follow(), follow()), (vec![2], vec![0]));
}
