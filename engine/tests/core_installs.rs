//! Installing a received snapshot over a log that is behind, ahead or divergent, with crashes at any point.

use std::cell::Cell;
use std::rc::Rc;

use logdrive::api::{Error, ReadPolicy};
use logdrive::core::{Event, Offered, Slot};
use logdrive::snapshot::{BeginError, Received, SnapshotId, StoreEvent, WriteId};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_shard::{LogIndex, NodeId, Term};
use logdrive_testkit::simulated::{Answer, Cluster, Setup, Simulated, ms, payload};
use logdrive_wal::FaultKind;

/// A snapshot's id, header and chunks.
type Fetched = (SnapshotId, Vec<u8>, Vec<Vec<u8>>);

const SLOT: Slot = Slot(0);

fn setup() -> Setup {
    let mut setup = Setup { groups: 1, preferred: false, ..Setup::default() };
    setup.settings.snapshots.keep_trailing_entries = 0;
    setup.settings.snapshots.files.chunk_bytes = 4096;
    setup.settings.snapshots.files.space_reserve_bytes = 0;
    setup
}

/// The newest snapshot of a node: its header and its chunks.
fn fetch(cluster: &mut Cluster, node: u32) -> Fetched {
    let store = cluster.core(node).snapshots();
    let header = store.snapshots().max_by_key(|header| header.index).expect("there is one").clone();
    let read = store.begin_send(header.id).expect("it is there");
    let mut chunks = Vec::new();
    for number in 0..header.chunks() {
        assert!(cluster.core(node).snapshots().read_chunk(read, number).expect("it has it"));
        let mut events = Vec::new();
        cluster.wake(node);
        cluster.run_until(ms(5_000), |cluster| {
            cluster.core(node).take_transfer_events(&mut events);
            !events.is_empty()
        });
        let [StoreEvent::Chunk { bytes, .. }] = &events[..] else { panic!("{events:?}") };
        chunks.push(bytes.clone());
    }
    cluster.core(node).snapshots().end_read(read);
    cluster.wake(node);
    (header.id, header.encode(), chunks)
}

/// Delivers a snapshot to a node as a transfer would. Returns `None` if the node does not need it.
fn hand_over(
    cluster: &mut Cluster,
    to: u32,
    (leader, term): (u32, Term),
    (id, header, chunks): &Fetched,
) -> Option<WriteId> {
    let offered = cluster.core(to).offer_snapshot(SLOT, NodeId(leader), term, header);
    cluster.wake(to);
    let write = match offered {
        Ok(Offered::Receive(write)) => write,
        Ok(_) | Err(BeginError::LogFull) => return None,
        Err(error) => panic!("{error}"),
    };
    for (number, chunk) in (0..).zip(chunks) {
        if !cluster.is_up(to) {
            break;
        }
        // This fails if the test halts the disk, and waits while a partial file is being resumed.
        for _ in 0..100 {
            let taken = cluster.core(to).snapshots().receive(write, *id, number, chunk);
            cluster.wake(to);
            cluster.run_for(ms(2));
            if taken != Ok(Received::Full) || !cluster.is_up(to) {
                break;
            }
        }
    }
    Some(write)
}

/// Three nodes, one of which is away while the others write and compact. Also returns the leader's snapshot.
fn one_lags(setup: Setup) -> (Cluster, u32, u32, Fetched) {
    one_is_away(setup, Cluster::kill)
}

/// Like [`one_lags`], but `leaves` decides how the node goes away.
fn one_is_away(setup: Setup, leaves: impl FnOnce(&mut Cluster, u32)) -> (Cluster, u32, u32, Fetched) {
    let mut cluster = Cluster::new(setup);
    cluster.lose_snapshots();
    cluster.elect();
    cluster.write_payloads(1, 0..10);
    cluster.settle();
    let [_, lags, _] = cluster.roles(1);
    leaves(&mut cluster, lags);
    cluster.write_payloads(1, 10..60);
    let leader = cluster.leader(1);
    for node in cluster.running().into_iter().filter(|&node| node != lags) {
        cluster.snapshot(node, SLOT);
    }
    cluster.run_for(ms(50));
    assert!(cluster.core(leader).snapshot_status(SLOT).log_first > LogIndex(50));
    let file = fetch(&mut cluster, leader);
    (cluster, leader, lags, file)
}

