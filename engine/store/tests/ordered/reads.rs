//! Concurrent reads and cached rows. The cluster is that of `merges`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use logdrive::api::{Completions, Error, ReadPolicy};
use logdrive::core::{Clients, DiskJob, Event, ReadHost, Tuning};
use logdrive_rows::wire;
use logdrive_shard::{LogIndex, Moment};
use logdrive_testkit::simulated::groups::{by_id, merge, move_to, split};
use logdrive_testkit::simulated::{Cluster, ms};
use logdrive_testkit_base::heap;

use super::merges::Halves;

fn propose(cluster: &mut Cluster, group: u64, payload: &[u8]) {
    let slot = by_id(group);
    let ask = |cluster: &mut Cluster, node| {
        cluster.ask(node, |port, token| Event::Propose { port, token, slot, payload })
    };
    wire::decode_reply(cluster.insist(group, ask).reply).unwrap();
}

/// All commands and gets are for the key `g`.
fn write(cluster: &mut Cluster, group: u64, command: &str) {
    propose(cluster, group, &wire::encode_command(b"g", 0, None, command.as_bytes()));
}

fn begin(cluster: &mut Cluster, node: u32, request: &[u8]) -> u64 {
    let local = ReadPolicy::Local { min_index: LogIndex(0), max_wait: ms(0) };
    let policy = if node == 1 { ReadPolicy::Follower } else { local };
    cluster.ask(node, |port, token| Event::Read { port, token, slot: by_id(1), policy, request })
}

fn value(cluster: &mut Cluster, node: u32, token: u64) -> Result<String, Error> {
    let answer = cluster.wait(node, token);
    answer.result?;
    Ok(String::from_utf8(wire::decode_get(answer.reply).unwrap().unwrap_or("absent".into())).unwrap())
}

fn get(cluster: &mut Cluster, node: u32) -> Result<String, Error> {
    let token = begin(cluster, node, &wire::encode_get(b"g"));
    value(cluster, node, token)
}

fn query(cluster: &mut Cluster, body: &[u8]) -> Vec<u8> {
    let token = begin(cluster, 1, &wire::encode_query(b"g", 0, body));
    wire::decode_reply(cluster.wait(1, token).reply).unwrap()
}

/// Begins a read on node 1, and takes its job away from the workers.
fn hold(cluster: &mut Cluster, request: &[u8]) -> (u64, DiskJob) {
    cluster.workers(1).held_reads = Some(Vec::new());
    let token = begin(cluster, 1, request);
    cluster.run_for(ms(20));
    (token, cluster.workers(1).held_reads.take().unwrap().pop().unwrap())
}

#[test]
fn slow_get_keeps_its_view_stops_nothing_and_caches_no_old_value() {
    let cluster = &mut Halves::new(0).cluster;
    write(cluster, 1, "=old");
    let (token, mut job) = hold(cluster, &wire::encode_get(b"g"));
    write(cluster, 1, "=new");
    assert_eq!(query(cluster, b""), b"new");
    job.run(&cluster.workers(1).store);
    assert_eq!(value(cluster, 1, token).unwrap(), "old");
    assert_eq!(get(cluster, 1).unwrap(), "new");
}

#[test]
fn cached_row_follows_commands_and_loads_without_a_reader() {
    let cluster = &mut Halves::new(0).cluster;
    assert_eq!(get(cluster, 1).unwrap(), "absent");
    cluster.workers(1).held_reads = Some(Vec::new());
    propose(cluster, 1, &wire::encode_load(&[("g", "loaded")]));
    assert_eq!(get(cluster, 1).unwrap(), "loaded");
    for (command, expected) in [("=", ""), ("=one", "one"), ("=two", "two"), ("-", "absent")] {
        write(cluster, 1, command);
        assert_eq!(get(cluster, 1).unwrap(), expected);
    }
    cluster.workers(1).held_reads = None;
    write(cluster, 1, &"=".repeat(20_001));
    assert_eq!(get(cluster, 1).unwrap().len(), 20_000);
}

