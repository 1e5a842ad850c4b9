//! Clients that write while a test changes the cluster, and the checks that nothing they were told is lost.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use logdrive_testkit_base::sweep::is_full;
use logdrive_testkit_base::wait::{retry, wait_for};
use logdrive_testkit_processes::{Addresses, Cluster, Node, RetryingClient};
use redis::Commands;

const WRITERS: u64 = 8;
/// Writes acknowledged between two events.
const WRITES_BETWEEN: u64 = 300;
/// A writer's pause while the test waits for something else. A full sweep has none.
const PAUSE: Duration = Duration::from_millis(20);
/// Keys read in one pipeline.
const PIPELINE: usize = 256;

/// Counts the acknowledged writes, and paces the writers.
#[derive(Default)]
pub(crate) struct Acknowledged {
    count: AtomicU64,
    full_speed_until: AtomicU64,
}

impl Acknowledged {
    pub(crate) fn add_one(&self) {
        if self.count.fetch_add(1, Ordering::Relaxed) >= self.full_speed_until.load(Ordering::Relaxed)
            && !is_full()
        {
            std::thread::sleep(PAUSE);
        }
    }
}

/// The writers are still at full speed when this returns, so that the next event meets writes in flight.
pub(crate) fn wait_for_writes(acknowledged: &Acknowledged) {
    let count = || acknowledged.count.load(Ordering::Relaxed);
    let wanted = count() + WRITES_BETWEEN;
    acknowledged.full_speed_until.store(u64::MAX, Ordering::Relaxed);
    wait_for("writes to be acknowledged", || (count() >= wanted).then_some(()));
    acknowledged.full_speed_until.store(count() + WRITES_BETWEEN, Ordering::Relaxed);
}

fn key(writer: u64, n: u64) -> String {
    format!("w{writer}:{n}")
}

fn value(writer: u64, n: u64) -> String {
    format!("value {n} of {writer}")
}

/// Writes new keys until stopped, and returns the acknowledged ones. A failed write has an unknown outcome and is not retried.
fn write(cluster: &Addresses, writer: u64, acknowledged: &Acknowledged, stop: &AtomicBool) -> Vec<u64> {
    let mut client = cluster.client();
    let mut done = Vec::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        match client.set::<_, _, ()>(key(writer, n), value(writer, n)) {
            Ok(()) => {
                done.push(n);
                acknowledged.add_one();
            }
            Err(_) => client = cluster.client(),
        }
    }
    done
}

/// Writes while `events` happen; returns what was acknowledged, by writer.
pub(crate) fn under_load(
    cluster: &mut Cluster,
    events: impl FnOnce(&mut Cluster, &Acknowledged),
) -> Vec<Vec<u64>> {
    let (acknowledged, stop) = (Acknowledged::default(), AtomicBool::new(false));
    let addresses = cluster.addresses();
    std::thread::scope(|scope| {
        let stop_at_end = StopGuard(&stop);
        let start = |writer| {
            let (addresses, acknowledged, stop) = (&addresses, &acknowledged, &stop);
            scope.spawn(move || write(addresses, writer, acknowledged, stop))
        };
        let writers: Vec<_> = (0..WRITERS).map(start).collect();
        wait_for_writes(&acknowledged);
        events(cluster, &acknowledged);
        wait_for_writes(&acknowledged);
        drop(stop_at_end);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    })
}

/// Checks that a node's local state has every acknowledged write.
pub(crate) fn check_node(node: &Node, written: &[Vec<u64>]) {
    let mut connection = node.connect().unwrap();
    redis::cmd("READONLY").exec(&mut connection).unwrap();
    for (writer, numbers) in (0..).zip(written) {
        for chunk in numbers.chunks(PIPELINE) {
            let mut pipe = redis::pipe();
            for n in chunk {
                pipe.get(key(writer, *n));
            }
            let values: Vec<Option<String>> = retry("the values", || pipe.query(&mut connection));
            for (n, found) in chunk.iter().zip(values) {
                let lost = format!("acknowledged, but not on node {}: {}", node.id, key(writer, *n));
                assert_eq!(found, Some(value(writer, *n)), "{lost}");
            }
        }
    }
}

/// Checks that the leaders return every acknowledged write.
pub(crate) fn check_cluster(addresses: &Addresses, written: &[Vec<u64>]) {
    let mut client = RetryingClient::new(addresses);
    for (writer, numbers) in (0..).zip(written) {
        for n in numbers {
            let found: Option<String> = client.get(key(writer, *n)).unwrap();
            assert_eq!(found, Some(value(writer, *n)), "acknowledged and lost: {}", key(writer, *n));
        }
    }
}

/// Stops the writers however the test ends, because the thread scope waits for them.
pub(crate) struct StopGuard<'a>(pub(crate) &'a AtomicBool);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}
