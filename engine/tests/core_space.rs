//! What a core does when its disk has no room even for votes.

use logdrive::core::Event;
use logdrive::wire::{Address, FrameBuilder, VERSION_MAX};
use logdrive_shard::{LogIndex, Moment, Term, VoteRequest};
use logdrive_testkit::simulated::{Cluster, Setup, Simulated, TestCore, ms};
use logdrive_wal::{EntryHeader, StreamId};

const SPACE: u64 = 256 << 20;

fn setup(nodes: u32) -> Setup {
    Setup { nodes, groups: 1, preferred: false, ..Setup::default() }
}

fn vital_room(core: &mut TestCore) -> bool {
    core.wal().has_reserve_room(96)
}

/// Caps the disk of `node` and writes at `leader` until only `votes` votes fit. All nodes have all entries.
fn exhaust(cluster: &mut Cluster, leader: u32, node: u32, votes: u64) {
    let used: u64 = cluster.node(node).device.list().iter().map(|file| file.1).sum();
    cluster.node(node).device.set_capacity(used);
    for _ in 0..5_000 {
        // A vote written in its own turn takes one block.
        if !cluster.core(node).wal().has_reserve_room(96 + votes * 4096) {
            return;
        }
        if cluster.core(node).wal().admit(64 + 1).is_err() {
            // The rest is the reserve; use one block of it.
            let stream = cluster.core(node).wal().stream(StreamId(1 << 40));
            let index = cluster.core(node).wal().entries(stream).map_or(1, |(_, last)| last + 1);
            let header = EntryHeader { index, tag: 1, note: 0 };
            cluster.core(node).wal().append(stream, header, &[]).expect("the reserve has room");
            cluster.wake(node);
            cluster.run_for(ms(5));
            continue;
        }
        let large = cluster.core(node).wal().admit(64 << 10).is_ok();
        cluster.write_at(leader, 1, &vec![1; if large { 20_000 } else { 1 }]);
        cluster.run_for(ms(300));
    }
    panic!("the disk never fills up");
}

/// Fills a capped disk, including the reserve, with dummy records.
fn take_last_room(cluster: &mut Cluster, node: u32) {
    let used: u64 = cluster.node(node).device.list().iter().map(|file| file.1).sum();
    cluster.node(node).device.set_capacity(used);
    let stream = cluster.core(node).wal().stream(StreamId(1 << 40));
    for index in 1..1_000_000 {
        let header = EntryHeader { index, tag: 1, note: 0 };
        if cluster.core(node).wal().append(stream, header, &[]).is_err() {
            return;
        }
        if index % 100 == 0 {
            cluster.wake(node);
            cluster.run_for(ms(5));
        }
    }
    panic!("the disk never fills up");
}

/// A frame that asks `node` for its vote in `term`.
fn vote_request(cluster: &mut Cluster, node: u32, term: Term) -> Vec<u8> {
    let hello = cluster.core(node).hello();
    let to = Address { slot: hello.groups[0].slot, history: hello.groups[0].history };
    let (last_index, last_term) = (LogIndex(1 << 40), Term(term.0 - 1));
    let mut builder = FrameBuilder::new();
    let request = VoteRequest { pre_vote: false, transfer: true, term, last_index, last_term };
    builder.vote_request(to, &request);
    let mut frame = Vec::new();
    builder.finish(hello.boot, VERSION_MAX, &mut frame);
    frame
}

#[test]
fn follower_survives_having_no_room_for_leaders_no_op() {
    let mut cluster = Cluster::elected(setup(3));
    let [leader, full, next] = cluster.roles(1);
    // There is room for its vote, and then none for the no-op of the leader that it voted for.
    exhaust(&mut cluster, leader, full, 1);
    cluster.settle();
    cluster.transfer(leader, 1, next);
    cluster.run_until(ms(5_000), |cluster| cluster.leads(next, 1));
    cluster.run_for(ms(2_000));
    // It dropped only a message or two, and catches up once it has space.
    assert!(cluster.core(full).counters().appends_refused > 0);
    cluster.node(full).device.set_capacity(SPACE);
    cluster.run_for(ms(2_000));
    cluster.elect();
    cluster.replicate(1, b"again");
}

