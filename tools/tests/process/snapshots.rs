//! A node that takes snapshots all the time: its log stays within bounds, and a `kill -9` loses nothing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use logdrive_testkit_base::wait::wait_for;
use logdrive_testkit_processes::{Addresses, Cluster, Node, Shape, final_reply, logdrive, text};
use redis::Commands;

use super::admin::{DONE, ask};
use super::load::StopGuard;

/// Far below the defaults, so that all of it happens in seconds: the log holds 10 MiB at most.
const OFTEN: &str = "[log]\nsegment_bytes = \"1 MiB\"\nbatch_bytes = \"64 KiB\"\nbudget_bytes = \"10 MiB\"\n\
     [limits]\npayload_bytes = \"16 KiB\"\ncache_bytes = \"1 MiB\"\n\
     [snapshots]\nevery_entries = 100\nevery_bytes = \"512 KiB\"\nkeep_trailing_entries = 20\n";
const BUDGET_BYTES: u64 = 10 << 20;
/// An allowance for a segment being prepared and for small files.
const SLACK_BYTES: u64 = 2 << 20;
const WRITERS: u64 = 4;
/// The keys are overwritten, so the state is much smaller than the data written.
const KEYS_PER_WRITER: u64 = 100;
const VALUE_BYTES: usize = 4 << 10;
/// The bytes logged between two kills. All rounds together exceed the budget.
const BYTES_BETWEEN: u64 = 6 << 20;
const ROUNDS: u64 = 3;

fn key(writer: u64, n: u64) -> String {
    format!("w{writer}:{}", n % KEYS_PER_WRITER)
}

fn value(writer: u64, n: u64) -> String {
    let mut value = format!("{n} of {writer} ");
    while value.len() < VALUE_BYTES {
        value.push_str("and so on ");
    }
    value
}

/// A key's permitted values: the last acknowledged write, or a later one whose outcome is unknown.
#[derive(Default)]
struct Written {
    acknowledged: Option<u64>,
    unknown: Vec<u64>,
}

/// Cycles through the keys until stopped.
fn write(addresses: &Addresses, writer: u64, stop: &AtomicBool) -> BTreeMap<u64, Written> {
    let mut client = addresses.client();
    let mut written: BTreeMap<u64, Written> = BTreeMap::new();
    for n in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let entry = written.entry(n % KEYS_PER_WRITER).or_default();
        match client.set::<_, _, ()>(key(writer, n), value(writer, n)) {
            Ok(()) => *entry = Written { acknowledged: Some(n), unknown: Vec::new() },
            Err(_) => {
                entry.unknown.push(n);
                client = addresses.client();
            }
        }
    }
    written
}

/// Checks the value of every key on the node.
fn check(node: &Node, written: &[BTreeMap<u64, Written>]) {
    let mut connection = node.connect().unwrap();
    for (writer, keys) in (0..).zip(written) {
        for (&n, entry) in keys {
            let found: Option<String> = final_reply(|| connection.get(key(writer, n))).unwrap();
            let may_be = [entry.acknowledged].into_iter().chain(entry.unknown.iter().copied().map(Some));
            let known = may_be.map(|n| n.map(|n| value(writer, n))).any(|value| found == value);
            let found = found.map(|value| value.chars().take(20).collect::<String>());
            assert!(known, "{} is {found:?}, acknowledged was {:?}", key(writer, n), entry.acknowledged);
        }
    }
}

fn bytes_below(dir: &Path) -> u64 {
    let size = |entry: std::fs::DirEntry| match entry.file_type() {
        Ok(kind) if kind.is_dir() => bytes_below(&entry.path()),
        // It may be gone already: old files are removed all the time.
        _ => entry.metadata().map_or(0, |metadata| metadata.len()),
    };
    std::fs::read_dir(dir).unwrap().filter_map(Result::ok).map(size).sum()
}

#[test]
#[ignore = "long"]
fn killed_node_restores_all_keys_from_snapshots_and_bounded_log() {
    let shape = Shape { nodes: 1, groups: 4, more: OFTEN, ..Shape::default() };
    let mut cluster = Cluster::start(shape);
    let addresses = cluster.addresses();
    let stop = AtomicBool::new(false);
    let mut through_the_log = 0;
    let written: Vec<_> = std::thread::scope(|scope| {
        let stop_at_end = StopGuard(&stop);
        let start = |writer| {
            let (addresses, stop) = (&addresses, &stop);
            scope.spawn(move || write(addresses, writer, stop))
        };
        let writers: Vec<_> = (0..WRITERS).map(start).collect();
        for _ in 0..ROUNDS {
            let node = &mut cluster.nodes[0];
            let taken = wait_for("megabytes to be written, and snapshots of them", || {
                let (bytes, taken) = (node.count("log_write_bytes")?, node.count("snapshots_written")?);
                (bytes >= BYTES_BETWEEN && taken > 0).then_some(bytes)
            });
            through_the_log += taken;
            let log = bytes_below(&node.dir.join("core-0"));
            assert!(log <= BUDGET_BYTES + SLACK_BYTES, "the log takes {log} bytes");
            node.kill();
            node.spawn(false);
            node.wait_ready();
        }
        drop(stop_at_end);
        writers.into_iter().map(|writer| writer.join().unwrap()).collect()
    });
    assert!(through_the_log > BUDGET_BYTES, "{through_the_log} bytes are less than the log holds");
    cluster.wait_for_leaders();
    check(&cluster.nodes[0], &written);

    // The start of each log has been compacted into a snapshot.
    let (code, groups) = ask(&cluster, &["group", "show", "all"]);
    assert_eq!(code, DONE, "{groups}");
    for group in groups.as_array().unwrap() {
        let (index, first) = (group["snapshot"]["index"].as_u64(), group["snapshot"]["log_first"].as_u64());
        assert!(first.unwrap() > 1 && index.unwrap() + 1 >= first.unwrap(), "{group}");
    }
    let (code, digests) = ask(&cluster, &["group", "digest", "all"]);
    assert_eq!((code, &digests["equal"]), (DONE, &4.into()), "{digests}");

    cluster.nodes[0].kill();
    let dir = cluster.nodes[0].dir.to_str().unwrap().to_owned();
    let verified = logdrive(&["snapshot", "verify", &dir]);
    let said = text(&verified.stdout) + &text(&verified.stderr);
    assert_eq!(verified.status.code(), Some(DONE), "{said}");
    assert!(said.contains(" 0 damaged"), "{said}");
    cluster.nodes[0].spawn(false);
    cluster.nodes[0].wait_ready();
    cluster.wait_for_leaders();
    check(&cluster.nodes[0], &written);
    cluster.nodes[0].stop();
}

/// Left at its default, the trigger would wait for a log of four times the state.
#[test]
fn trigger_written_with_its_default_value_is_followed() {
    let more = "[log]\nsegment_bytes = \"4 MiB\"\nbudget_bytes = \"256 MiB\"\n\
        [snapshots]\nevery_entries = 10000\ncompression = \"off\"\n";
    let cluster = Cluster::start(Shape { nodes: 1, groups: 1, more, ..Shape::default() });
    let node = &cluster.nodes[0];
    cluster.client().setrange::<_, _, ()>("large", 4_000_000, "x").unwrap();
    let mut writes = redis::pipe();
    (0..500).for_each(|n| _ = writes.set("small", n));
    let mut connection = node.connect().unwrap();
    for count in 1..=2 {
        (0..21).for_each(|_| final_reply(|| writes.exec(&mut connection)).unwrap());
        wait_for("a snapshot", || node.count("snapshots_written").filter(|written| *written >= count));
    }
}
