//! What a call costs on its caller's thread.

use logdrive_db::{Client, Login};
use logdrive_testkit_base::heap;

use crate::cluster::Cluster;

#[global_allocator]
static ALLOCATOR: heap::Counting = heap::Counting;

/// The first calls look for a range and open a session.
async fn fewest_allocations<T>(call: impl AsyncFn() -> T) -> u64 {
    let mut fewest = u64::MAX;
    for _ in 0..20 {
        let before = heap::allocations();
        call().await;
        fewest = fewest.min(heap::allocations() - before);
    }
    fewest
}

#[tokio::test]
async fn call_allocates_only_its_payload_and_the_place_for_its_answer() {
    let cluster = Cluster::describe(1, "").found();
    let client = cluster.client(Login::default()).await;
    let write = fewest_allocations(async || client.write("key", "put value").await.unwrap()).await;
    let read = fewest_allocations(async || client.read("key", "").await.unwrap()).await;
    let get = fewest_allocations(async || client.get("key").await.unwrap()).await;
    assert_eq!([write, read, get], [2; 3]);
}

/// A task's future is copied when it is spawned, and a thousand of them should fit the processor's cache.
#[test]
fn futures_of_calls_are_small() {
    fn bytes<'a, F>(_: impl Fn(&'a Client) -> F) -> usize {
        size_of::<F>()
    }
    let sizes = [bytes(|it| it.get("")), bytes(|it| it.read("", "")), bytes(|it| it.write("", ""))];
    assert!(sizes.iter().zip([768, 896, 1152]).all(|(size, most)| *size <= most), "{sizes:?}");
}