/// Gives node 1 these reads at once, and runs its core and readers. Returns the number of readers that it has started.
fn read_at_once(cluster: &mut Cluster, reads: &[(u64, Vec<u8>)], answers: &mut Completions) -> usize {
    let (port, now, store) = (cluster.node(1).port, Moment(cluster.now), cluster.workers(1).store.clone());
    let (core, client) = (cluster.core(1), Arc::<Clients>::default().open());
    store.set_read_host(ReadHost { cores: 1, readers: 4, now: || Moment(0), waits: Some(|| 0) });
    answers.clear();
    for (token, (group, request)) in (0..).zip(reads) {
        let (slot, policy) = (by_id(*group), ReadPolicy::Linearizable);
        core.attach_context(port, token, client.context(token, now, Moment::NEVER));
        core.handle(now, Event::Read { port, token, slot, policy, request }).unwrap();
    }
    let (mut jobs, mut readers) = (Vec::new(), 0);
    // A view, the reads, and their answers.
    for _ in 0..3 {
        core.turn(now).unwrap();
        core.take_disk_jobs(&mut jobs);
        jobs.iter_mut().for_each(|job| job.run(&store));
        readers += jobs.extract_if(.., |job| job.reader().is_some()).count();
        if !jobs.is_empty() {
            DiskJob::commit(&store, &mut jobs);
            core.complete_disk_jobs(now, std::mem::take(&mut jobs));
        }
    }
    core.take_answers(port, answers);
    assert_eq!(answers.iter().filter(|(answer, _)| answer.result.is_ok()).count(), reads.len());
    readers
}

fn on_one_node() -> Cluster {
    let mut cluster = Halves::new(0).cluster;
    (1..=2).for_each(|group| cluster.insist_on(group, move_to(&[1])));
    cluster.run_for(ms(2_000));
    cluster
}

#[test]
fn misses_of_two_ranges_share_their_hand_overs_and_hits_allocate_nothing() {
    let (cluster, answers) = (&mut on_one_node(), &mut Completions::default());
    let gets = (0..200).map(|n| (1 + n as u64 % 2, wire::encode_get(&[b"gx"[n % 2], n as u8 % 10])));
    let gets = Vec::from_iter(gets);
    assert_eq!(read_at_once(cluster, &gets, answers), 2);
    let mut allocations = |count: usize| {
        let before = heap::allocations();
        assert_eq!(read_at_once(cluster, &gets[..count], answers), 0);
        heap::allocations() - before
    };
    let [_, _, few, many] = [200, 200, 2, 200].map(&mut allocations);
    assert_eq!(many, few);
}

#[test]
fn large_reply_reaches_its_port_in_a_pooled_page() {
    let (cluster, answers) = (&mut on_one_node(), &mut Completions::default());
    let pages = [(); 3].map(|()| {
        read_at_once(cluster, &[(1, wire::encode_get(b"a"))], answers);
        let (_, reply) = answers.iter().next().unwrap();
        assert_eq!(wire::decode_get(reply.to_vec()).unwrap(), Some(vec![b'a'; 100_000]));
        let (page, live_bytes) = (reply.as_ptr(), heap::live_bytes());
        answers.clear();
        assert!(heap::live_bytes() >= live_bytes, "the page was freed");
        page
    });
    assert_eq!(pages, [pages[0]; 3]);
}

#[test]
fn cached_row_outlives_no_split_merge_or_move() {
    let cluster = &mut Halves::new(0).cluster;
    let assert_everywhere = |cluster: &mut Cluster, expected: &str| {
        cluster.run_for(ms(3_000));
        [1, 3].into_iter().for_each(|node| assert_eq!(get(cluster, node).unwrap(), expected));
    };
    assert_everywhere(cluster, "absent");
    cluster.must_operate(1, split(3, b'c'));
    assert!(matches!(get(cluster, 1), Err(Error::Moved { .. })));
    write(cluster, 3, "=merged");
    cluster.insist_on(1, merge(3));
    assert_everywhere(cluster, "merged");
    cluster.insist_on(1, move_to(&[1, 2, 4]));
    write(cluster, 1, "=moved");
    cluster.insist_on(1, move_to(&[1, 2, 3]));
    assert_everywhere(cluster, "moved");
}