#[test]
fn member_behind_compacted_log_recovers_from_snapshot() {
    let (mut cluster, leader, lags, file) = one_lags(setup());
    cluster.start(lags);
    cluster.run_for(ms(1_000));
    assert!(cluster.payloads(lags, 1).len() <= 10, "what it lacks is in no log");
    let term = cluster.raft(leader, 1).term;
    hand_over(&mut cluster, lags, (leader, term), &file);
    cluster.run_until(ms(10_000), |cluster| cluster.core(lags).snapshot_counters().installed == 1);
    cluster.replicate(1, b"after");
    assert_eq!(cluster.payloads(lags, 1).len(), 61);
    let digests = [leader, lags].map(|node| cluster.core(node).group_digest(SLOT));
    assert_eq!(digests[0], digests[1]);
    // Appends within the snapshot are answered, and a second copy is not needed.
    assert!(hand_over(&mut cluster, lags, (leader, term), &file).is_none());
    assert!(cluster.read_at(lags, 1, ReadPolicy::Follower).result.is_ok());
    // A restart resumes from the snapshot.
    cluster.restart(lags);
    cluster.settle();
    assert_eq!(cluster.payloads(lags, 1).len(), 61);
}

/// Crashes the member after `operations` operations on one disk, while it receives and installs a snapshot.
fn install_crash(operations: u64, of_snapshots: bool, power: bool) -> bool {
    let (mut cluster, leader, lags, file) = one_lags(setup());
    cluster.start(lags);
    cluster.run_for(ms(500));
    let term = cluster.raft(leader, 1).term;
    cluster.node(lags).disk(of_snapshots).halt_after(operations);
    hand_over(&mut cluster, lags, (leader, term), &file);
    for n in 60..70 {
        cluster.must_write(1, &payload(n));
        cluster.run_for(ms(5));
    }
    let halted = cluster.crash_and_revive(lags, power);
    cluster.start(lags);
    cluster.run_for(ms(500));
    let context = format!("{operations} operations, snapshots {of_snapshots}, power {power}");
    let found = cluster.payloads(lags, 1);
    assert!((0..).zip(&found).all(|(n, found)| *found == payload(n)), "{context}");
    if cluster.core(lags).applied(SLOT) < LogIndex(60) {
        // The last one may not be known to be committed.
        assert!(found.len() >= 9, "{context}");
        let leader = cluster.leader(1);
        let term = cluster.raft(leader, 1).term;
        hand_over(&mut cluster, lags, (leader, term), &file);
    }
    cluster.run_until(ms(10_000), |cluster| cluster.core(lags).applied(SLOT) >= LogIndex(60));
    assert!(cluster.write(1, &payload(70)).result.is_ok(), "{context}");
    cluster.settle();
    assert_eq!(cluster.payloads(lags, 1).len(), 71, "{context}");
    halted
}

#[test]
fn install_survives_crash_at_any_snapshot_disk_operation() {
    for power in [false, true] {
        let mut operations = 0;
        while install_crash(operations, true, power) {
            operations += 1;
        }
        assert!(operations >= 6, "{operations} operations were tried");
    }
}

#[test]
#[ignore = "long"]
fn install_survives_crash_at_any_log_operation() {
    for power in [false, true] {
        let mut operations = 0;
        while operations < 40 && install_crash(operations, false, power) {
            operations += 1;
        }
        assert!(operations >= 3, "{operations} operations were tried");
    }
}

