//! What writes cost on three simulated nodes, from the leader's door to the stores.

use logdrive::core::Event;
use logdrive_rows::wire;
use logdrive_shard::SessionOp;
use logdrive_testkit::simulated::groups::by_id;
use logdrive_testkit::simulated::ms;
use logdrive_testkit_base::heap;

use super::merges::Halves;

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
