//! Real engines, worker threads and `kill -9`.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::thread::ThreadId;

use futures_lite::future::{block_on, poll_once};
use logdrive::GroupId;
use logdrive::api::{DiskResult, DiskSettings, Error, ReadPolicy, RecordWrite};
use logdrive::core::Fatal;
use logdrive::runtime::{Engine, Group, Service};
use logdrive_testkit::simulated::counting_machine::{Backend, Counters, number};
use logdrive_testkit::simulated::ms;
use logdrive_testkit::simulated::store::SimStore;
use logdrive_testkit::temp_dir;
use logdrive_testkit::threads::{Cluster, single_node};
use logdrive_testkit_base::child::test_command;
use logdrive_testkit_base::wait::{eventually, until};

use crate::engine_client::{begin, later};

fn count(group: &Group) -> u64 {
    number(&eventually("a read", || block_on(group.read(ReadPolicy::Linearizable, b"#k".to_vec())).ok()))
}

/// Proposes now, rather than when the result is first polled.
fn submit(group: &Group, payload: &[u8]) -> impl Future<Output = Result<Vec<u8>, Error>> + use<> {
    let mut write = Box::pin(group.propose(payload.to_vec()));
    let early = block_on(poll_once(&mut write));
    async move { if let Some(answer) = early { answer } else { write.await } }
}

/// A store in which the payload `#sleep` waits for a gate.
#[derive(Default)]
struct Gated {
    store: SimStore,
    gate: RwLock<()>,
    sleepers: AtomicU32,
    first_caller: OnceLock<ThreadId>,
    commits: AtomicU32,
}

/// The machine's handle on a store that the test holds too.
struct Shared(Arc<Gated>);

impl Backend for Shared {
    fn scan(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.0.first_caller.get_or_init(|| std::thread::current().id());
        self.0.store.scan(prefix)
    }
    fn write(&self, batch: Vec<RecordWrite>) -> DiskResult<()> {
        self.0.commits.fetch_add(1, Ordering::Relaxed);
        self.0.store.write(batch)
    }
    fn sync(&self) -> DiskResult<()> {
        self.0.first_caller.get_or_init(|| std::thread::current().id());
        self.0.store.sync()
    }
    fn check(&self, what: &[u8]) -> DiskResult<()> {
        if what == b"#sleep" {
            self.0.sleepers.fetch_add(1, Ordering::Relaxed);
            drop(self.0.gate.read());
        }
        Ok(())
    }
}

#[test]
fn embedded_calls_that_wait_together_share_one_job() {
    let (mut cluster, gated) = (Cluster::new(1, 1, 1), Arc::new(Gated::default()));
    let machine = Counters(Shared(gated.clone()), DiskSettings::default());
    let on_core = gated.clone();
    // The core stands still while the gate is closed.
    let service: Box<Service> = Box::new(move |core| {
        let gated = on_core.clone();
        core.opt_out_of_glommio();
        Box::pin(async move {
            while !core.is_stopping() {
                if gated.gate.try_read().is_err() {
                    Shared(gated.clone()).check(b"#sleep").unwrap();
                }
                core.sleep(ms(5)).await;
            }
        })
    });
    let engine = Engine::start_on_disk(cluster.settings(1).clone(), None, machine, vec![service]).unwrap();
    let client = engine.client(GroupId(1));
    for _ in 0..32 {
        block_on(client.propose_by(b"#k".to_vec(), later())).unwrap();
    }
    assert!(gated.commits.swap(0, Ordering::Relaxed) >= 32, "a lone call waits for no other");

    let closed = gated.gate.write().unwrap();
    until("the core's pause", || gated.sleepers.load(Ordering::Relaxed) > 0);
    let calls = Vec::from_iter((0..100).map(|_| begin(client.propose_by(b"#k".to_vec(), later()))));
    drop(closed);
    calls.into_iter().for_each(|call| drop(block_on(call).unwrap()));
    assert_eq!(gated.commits.load(Ordering::Relaxed), 1);
    assert_eq!(count(&engine.group(GroupId(1)).unwrap()), 132);
}

#[test]
fn shutdown_gives_up_on_a_call_that_never_returns() {
    let (mut cluster, gated) = (Cluster::new(1, 1, 1), Arc::new(Gated::default()));
    let mut settings = cluster.settings(1).clone();
    (settings.runtime.drain_max, settings.runtime.hand_over_max) = (ms(10), ms(10));
    let mut machine = Counters(Shared(gated.clone()), DiskSettings::default());
    machine.1.close_max = ms(10);
    let engine = Engine::start_on_disk(settings, None, machine, Vec::new()).unwrap();
    let group = engine.group(GroupId(1)).unwrap();
    assert_eq!(count(&group), 0);
    let _closed = gated.gate.write().unwrap();
    let _sleeping = submit(&group, b"#sleep");
    until("the call", || gated.sleepers.load(Ordering::Relaxed) > 0);
    assert!(matches!(engine.shutdown(), Err(Fatal::StoreStuck)));
}