/// Damages a range in the log of a node that stays leader, leaving no record of what it held.
fn damage_in_the_middle(cluster: &mut Cluster, node: u32) {
    cluster.kill(node);
    let device = &cluster.node(node).device;
    let used = |name: &str| {
        let bytes = device.read_file(name).expect("it was listed");
        bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last as u64)
    };
    let segments = device.list().into_iter().filter(|(name, _)| name.ends_with(".seg"));
    let (end, name) = segments.map(|(name, _)| (used(&name), name)).max().expect("there is a log");
    // Overwrite several consecutive batches, including the directories that describe them.
    assert!(device.overwrite(&name, (end / 2) / 4096 * 4096, &[0x5a; 4 * 4096]));
    cluster.start(node);
    assert!(cluster.core(node).status().damaged > 0);
    cluster.run_until(ms(20_000), |cluster| cluster.core(node).status().damaged == 0);
    cluster.settle();
    let leader = cluster.leader(1);
    if leader != node {
        // A node that has just started declines until its earlier promises have ended.
        cluster.run_for(cluster.setup.settings.shard.election_base);
        cluster.transfer_at(leader, 1, node).result.expect("it hands over");
        cluster.settle();
    }
    assert_eq!(cluster.leader(1), node);
}

/// A member's log extends past the snapshot on an abandoned branch. Those entries must not come back.
fn parted(damaged_before: bool, power_loss_before_the_move: bool) {
    let mut cluster = Cluster::new(setup());
    cluster.lose_snapshots();
    cluster.elect();
    cluster.write_payloads(1, 0..10);
    cluster.settle();
    let old = cluster.leader(1);
    if damaged_before {
        damage_in_the_middle(&mut cluster, old);
    }
    let others: Vec<u32> = (1..=3).filter(|&node| node != old).collect();
    // It keeps appending alone for a while, and none of that commits.
    for &other in &others {
        cluster.hold(old, other);
    }
    for n in 0..60 {
        cluster.propose(old, 1, format!("in vain {n}").as_bytes());
    }
    cluster.run_for(ms(20));
    cluster.partition(&[&[old], &others]);
    for &other in &others {
        cluster.unhold(old, other);
    }
    cluster.run_until(ms(20_000), |cluster| {
        cluster.find_leader(1).is_some_and(|leader| leader != old) && !cluster.core(old).is_leader(SLOT)
    });
    cluster.write_payloads(1, 10..30);
    cluster.run_for(ms(500));
    let leader = cluster.leader(1);
    for &node in &others {
        cluster.snapshot(node, SLOT);
    }
    let file = fetch(&mut cluster, leader);
    let last = cluster.raft(old, 1).last;
    assert!(last > LogIndex(60), "its log is the longer one");
    let term = cluster.raft(leader, 1).term;
    if power_loss_before_the_move {
        // The file is complete, and the log disk halts.
        cluster.connect(old, leader);
        cluster.node(old).device.halt_after(0);
        hand_over(&mut cluster, old, (leader, term), &file);
        cluster.run_for(ms(200));
        cluster.power_loss(old);
        cluster.node(old).device.revive();
        cluster.start_alone(old);
        assert!(!cluster.node(old).snapshots.list().is_empty());
    } else {
        cluster.connect(old, leader);
        hand_over(&mut cluster, old, (leader, term), &file);
        cluster.run_until(ms(10_000), |cluster| cluster.core(old).snapshot_counters().installed == 1);
        if damaged_before {
            // The new log is durable.
            cluster.run_for(ms(100));
        }
        cluster.power_loss(old);
        cluster.start_alone(old);
        let lost = cluster.raft(old, 1).lost;
        assert!(
            !lost.is_any(),
            "the log that begins behind the snapshot is new, and has lost nothing: {lost}"
        );
    }
    let status = cluster.raft(old, 1);
    assert!(status.last < LogIndex(60), "what was given up is gone: {}", status.last);
    // Also after another restart, with nothing written in between.
    cluster.restart(old);
    cluster.heal();
    cluster.replicate(1, &payload(30));
    assert_eq!(cluster.payloads(old, 1), (0..31).map(payload).collect::<Vec<_>>());
    cluster.restart(old);
    cluster.settle();
    assert_eq!(cluster.payloads(old, 1), (0..31).map(payload).collect::<Vec<_>>());
}

