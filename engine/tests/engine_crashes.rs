//! Real processes that die while they apply an entry: by an abort, a stack overflow or `kill -9`.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Stdio;

use futures_lite::future::block_on;
use logdrive::GroupId;
use logdrive::api::{
    ApplyEntry, BadSnapshot, DiskResult, DiskSettings, Error, GroupState, PerGroup, ReadPolicy, RecordWrite,
    exactly,
};
use logdrive::runtime::{Engine, Group};
use logdrive_testkit::simulated::counting_machine::{Backend, Counters, data_prefix, number};
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::single_node;
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::wait::eventually;

use crate::disk::threads::Fjall;

/// Set in the process that dies: its directory, and how it ends at [`BAD`].
const DIR: &str = "LOGDRIVE_TEST_DYING_DIR";
const END: &str = "LOGDRIVE_TEST_DYING_END";
/// Both count a write of the key `k`.
const GOOD: &[u8] = b"#k";
const BAD: &[u8] = b"#k!";
/// The fixed program. It leaves the process alive.
const SURVIVE: &str = "survive";

fn end() -> String {
    std::env::var(END).unwrap()
}

fn die() {
    match &end()[..] {
        SURVIVE => {}
        "overflow" => _ = recurse(0),
        "hang" => {
            println!("\n> hanging");
            loop {
                std::thread::park();
            }
        }
        _ => std::process::abort(),
    }
}

fn recurse(depth: u64) -> u64 {
    let frame = std::hint::black_box([depth; 64]);
    if frame[0] == u64::MAX { 0 } else { recurse(depth + 1) + std::hint::black_box(frame)[1] }
}

#[derive(Default)]
struct Count(u64);

impl GroupState for Count {
    fn apply(&mut self, entry: &ApplyEntry<'_>, reply: &mut Vec<u8>) {
        if entry.payload == BAD {
            die();
        }
        self.0 += 1;
        self.save(reply);
    }
    fn query(&self, _: &[u8], reply: &mut Vec<u8>) {
        self.save(reply);
    }
    fn save(&self, out: &mut Vec<u8>) {
        out.extend(self.0.to_le_bytes());
    }
    fn load(bytes: &[u8]) -> Result<Count, BadSnapshot> {
        Ok(Count(u64::from_le_bytes(exactly(bytes)?)))
    }
}

struct Dying(Fjall);

impl Backend for Dying {
    fn scan(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.0.scan(prefix)
    }
    fn write(&self, batch: Vec<RecordWrite>) -> DiskResult<()> {
        let row = [&data_prefix(2)[..], GOOD].concat();
        let has_bad = |(key, count): &RecordWrite| *key == row && count.as_deref().map(number) >= Some(4);
        if end() == "commit" && batch.iter().any(has_bad) {
            die();
        }
        self.0.write(batch)
    }
    fn sync(&self) -> DiskResult<()> {
        self.0.sync()
    }
    fn check(&self, what: &[u8]) -> DiskResult<()> {
        if what == BAD && end() != "commit" {
            die();
        }
        Ok(())
    }
}

/// The count after a write, or why the group has stopped. It reads first, so that it appends nothing behind a fatal entry.
fn write(group: &Group, payload: &[u8]) -> String {
    let read = || block_on(group.read(ReadPolicy::Linearizable, GOOD.to_vec()));
    eventually("an answer", || match read().and_then(|_| block_on(group.propose(payload.to_vec()))) {
        Ok(reply) => Some(number(&reply).to_string()),
        Err(Error::ApplyFailed(failure)) => Some(failure.to_string()),
        Err(_) => None,
    })
}

/// The first run writes three times to each group, and then the bad entry to group 2. Later ones report a write to groups 2, 1 and 4.
fn run_node(dir: &Path, is_on_disk: bool) {
    // SAFETY: the call takes no pointer. It keeps the deaths from leaving core dumps.
    unsafe { libc::prctl(libc::PR_SET_DUMPABLE, 0_u64) };
    let mut settings = single_node(dir, 4);
    settings.cores = 2;
    let is_first = settings.bootstrap;
    let engine = if is_on_disk {
        let machine = Counters(Dying(Fjall::open(&dir.join("store"))), DiskSettings::default());
        Engine::start_on_disk(settings, None, machine, Vec::new()).unwrap()
    } else {
        Engine::start(settings, |_| PerGroup::<Count>::default(), Vec::new()).unwrap()
    };
    let group = |id| engine.group(GroupId(id)).unwrap();
    if is_first {
        (0..12).for_each(|n| _ = write(&group(1 + n % 4), GOOD));
        write(&group(2), BAD);
    }
    println!("\n> {}", [2, 1, 4].map(|id| write(&group(id), GOOD)).join(" | "));
    engine.shutdown().unwrap();
}

