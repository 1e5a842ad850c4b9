//! What a split, a move and a follower cost in the cluster of `merges`.

use logdrive::api::{ReadPolicy, Request, StateRoom};
use logdrive::core::{Event, FeedRequest};
use logdrive::runtime::Route;
use logdrive_rows::wire;
use logdrive_shard::{GroupId, NodeId};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, ms};

use super::merges::Halves;

#[test]
fn split_needs_no_room() {
    let mut halves = Halves::new(3);
    (1..=3).for_each(|node| halves.cluster.core(node).set_state_room(|| StateRoom::new(0, 0)));
    assert_eq!(halves.cluster.operate(1, 2, split(3, b'p')), Ok(()));
}

/// Begins to move one range of 3 MB to node 4, which needs a snapshot.
fn moving() -> Halves {
    let mut halves = Halves::new(30);
    halves.cluster.must_operate(1, merge(2));
    halves.cluster.set_delays_between(4, &[1], ms(5));
    halves.cluster.begin(1, 1, move_to(&[1, 2, 4]));
    halves
}

fn files_written_by_sender(halves: &mut Halves) -> u64 {
    halves.cluster.run_until(ms(30_000), |cluster| cluster.hosts(1) == [1, 2, 4]);
    halves.assert_whole(&[1]);
    assert_eq!(halves.cluster.core(4).status().snapshots_installed, 1);
    halves.cluster.core(1).status().snapshots_written
}

/// Runs until the sender has read the rows once, and then most of them again.
fn send_a_part(halves: &mut Halves) {
    let store = halves.stores[0].clone();
    halves.cluster.run_until(ms(3_000), |_| store.watch().read > 55);
}

#[test]
fn sender_writes_no_file_despite_writes_and_a_broken_connection() {
    let mut halves = moving();
    send_a_part(&mut halves);
    halves.cluster.disconnect(1, 4);
    halves.put(1, b"z".to_vec());
    halves.cluster.connect(1, 4);
    assert_eq!(files_written_by_sender(&mut halves), 0);
}

#[test]
fn sender_falls_back_on_a_file_after_a_stream_has_failed() {
    let mut halves = moving();
    send_a_part(&mut halves);
    halves.power_loss(4);
    halves.cluster.start(4);
    assert_eq!(files_written_by_sender(&mut halves), 1);
}

#[test]
fn stream_carries_held_changes() {
    let mut halves = Halves::at_level(8, 5);
    halves.cluster.must_operate(1, merge(2));
    let from = halves.cluster.replica_status(1, 1).unwrap().raft.last.next();
    let request = Request::hold_changes("feed", from, 1 << 20);
    let kind = Route::of(GroupId(1), &request).kind().unwrap();
    halves.cluster.call(1, |port, token| kind.event(port, token, by_id(1), b"feed")).result.unwrap();
    halves.put(1, b"b".to_vec());
    halves.cluster.begin(1, 1, move_to(&[1, 2, 4]));
    assert_eq!(files_written_by_sender(&mut halves), 0);
    let (sender, batch) = std::sync::mpsc::channel();
    let reply = Box::new(move |result| _ = sender.send(result));
    halves.cluster.core(4).request_changes(FeedRequest { group: GroupId(1), from, reply });
    halves.cluster.wake(4);
    halves.cluster.run_for(ms(100));
    assert_eq!(batch.try_recv().unwrap().unwrap().0.len(), 1);
}

#[test]
fn busy_follower_applies_in_large_steps_until_it_is_read() {
    let (mut halves, slot) = (Halves::new(0), by_id(1));
    let groups = Vec::from_iter(2..18);
    groups[1..]
        .iter()
        .for_each(|child| halves.cluster.must_operate(child - 1, split(*child, b'm' + *child as u8)));
    let write = |cluster: &mut Cluster, group: u64| {
        let (payload, slot) = (&wire::encode_command(&[b'm' + group as u8], 0, None, b"="), by_id(group));
        cluster.ask(1, |port, token| Event::Propose { port, token, slot, payload })
    };
    for &group in &groups {
        let (slot, to) = (by_id(group), NodeId(1));
        halves.cluster.call_leader(group, |port, token| Event::Transfer { port, token, slot, to });
    }
    halves.count_anew();
    for _ in 0..150 {
        let tokens = Vec::from_iter(groups.iter().map(|group| write(&mut halves.cluster, *group)));
        halves.cluster.all_succeed(1, tokens);
    }
    let [leader, follower, ..] = halves.stores.each_ref().map(|store| store.watch().summaries);
    assert!(leader == 2_400 && follower < 600, "{leader}, {follower}");

    let (payload, request) =
        (&wire::encode_command(b"b", 0, None, b"=new"), &wire::encode_query(b"b", 0, b""));
    let min_index =
        halves.cluster.call(1, |port, token| Event::Propose { port, token, slot, payload }).result.unwrap();
    halves
        .cluster
        .run_until(ms(50), |cluster| cluster.replica_status(2, 1).unwrap().raft.commit >= min_index);
    let policy = ReadPolicy::Local { min_index, max_wait: ms(10) };
    let answer = halves.cluster.call(2, |port, token| Event::Read { port, token, slot, policy, request });
    assert_eq!(wire::decode_reply(answer.reply).unwrap(), b"new");
    halves.cluster.run_for(ms(200));
    assert!(halves.cluster.replica_status(3, 1).unwrap().applied >= min_index);
}