#[test]
fn snapshot_discards_divergent_suffix() {
    parted(false, false);
}

#[test]
fn unattributed_log_loss_does_not_taint_later_streams() {
    parted(true, false);
}

#[test]
fn restart_resets_log_that_diverges_from_durable_snapshot() {
    parted(false, true);
}

/// Whether a frame shows its sender to be in `term`. A vote request may name a later term.
fn says_in(frame: &FrameView<'_>, term: Term) -> bool {
    let appends = frame.append_replies().any(|(_, reply)| reply.term >= term);
    let beats = frame.heartbeat_replies().any(|(_, reply)| reply.term >= term);
    appends || beats || frame.vote_replies().any(|(_, reply)| !reply.pre_vote && reply.term >= term)
}

#[test]
fn term_from_snapshot_is_logged_before_it_is_used() {
    // The seed decides whether the last log write survives.
    for seed in 1..=8 {
        let setup = Setup { seed, disk_latency: 2_000_000..4_000_000, ..setup() };
        // Another leader is elected while it is away.
        let (mut cluster, leader, lags, file) = one_is_away(setup, |cluster, lags| {
            let old = cluster.leader(1);
            cluster.kill(lags);
            cluster.transfer_at(old, 1, 6 - old - lags).result.expect("it hands over");
            cluster.settle();
        });
        let later = cluster.raft(leader, 1).term;
        // The file is complete, and the log disk halts.
        cluster.start_alone(lags);
        let before = cluster.raft(lags, 1).term;
        // Let the startup writes become durable.
        cluster.run_for(ms(20));
        cluster.node(lags).device.halt_after(0);
        cluster.connect(lags, leader);
        hand_over(&mut cluster, lags, (leader, later), &file);
        cluster.run_for(ms(200));
        cluster.power_loss(lags);
        cluster.node(lags).device.revive();
        let files = cluster.node(lags).snapshots.list();
        assert!(before < later && !files.is_empty(), "{before} {later} {files:?}");

        cluster.start_alone(lags);
        assert_eq!(cluster.raft(lags, 1).term, later);
        let said = Rc::new(Cell::new(false));
        let sees = said.clone();
        cluster.tamper = Some(Box::new(move |_, (from, _), frame| {
            let view = FrameView::parse(&frame, VERSION_MAX).expect("a core's own frame");
            sees.set(sees.get() || (from == lags && says_in(&view, later)));
            vec![frame]
        }));
        cluster.connect(lags, leader);
        let end = cluster.now + 5_000_000_000;
        while !said.get() {
            assert!(cluster.advance(end), "it says nothing");
        }
        // It keeps the term that it reported, whatever happens to its snapshot.
        cluster.power_loss(lags);
        for (name, _) in files {
            cluster.node(lags).snapshots.remove(&name);
        }
        cluster.start_alone(lags);
        assert!(cluster.raft(lags, 1).term >= later);
    }
}

