//! Each operation loses its nodes after 0, 1, 2 and more steps, until it is over before the interruption. Writes go on meanwhile.

use logdrive_catalog::{CATALOG_GROUPS, Change, Command, Phase};
use logdrive_testkit_base::sweep::is_full;

use crate::cluster::{Cluster, NODES};

#[derive(Clone, Copy, Debug)]
enum Victim {
    /// It stays down until another node has finished the operation.
    CatalogLeader,
    /// The same. For a creation, one of the founders.
    GroupLeader,
    /// They start again at once.
    AllNodes,
}

/// Interrupts the change that `prepare` returns. False if it was over by then.
fn interrupt(victim: Victim, steps: u32, prepare: impl Fn(&mut Cluster) -> Change) -> bool {
    let mut cluster = Cluster::new();
    cluster.check();
    let change = prepare(&mut cluster);
    cluster.write();
    cluster.step();
    assert_eq!(cluster.check(), 1);
    let request = cluster.request(std::slice::from_ref(&change));
    let id = cluster.catalog().unwrap().operations.len() as u64 + 1;
    cluster.send(&request);
    for _ in 0..steps {
        cluster.write();
        cluster.step();
    }
    if cluster.ended(id).is_some() {
        return false;
    }
    match victim {
        Victim::CatalogLeader => cluster.cut_power(cluster.leader(CATALOG_GROUPS.start).unwrap_or(3)),
        Victim::GroupLeader => {
            cluster.cut_power(change.group().and_then(|group| cluster.leader(group)).unwrap_or(4))
        }
        Victim::AllNodes => {
            NODES.into_iter().for_each(|node| cluster.cut_power(node));
            cluster.start_all();
        }
    }
    // The operator cannot know whether the request arrived, and repeats it.
    assert_eq!(cluster.submit(&request)[0].id, id);
    assert_eq!(cluster.finish(id).phase, Phase::Done, "{victim:?} lost after {steps} steps");
    cluster.start_all();
    cluster.check();
    true
}

/// In a short sweep, the victims take turns.
fn at_every_step(prepare: impl Fn(&mut Cluster) -> Change) {
    for (turn, victim) in (0..).zip([Victim::CatalogLeader, Victim::GroupLeader, Victim::AllNodes]) {
        let mut tried = (0..200).filter(|steps| is_full() || steps % 3 == turn);
        let steps = tried.find(|steps| !interrupt(victim, *steps, &prepare)).unwrap_or(200);
        println!("{victim:?}: {steps} steps");
        assert!((8..200).contains(&steps));
    }
}

#[test]
#[ignore = "long"]
fn interrupted_creation_completes() {
    at_every_step(|_| Change::Create { voters: vec![2, 4, 5] });
}

#[test]
#[ignore = "long"]
fn interrupted_split_completes() {
    at_every_step(|_| Change::Split { group: 2, at: 12_000 });
}

#[test]
#[ignore = "long"]
fn interrupted_merge_completes() {
    // The upper group has to move first.
    at_every_step(|cluster| {
        let upper = cluster.perform(Change::Split { group: 2, at: 12_000 }).new_group.unwrap();
        cluster.perform(Change::Move { group: upper, voters: vec![2, 3, 4] });
        cluster.check();
        Change::Merge { group: 2, upper }
    });
}

#[test]
#[ignore = "long"]
fn interrupted_move_completes() {
    // The leader leaves the group.
    at_every_step(|cluster| Change::Move {
        group: 2,
        voters: [2, 3, 4, 5].into_iter().filter(|node| cluster.leader(2) != Some(*node)).collect(),
    });
}

#[test]
#[ignore = "long"]
fn interrupted_catalog_move_completes() {
    at_every_step(|_| Change::Move { group: CATALOG_GROUPS.start, voters: vec![1, 4, 5] });
}

#[test]
#[ignore = "long"]
fn interrupted_removal_completes() {
    at_every_step(|cluster| Change::Remove {
        group: cluster.perform(Change::Create { voters: vec![2, 4, 5] }).new_group.unwrap(),
    });
}

#[test]
#[ignore = "long"]
fn move_stopped_at_any_step_matches_catalog() {
    // Group 3 is dynamic, so its move begins only when the new voter has answered.
    for group in [2, 3] {
        let is_called_off = |steps: &u32| {
            let mut cluster = Cluster::new();
            cluster.perform(Change::Split { group: 2, at: 9_000 });
            cluster.check();
            let leader = cluster.leader(group).unwrap();
            let voters = vec![1, 2, leader];
            let request = cluster.request(&[Change::Move { group, voters: voters.clone() }]);
            cluster.send(&request);
            (0..*steps).for_each(|_| cluster.step());
            let was_over = cluster.ended(3).is_some();
            cluster.submit(&Command::Stop);
            let phase = cluster.finish(3).phase;
            (0..50).for_each(|_| cluster.step());
            cluster.check();
            let expected = if phase == Phase::Done { voters } else { vec![3, 4, 5] };
            assert_eq!(cluster.hosts(group), expected, "group {group}, after {steps} steps: {phase:?}");
            !was_over
        };
        assert!((8..200).contains(&(0..200).take_while(is_called_off).count()));
    }
}