#[test]
fn unwritten_uncached_no_op_does_not_cause_busy_loop() {
    let mut setup = setup(3);
    setup.settings.cache_bytes_max = 0;
    let mut cluster = Cluster::elected(setup);
    let slot = Cluster::slot(1);
    let [leader, full, next] = cluster.roles(1);
    // There is room for its vote for itself, and then none for its no-op.
    exhaust(&mut cluster, leader, full, 1);
    cluster.settle();
    cluster.kill(leader);
    cluster.hold(next, full);
    cluster.run_for(ms(300));
    for _ in 0..100 {
        let now = Moment(cluster.now);
        let _ = cluster.core(full).handle(now, Event::Campaign { slot });
        cluster.wake(full);
        cluster.run_for(ms(20));
        cluster.unhold(next, full);
        cluster.run_for(ms(20));
        if cluster.leads(full, 1) {
            break;
        }
    }
    assert!(cluster.leads(full, 1) && cluster.core(full).holds_unwritten());
    // It retries reading its log only occasionally, leaving time for other work.
    let turns = cluster.core(full).counters().cold_entries;
    cluster.run_for(ms(2_000));
    assert_eq!(cluster.core(full).counters().cold_entries, turns);
    cluster.node(full).device.set_capacity(SPACE);
    cluster.run_for(ms(2_000));
    cluster.elect();
    cluster.must_write(1, b"again");
    cluster.start(leader);
    cluster.settle();
}

#[test]
fn candidate_without_room_for_own_vote_wins_when_space_returns() {
    let mut cluster = Cluster::elected(setup(1));
    take_last_room(&mut cluster, 1);
    cluster.restart(1);
    cluster.run_for(ms(2_000));
    assert!(!cluster.leads(1, 1), "there is no room for its vote");
    cluster.node(1).device.set_capacity(SPACE);
    cluster.run_until(ms(10_000), |cluster| cluster.leads(1, 1));
    cluster.must_write(1, b"again");
}

#[test]
fn delayed_hard_state_never_overwrites_newer_one() {
    let mut cluster = Cluster::elected(setup(3));
    let [leader, full, other] = cluster.roles(1);
    exhaust(&mut cluster, leader, full, 0);
    cluster.settle();
    // The leader dies: the full node campaigns, or is asked for its vote, and cannot write it.
    let before = cluster.raft(full, 1).term;
    cluster.kill(leader);
    cluster.run_until(ms(10_000), |cluster| cluster.raft(full, 1).term > before);
    let refused = cluster.raft(full, 1).term;
    // Space returns, and the log notices during a turn's submit. From now on, every operation completes at
    // the next poll.
    cluster.node(full).device.set_capacity(SPACE);
    cluster.core(full).log_disk().release();
    let mut now = cluster.now;
    while !vital_room(cluster.core(full)) {
        now += 101_000_000;
        cluster.core(full).wal().poll(now);
        cluster.core(full).wal().submit(now);
        assert!(now < cluster.now + 60_000_000_000, "no room within a minute");
    }
    // Before the next turn the node is asked for its vote in a later term.
    let later = Term(refused.0 + 5);
    let frame = vote_request(&mut cluster, full, later);
    cluster.receive(full, other, &frame, now);
    for _ in 0..20 {
        now += 1_000_000;
        cluster.core(full).turn(Moment(now)).expect("it runs");
    }
    let (term, durable) = {
        let core = cluster.core(full);
        let term = core.group_status(Cluster::slot(1)).raft.term;
        (term, core.wal().durable() == core.wal().last_ticket())
    };
    assert!(durable, "everything is written");
    assert!(term >= later);
    cluster.kill(full);
    cluster.start_alone(full);
    let found = cluster.raft(full, 1).term;
    assert!(found >= term, "recovered term {found}, the node had told others of term {term}");
    assert!(cluster.core(full).applied(Cluster::slot(1)) > LogIndex(0));
}