#[test]
fn snapshot_records_term_and_configuration_of_its_last_entry() {
    let mut cluster = Cluster::new(Setup { nodes: 4, founders: 3, ..setup() });
    cluster.lose_snapshots();
    cluster.await_leader(1, ms(20_000));
    cluster.write_payloads(1, 0..10);
    let leader = cluster.leader(1);
    let first = cluster.snapshot(leader, SLOT);
    let header = |cluster: &mut Cluster, index: LogIndex| {
        let store = cluster.core(leader).snapshots();
        store.snapshots().find(|header| header.index == index).expect("it is there").clone()
    };
    let before = header(&mut cluster, first);
    let add = logdrive_shard::MembershipChange::of(&[logdrive_shard::MemberStep::AddLearner(NodeId(4))]);
    let changed = cluster.change_at(leader, 1, &add).result.expect("it is changed");
    cluster.must_write(1, &payload(10));
    let second = cluster.snapshot(leader, SLOT);
    let after = header(&mut cluster, second);
    assert_eq!((before.membership_index, after.membership_index), (LogIndex(0), changed));
    assert_ne!(before.membership, after.membership);
    let status = cluster.raft(leader, 1);
    assert_eq!(after.membership, status.membership.encode());
    assert_eq!(after.term, status.term);
    // A restart from it has both.
    cluster.kill_each(cluster.running());
    cluster.start_each(1..=4);
    let status = cluster.raft(leader, 1);
    assert_eq!((status.membership_index, status.membership.encode()), (changed, after.membership));
}

#[test]
fn snapshot_aborted_for_blocked_install_is_taken_later() {
    let mut setup = setup();
    setup.settings.snapshots.files.reads_max = 1;
    setup.settings.snapshots.loads_at_once = 1;
    // A snapshot takes many turns.
    setup.settings.snapshots.slice_bytes = 1;
    setup.settings.snapshots.slice_interval = std::time::Duration::from_micros(250);
    let mut old = None;
    let (mut cluster, leader, lags, file) = one_is_away(setup, |cluster, node| {
        cluster.snapshot(node, SLOT);
        // Occupy the only read slot.
        let id = cluster.core(node).snapshots().snapshots().next().expect("it was taken").id;
        old = Some(cluster.core(node).snapshots().begin_read(id).expect("it is there"));
        cluster.replicate(1, &[7; 8000]);
        let others: Vec<u32> = cluster.running().into_iter().filter(|&other| other != node).collect();
        cluster.partition(&[&others, &[node]]);
    });
    // It is writing a snapshot when another arrives.
    let token = cluster.ask(lags, |port, token| Event::Snapshot { port, token, slot: SLOT });
    cluster.run_for(ms(1));
    let term = cluster.raft(leader, 1).term;
    assert!(hand_over(&mut cluster, lags, (leader, term), &file).is_some());
    cluster.run_for(ms(1_000));
    let counters = cluster.core(lags).snapshot_counters();
    assert_eq!((counters.written, counters.installs_failed, counters.installed), (1, 1, 0), "{counters:?}");
    cluster.core(lags).snapshots().end_read(old.expect("it was begun"));
    cluster.heal();
    cluster.wake(lags);
    let answer = cluster.wait(lags, token).result;
    assert!(answer.is_ok(), "{answer:?}");
    hand_over(&mut cluster, lags, (leader, term), &file);
    cluster.run_until(ms(10_000), |cluster| cluster.core(lags).snapshot_counters().installed == 1);
    cluster.settle();
    assert_eq!(cluster.payloads(lags, 1), cluster.payloads(leader, 1));
}

/// The log reaches its limit during an installation, which is then dropped because the log caught up first.
#[test]
fn full_log_gets_snapshot_after_abandoned_install() {
    let mut setup = setup();
    let snapshots = &mut setup.settings.snapshots;
    snapshots.keep_trailing_entries = 1_000;
    snapshots.group_log_bytes_max = 64 << 10;
    // Slow enough for the log to catch up first.
    snapshots.slice_interval = std::time::Duration::from_millis(300);
    let mut cluster = Cluster::new(setup);
    cluster.lose_snapshots();
    cluster.elect();
    cluster.replicate(1, &payload(0));
    let [leader, lags, _] = cluster.roles(1);
    let others: Vec<u32> = (1..=3).filter(|&node| node != lags).collect();
    cluster.partition(&[&others, &[lags]]);
    cluster.write_payloads(1, 1..21);
    cluster.snapshot(leader, SLOT);
    let (file, term) = (fetch(&mut cluster, leader), cluster.raft(leader, 1).term);
    hand_over(&mut cluster, lags, (leader, term), &file);
    assert!(cluster.core(lags).snapshot_status(SLOT).is_busy);
    cluster.heal();
    for _ in 0..20 {
        while cluster.write(1, &[0; 4_000]).result.is_err() {
            // The leader's own log is full, and its snapshot takes as long.
            cluster.run_for(ms(100));
        }
    }
    cluster.run_until(ms(5_000), |cluster| cluster.core(lags).snapshot_counters().logs_full > 0);
    let status = cluster.core(lags).snapshot_status(SLOT);
    assert!(status.is_busy && status.index == LogIndex(0), "{status:?}");
    cluster.run_until(ms(20_000), |cluster| cluster.core(lags).snapshot_status(SLOT).index > LogIndex(20));
    let counters = cluster.core(lags).snapshot_counters();
    assert_eq!(counters.installed, 0);
    assert!(cluster.core(lags).snapshot_status(SLOT).log_bytes < 64 << 10);
}

