//! Reads with bounded staleness, through whole cores.

use std::time::Duration;

use logdrive::api::{Error, ReadPolicy};
use logdrive_testkit::simulated::{Cluster, Setup, ms};

const POLICY: ReadPolicy = ReadPolicy::Bounded { max_age: Duration::from_millis(100) };

/// A cluster with one write, its leader and a follower.
fn written() -> (Cluster, u32, u32) {
    let mut cluster = Cluster::elected(Setup { groups: 1, preferred: false, ..Setup::default() });
    cluster.replicate(1, b"first");
    let leader = cluster.leader(1);
    (cluster, leader, leader % 3 + 1)
}

/// The last payload, and the age.
fn read(cluster: &mut Cluster, node: u32) -> Result<(Vec<u8>, Duration), Error> {
    let answer = cluster.read_at(node, 1, POLICY);
    let (reply, age) = POLICY.split_age(&answer.reply);
    answer.result.map(|_| (reply[8..].to_vec(), age))
}

#[test]
fn only_the_first_of_many_reads_waits() {
    let (mut cluster, leader, follower) = written();
    for node in [leader, follower] {
        assert_eq!(read(&mut cluster, node), Ok((b"first".to_vec(), Duration::ZERO)));
        for _ in 0..100 {
            cluster.run_for(ms(7));
            let (began, (_, age)) = (cluster.now, read(&mut cluster, node).unwrap());
            assert!(cluster.now == began && (ms(1)..ms(100)).contains(&age), "{age:?}");
        }
    }
}

#[test]
fn a_replica_that_is_cut_off_answers_only_within_the_bound() {
    for is_leader in [false, true] {
        let (mut cluster, leader, follower) = written();
        let node = if is_leader { leader } else { follower };
        read(&mut cluster, node).unwrap();
        cluster.partition(&[&[node], &[node % 3 + 1, (node + 1) % 3 + 1]]);
        cluster.run_for(ms(90));
        assert!(read(&mut cluster, node).unwrap().1 >= ms(90));
        cluster.run_for(ms(11));
        assert_eq!(read(&mut cluster, node), Err(Error::TooStale));
        cluster.heal();
        cluster.elect();
        cluster.must_write(1, b"second");
        assert_eq!(read(&mut cluster, node).unwrap().0, b"second");
    }
}

#[test]
fn a_late_confirmation_is_as_old_as_its_question() {
    let (mut cluster, leader, follower) = written();
    cluster.hold(leader, follower);
    let token = cluster.read(follower, 1, POLICY);
    cluster.run_for(ms(60));
    cluster.unhold(leader, follower);
    cluster.wait(follower, token).result.unwrap();
    assert!(read(&mut cluster, follower).unwrap().1 >= ms(60));
}

#[test]
fn a_group_that_is_no_longer_read_takes_no_step() {
    let (mut cluster, leader, follower) = written();
    read(&mut cluster, follower).unwrap();
    cluster.run_for(ms(2_000));
    let steps = |cluster: &mut Cluster| [leader, follower].map(|node| cluster.core(node).counters().steps);
    let before = steps(&mut cluster);
    cluster.run_for(ms(10_000));
    assert_eq!(steps(&mut cluster), before);
}