#[test]
fn member_with_full_log_does_not_block_snapshots_to_others() {
    let mut setup = setup(5);
    let snapshots = &mut setup.settings.snapshots;
    (snapshots.every_entries, snapshots.keep_trailing_entries, snapshots.transfers_max) = (0, 5, 1);
    snapshots.files.space_reserve_bytes = 0;
    let mut cluster = Cluster::settled(setup);
    let leader = cluster.leader(1);
    let (full, behind) = (leader % 5 + 1, (leader + 1) % 5 + 1);
    let others: Vec<u32> = (1..=5).filter(|node| ![full, behind].contains(node)).collect();
    cluster.partition(&[&others, &[full], &[behind]]);
    for n in 0..100 {
        cluster.must_write(1, &[n; 100]);
    }
    // No other node has a snapshot to relay.
    cluster.snapshot(leader, Cluster::slot(1));
    take_last_room(&mut cluster, full);
    // The leader sends one snapshot at a time, and the one without room is the first to ask.
    others.iter().for_each(|&other| cluster.connect(other, full));
    cluster.run_for(ms(3_000));
    let installed = |cluster: &mut Cluster, node| cluster.core(node).snapshot_counters().installed;
    others.iter().for_each(|&other| cluster.connect(other, behind));
    cluster.run_until(ms(20_000), |cluster| installed(cluster, behind) > 0);
    assert_eq!(installed(&mut cluster, full), 0, "there is no room in its log");
    cluster.node(full).device.set_capacity(SPACE);
    cluster.run_until(ms(60_000), |cluster| installed(cluster, full) > 0);
    cluster.heal();
    cluster.settle();
}

#[test]
fn follower_short_of_space_accepts_partial_append() {
    let mut setup = setup(3);
    let wal = &mut setup.settings.wal;
    (wal.segment_bytes, wal.budget_bytes) = (64 << 10, 8 * (64 << 10));
    (wal.payload_bytes_max, wal.batch_bytes_max) = (16 << 10, 16 << 10);
    setup.settings.payload_bytes_max = 16 << 10;
    let mut cluster = Cluster::settled(setup);
    let [leader, behind, other] = cluster.roles(1);
    cluster.partition(&[&[leader, other], &[behind]]);
    for _ in 0..30 {
        let tokens: Vec<u64> = (0..50).map(|_| cluster.propose(leader, 1, &[7])).collect();
        assert!(tokens.into_iter().all(|token| cluster.wait(leader, token).result.is_ok()));
    }
    let stream = cluster.core(behind).wal().stream(StreamId(1 << 40));
    for index in 1.. {
        if cluster.core(behind).wal().admit(64 << 10).is_err() {
            break;
        }
        let header = EntryHeader { index, tag: 1, note: 0 };
        cluster.core(behind).wal().append(stream, header, &[1; 1000]).expect("there is room");
        cluster.wake(behind);
        cluster.run_for(ms(5));
    }
    let has_refused = |cluster: &mut Cluster| cluster.core(behind).counters().appends_refused > 0;
    let last_index = |cluster: &mut Cluster| cluster.raft(behind, 1).last;
    let before = last_index(&mut cluster);
    cluster.heal();
    cluster.run_until(ms(20_000), has_refused);
    assert!(last_index(&mut cluster) > before, "it took none of what it had no room for at once");
    let applied = cluster.core(leader).applied(Cluster::slot(1));
    cluster.run_until(ms(20_000), |cluster| cluster.core(behind).applied(Cluster::slot(1)) >= applied);
}