#[test]
fn cached_row_outlives_no_refill_from_a_snapshot() {
    let cluster = &mut Halves::new(0).cluster;
    write(cluster, 1, "=old");
    cluster.run_for(ms(1_000));
    assert_eq!(get(cluster, 3).unwrap(), "old");
    // Only the cache can answer now.
    cluster.workers(3).held_reads = Some(Vec::new());
    assert_eq!(get(cluster, 3).unwrap(), "old");
    cluster.workers(3).held_reads = None;

    let (mut tuning, now) = (Tuning::of(&cluster.setup.settings), Moment(cluster.now));
    (tuning.snapshots.keep_trailing_entries, tuning.snapshots.group_log_bytes_max) = (0, 2 << 10);
    (1..=2).for_each(|node| cluster.core(node).retune(now, &tuning));
    (1..=2).for_each(|node| cluster.disconnect(node, 3));
    write(cluster, 1, "=new");
    // The others keep less than this for a member that lags.
    propose(cluster, 1, &wire::encode_load(&[("h", [0; 4 << 10])]));
    cluster.run_for(ms(3_000));
    (1..=2).for_each(|node| _ = cluster.snapshot(node, by_id(1)));
    (1..=2).for_each(|node| cluster.connect(node, 3));
    cluster.converge(1);
    assert_eq!(cluster.core(3).status().snapshots_installed, 1);
    assert_eq!(get(cluster, 3).unwrap(), "new");
}

#[test]
fn hung_query_is_reported_and_failed_while_its_range_serves() {
    let cluster = &mut Halves::new(0).cluster;
    let (token, mut job) = hold(cluster, &wire::encode_query(b"g", 0, b""));
    cluster.run_for(ms(32_000));
    assert_eq!(cluster.wait(1, token).result, Err(Error::QueryFailed));
    assert!(cluster.core(1).health().stuck_calls[0].starts_with("group 1: a query has not returned"));
    write(cluster, 1, "=served");
    assert_eq!((query(cluster, b""), cluster.leading(1)), (b"served".into(), Some(1)));
    job.run(&cluster.workers(1).store);
    cluster.run_for(ms(500));
    assert_eq!(cluster.core(1).health().stuck, 0);
}

#[test]
fn dying_query_fails_at_once() {
    let cluster = &mut Halves::new(0).cluster;
    let ((token, mut job), began) = (hold(cluster, &wire::encode_query(b"g", 0, b"")), cluster.now);
    job.reader().unwrap().death_flag().store(true, Relaxed);
    assert_eq!(cluster.wait(1, token).result, Err(Error::QueryFailed));
    assert!(u128::from(cluster.now - began) <= ms(250).as_nanos());
}

#[test]
fn timed_query_commits_its_time_with_and_without_views() {
    let Halves { cluster, stores, .. } = &mut Halves::new(0);
    for lacks_views in [true, false] {
        stores[0].watch().lacks_views = lacks_views;
        cluster.run_for(ms(10));
        let before = cluster.replica_status(1, 1).unwrap().raft.commit;
        assert!(!query(cluster, b"time").is_empty());
        assert_eq!(cluster.replica_status(1, 1).unwrap().raft.commit, before.next());
        assert_eq!(get(cluster, 1).unwrap(), "absent");
    }
}

#[test]
fn slow_reads_without_a_view_return_one_by_one() {
    static CLOCK: AtomicU64 = AtomicU64::new(0);
    let Halves { cluster, stores, .. } = &mut Halves::new(0);
    stores[2].watch().lacks_views = true;
    let now = || Moment(CLOCK.fetch_add(20_000_000, Relaxed));
    cluster.workers(3).store.set_read_host(ReadHost { cores: 1, readers: 0, now, waits: None });
    let tokens = [(); 20].map(|()| begin(cluster, 3, &wire::encode_get(b"g")));
    assert_eq!(value(cluster, 3, tokens[1]).unwrap(), "absent");
    assert!(stores[2].watch().read < 10);
    assert_eq!(value(cluster, 3, tokens[19]).unwrap(), "absent");
    assert_eq!(stores[2].watch().read, 20);
}