/// Runs a node once. Returns its report, or the signal that ended it.
fn run(test: &str, dir: &Path, end: &str) -> Result<String, i32> {
    let mut node = test_command(&format!("engine_crashes::{test}"))
        .env(DIR, dir)
        .env(END, end)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(node.stdout.take().unwrap()).lines().map(Result::unwrap);
    let report = lines.find_map(|line| line.strip_prefix("> ").map(str::to_owned));
    if report.as_deref() == Some("hanging") {
        node.kill().unwrap();
    }
    let status = node.wait().unwrap();
    assert!(status.success() || status.signal().is_some(), "{status}");
    status.signal().map_or_else(|| Ok(report.unwrap()), Err)
}

fn outlives(test: &str, is_on_disk: bool, ends: &[(&str, i32)]) {
    if let Some(dir) = std::env::var_os(DIR) {
        return run_node(Path::new(&dir), is_on_disk);
    }
    for &(end, signal) in ends {
        let dir = temp_dir();
        let run = |end| run(test, dir.path(), end);
        let stopped = |deaths: u32, others: &str| {
            let report =
                run(end).unwrap_or_else(|signal| panic!("{end}: one more death, by signal {signal}"));
            let reason = format!("at entry 5 of group 2: the process died {deaths} times while applying it");
            assert!(report.contains(&reason) && report.ends_with(others), "{end}: {report}");
        };
        (0..3).for_each(|_| assert_eq!(run(end), Err(signal), "{end}"));
        stopped(3, " | 4 | 4");
        // A restart asks for another try, and its failure is believed at once.
        assert_eq!(run(end), Err(signal), "{end}");
        stopped(4, " | 5 | 5");
        assert_eq!(run(SURVIVE), Ok("5 | 6 | 6".to_owned()), "{end}: the entry counts, and only once");
    }
}

#[test]
#[ignore = "long"]
fn in_memory_a_fatal_entry_stops_only_its_group() {
    let ends = [("abort", libc::SIGABRT), ("overflow", libc::SIGABRT), ("hang", libc::SIGKILL)];
    outlives("in_memory_a_fatal_entry_stops_only_its_group", false, &ends);
}

#[test]
#[ignore = "long"]
fn on_disk_a_fatal_entry_stops_only_its_group() {
    let ends = [("overflow", libc::SIGABRT), ("commit", libc::SIGABRT), ("hang", libc::SIGKILL)];
    outlives("on_disk_a_fatal_entry_stops_only_its_group", true, &ends);
}

#[test]
fn kills_are_forgotten_once_the_entry_is_applied() {
    const TEST: &str = "kills_are_forgotten_once_the_entry_is_applied";
    if let Some(dir) = std::env::var_os(DIR) {
        return run_node(Path::new(&dir), false);
    }
    let dir = temp_dir();
    for round in 0..3 {
        // Without a snapshot, each start applies the entry again.
        (0..2).for_each(|_| assert_eq!(run(TEST, dir.path(), "hang"), Err(libc::SIGKILL)));
        assert_eq!(run(TEST, dir.path(), SURVIVE), Ok(format!("{} | {1} | {1}", 5 + round, 4 + round)));
    }
}

#[test]
fn node_outlives_the_truncation_of_its_notes() {
    let dir = temp_dir();
    let settings = single_node(dir.path(), 1);
    let notes = settings.dir.join("applying");
    let engine = Engine::start(settings, |_| PerGroup::<Count>::default(), Vec::new()).unwrap();
    std::fs::File::options().write(true).open(notes).unwrap().set_len(0).unwrap();
    assert_eq!(write(&engine.group(GroupId(1)).unwrap(), GOOD), "1");
    engine.shutdown().unwrap();
}
