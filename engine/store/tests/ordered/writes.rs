//! What writes cost on three simulated nodes, from the leader's door to the stores.

use std::cell::RefCell;
use std::rc::Rc;

use logdrive::core::{DiskStore, Event};
use logdrive::wire::{FrameView, VERSION_MAX};
use logdrive_rows::{Store, wire};
use logdrive_shard::SessionOp;
use logdrive_store::{Options, OrderedStore, RowStore};
use logdrive_testkit::simulated::groups::{by_id, dynamic};
use logdrive_testkit::simulated::{Cluster, Setup, ms};
use logdrive_testkit_base::heap;

use super::merges::Halves;
use super::node::Shop;

#[test]
fn waiting_writes_share_their_records_and_allocate_little() {
    let Halves { mut cluster, stores, .. } = Halves::new(0);
    let (session, mut next) = (cluster.open_session(1), 1);
    let commands = Vec::from_iter((0..64).map(|n| wire::encode_command(&[b'b', n], 0, None, b"=value")));
    let mut write = |count: usize| {
        let (before, summaries, answered_below) = (heap::allocations(), stores[0].watch().summaries, next);
        let tokens = Vec::from_iter(commands[..count].iter().zip(next..).map(|(command, sequence)| {
            let op = SessionOp::Command { session, sequence, answered_below, command };
            cluster.ask(1, |port, token| Event::Session { port, token, slot: by_id(1), op })
        }));
        next += count as u64;
        cluster.run_for(ms(100));
        let allocations = heap::allocations() - before;
        let indexes = Vec::from_iter(tokens.into_iter().map(|token| cluster.wait(1, token).result.unwrap()));
        assert!(indexes.is_sorted_by(|first, second| first.next() == *second), "each has its own entry");
        assert_eq!(stores[0].watch().summaries - summaries, 1);
        allocations
    };
    let [few, many] = [32, 64].map(|count| (0..5).map(|_| write(count)).min().unwrap());
    // On each node: the key and the value, their copies in this test's store, and the former value of a small range.
    assert!(many - few <= 32 * 18, "{few} allocations for 32 writes, and {many} for 64");
}

#[test]
fn writes_that_arrive_together_are_one_append_and_one_job_for_each_range() {
    let Halves { mut cluster, stores, .. } = Halves::new(0);
    let frames = Rc::new(RefCell::new(Vec::new()));
    let seen = Rc::clone(&frames);
    cluster.tamper = Some(Box::new(move |_, _, frame| {
        let view = FrameView::parse(&frame, VERSION_MAX).unwrap();
        let counts =
            Vec::from_iter(view.appends().map(|(_, _, entries)| entries.len()).filter(|count| *count > 0));
        seen.borrow_mut().extend((!counts.is_empty()).then_some(counts));
        vec![frame]
    }));
    for count in [1, 40] {
        let tokens =
            Vec::from_iter((0..count).flat_map(|n| [(1, [b'b', n]), (2, [b'x', n])]).map(|(group, key)| {
                let payload = &wire::encode_command(&key, 0, None, &[b'='; 1_000]);
                cluster.ask(1, |port, token| Event::Propose { port, token, slot: by_id(group), payload })
            }));
        cluster.all_succeed(1, tokens);
        cluster.run_for(ms(300));
        assert_eq!(frames.take(), [[usize::from(count); 2]; 2], "one frame for each follower");
        assert_eq!(stores.each_ref().map(|store| std::mem::take(&mut store.watch().summaries)), [2, 2, 2, 0]);
    }
}

#[test]
fn head_summary_and_sessions_of_many_jobs_reach_the_disk_once() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = Options::new(dir.path().join("store"));
    options.engine.sync_interval = ms(60_000);
    let mut cluster = Cluster::stopped(Setup {
        on_disk: Some(options.engine.clone()),
        level: 7,
        founders: 1,
        ..dynamic(1)
    });
    let store = RowStore::from(options);
    let shared = store.clone();
    cluster.node(1).machine =
        Some(Box::new(move || DiskStore::new(OrderedStore::<Shop>::new(shared.clone(), Shop))));
    cluster.clocks.insert(1, 0);
    cluster.start(1);
    cluster.run_for(ms(3_000));
    let (session, command) = (cluster.open_session(1), &wire::encode_command(b"key", 0, None, b"=value"));
    let [_, few, many] = [1..10, 10..20, 20..320].map(|sequences| {
        let before = store.written_bytes();
        for sequence in sequences {
            let op = SessionOp::Command { session, sequence, answered_below: sequence, command };
            cluster.call(1, |port, token| Event::Session { port, token, slot: by_id(1), op }).result.unwrap();
        }
        store.sync().unwrap();
        store.written_bytes() - before
    });
    assert!(few == many && few < 1_000, "{few} bytes for 10 jobs, and {many} for 300");
}