#[test]
#[allow(clippy::disallowed_methods, reason = "the time is printed, not judged")]
fn groups_that_sleep_in_apply_hold_up_no_other() {
    let (mut cluster, gated) = (Cluster::new(1, 2, 20), Arc::new(Gated::default()));
    let mut settings = DiskSettings::default();
    settings.concurrency = 1;
    let engine = Engine::start_on_disk(
        cluster.settings(1).clone(),
        None,
        Counters(Shared(gated.clone()), settings),
        Vec::new(),
    )
    .unwrap();
    let groups: Vec<_> = (1..=20).map(|group| engine.group(GroupId(group)).unwrap()).collect();
    assert!(groups.iter().all(|group| count(group) == 0));
    let (closed, mut sleeping) = (gated.gate.write().unwrap(), Vec::new());
    for (round, sleeper) in (1..).zip(&groups[4..]) {
        let began = std::time::Instant::now();
        // On each core, one write comes before the sleeper's and one after it.
        let mut writes: Vec<_> = groups[..2].iter().map(|group| submit(group, b"#k")).collect();
        sleeping.push(submit(sleeper, b"#sleep"));
        writes.extend(groups[2..4].iter().map(|group| submit(group, b"#k")));
        let writer = std::thread::spawn(move || {
            assert!(writes.into_iter().all(|write| number(&block_on(write).unwrap()) == round));
            println!("writes beside sleeper {round} took {:?}", began.elapsed());
        });
        until("the other groups", || writer.is_finished());
        writer.join().unwrap();
    }
    until("all sleep", || gated.sleepers.load(Ordering::Relaxed) == 16);
    assert_eq!(count(&groups[0]), 16);
    drop(closed);
    assert!(sleeping.into_iter().all(|write| block_on(write).is_ok()));
    engine.shutdown().unwrap();
    assert_eq!(Arc::strong_count(&gated), 1, "the machine is dropped with the engine");
}

/// The threads that it starts then would all share the processor of a pinned core.
#[test]
fn lazily_opened_store_does_not_open_on_core_thread() {
    let (mut cluster, gated) = (Cluster::new(1, 2, 2), Arc::new(Gated::default()));
    let machine = Counters(Shared(gated.clone()), DiskSettings::default());
    let engine = Engine::start_on_disk(cluster.settings(1).clone(), None, machine, Vec::new()).unwrap();
    assert_eq!(gated.first_caller.get(), Some(&std::thread::current().id()));
    engine.shutdown().unwrap();
}

/// Its unsynced writes stay in the process, so `kill -9` loses them.
pub(crate) struct Fjall(fjall::Database, fjall::Keyspace);

impl Fjall {
    pub(crate) fn open(dir: &Path) -> Fjall {
        let db = fjall::Database::builder(dir).open().unwrap();
        let rows = db.keyspace("rows", Default::default).unwrap();
        Fjall(db, rows)
    }
}

impl Backend for Fjall {
    fn scan(&self, prefix: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
        self.1
            .prefix(prefix)
            .map(|pair| pair.into_inner().unwrap())
            .map(|(key, value)| (key.to_vec(), value.to_vec()))
            .collect()
    }

    fn write(&self, writes: Vec<RecordWrite>) -> DiskResult<()> {
        let mut batch = self.0.batch().durability(None);
        for (key, value) in writes {
            match value {
                Some(value) => batch.insert(&self.1, key, value),
                None => batch.remove(&self.1, key),
            }
        }
        Ok(batch.commit()?)
    }

    fn sync(&self) -> DiskResult<()> {
        Ok(self.0.persist(fjall::PersistMode::SyncData)?)
    }
}

const GROUPS: usize = 4;
/// Set in the process that is killed.
const VICTIM_DIR: &str = "LOGDRIVE_TEST_VICTIM_DIR";

/// Prints each group's count at the start, and after every write. It ends when nobody reads that.
fn write_until_killed(dir: &Path) -> ! {
    let mut settings = single_node(dir, GROUPS as u64);
    settings.core.snapshots.keep_trailing_entries = 0;
    let store = Fjall::open(&dir.join("store"));
    let mut disk = DiskSettings::default();
    disk.sync_interval = ms(10);
    let engine = Engine::start_on_disk(settings, None, Counters(store, disk), Vec::new()).unwrap();
    let groups: [_; GROUPS] = std::array::from_fn(|n| engine.group(GroupId(n as u64 + 1)).unwrap());
    let mut counts = groups.each_ref().map(count);
    loop {
        println!("\ncounts {counts:?}");
        counts = groups
            .each_ref()
            .map(|group| submit(group, b"#k"))
            .map(|write| number(&block_on(write).unwrap()));
    }
}

#[test]
#[ignore = "long"]
fn after_kill_9_no_entry_is_applied_twice_or_left_out() {
    if let Some(dir) = std::env::var_os(VICTIM_DIR) {
        write_until_killed(Path::new(&dir));
    }
    let dir = temp_dir();
    let mut known = [0; GROUPS];
    for writes in [60, 1, 23, 90, 7, 41, 2, 1] {
        let mut victim = test_command("disk::threads::after_kill_9_no_entry_is_applied_twice_or_left_out")
            .env(VICTIM_DIR, dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(victim.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut lines = lines
            .filter_map(|line| serde_json::from_str::<[u64; GROUPS]>(line.strip_prefix("counts ")?).ok());
        let mut reports: Vec<_> = lines.by_ref().take(writes).collect();
        // This only varies where the signal lands.
        std::thread::sleep(ms(writes as u64) / 20);
        victim.kill().unwrap();
        victim.wait().unwrap();
        reports.extend(lines);
        assert!(reports.len() >= writes, "the node ended by itself");
        for (n, counts) in reports.into_iter().enumerate() {
            // One write per group was in flight at the kill.
            let follows = |(count, known): (&u64, u64)| *count == known + 1 || (n == 0 && *count == known);
            assert!(counts.iter().zip(known).all(follows), "{counts:?} after {known:?}");
            known = counts;
        }
    }
}