/// A leader cannot read committed entries to apply them, and the others compact their logs before resending
/// them.
#[test]
fn snapshot_answers_unreadable_proposals_and_unblocks_later_ones() {
    let mut setup = setup();
    // Unapplied entries beyond this size are read from disk.
    setup.settings.cache_bytes_max = 1 << 10;
    let mut cluster = Cluster::elected(setup);
    cluster.write_payloads(1, 0..10);
    cluster.settle();
    let [leader, others @ ..] = cluster.roles(1);
    // The followers have the entries, but their slow disks delay the replies. Pulses still open the window.
    others.iter().for_each(|&other| cluster.core(other).log_disk().set_latency(30_000_000..31_000_000));
    let waiting: Vec<u64> = (0..48).map(|n| cluster.propose(leader, 1, &[n; 15_000])).collect();
    cluster.run_for(ms(20));
    let commit = |cluster: &mut Cluster| cluster.raft(leader, 1).commit;
    let committed = commit(&mut cluster);
    for (name, bytes) in cluster.node(leader).device.list() {
        for offset in (4096..bytes).step_by(4096).filter(|_| name.ends_with(".seg")) {
            cluster.node(leader).device.damage(&name, offset, FaultKind::Garbage { sector: 1, seed: 3 });
        }
    }
    let latency = cluster.setup.disk_latency.clone();
    others.iter().for_each(|&other| cluster.core(other).log_disk().set_latency(latency.clone()));
    cluster.run_until(ms(1_000), |cluster| commit(cluster) >= LogIndex(committed.0 + 48));
    cluster.partition(&[&[leader], &others]);
    cluster.await_successor(1, leader, ms(20_000));
    cluster.must_write(1, b"meanwhile");
    for other in others {
        cluster.snapshot(other, SLOT);
    }
    let unanswered = |cluster: &mut Cluster| {
        waiting.iter().filter(|&&token| cluster.answer(leader, token).is_none()).count()
    };
    cluster.run_for(ms(2_000));
    assert!(unanswered(&mut cluster) > 0, "it could read them");
    cluster.heal();
    cluster.run_until(ms(60_000), |cluster| cluster.core(leader).snapshot_counters().installed > 0);
    cluster.run_for(ms(50));
    assert_eq!(unanswered(&mut cluster), 0);
    let answers: Vec<Answer> = waiting.iter().filter_map(|&token| cluster.answer(leader, token)).collect();
    assert!(answers.iter().any(|answer| answer.result == Err(Error::Indeterminate)), "{answers:?}");
    // Later proposals do not wait for them.
    cluster.run_until(ms(60_000), |cluster| cluster.core(leader).status().damaged == 0);
    cluster.settle();
    let now = cluster.leader(1);
    cluster.transfer_at(now, 1, leader).result.expect("it hands over");
    cluster.settle();
    assert!(cluster.write_at(leader, 1, b"after").result.is_ok());
    cluster.settle();
    assert_eq!(cluster.payloads(leader, 1).len(), 60);
}
