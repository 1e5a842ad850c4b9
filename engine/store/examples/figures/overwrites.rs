//! The cost of replacing a random key, without Raft. It includes the store's own threads. `bench/peers/rocksdb` has the same load.

use std::path::Path;
use std::time::{Duration, Instant};

use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, Replies};
use logdrive::kv::{AnyCommand, Condition, Expiry};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvGroup, KvStore};

use crate::workload::Workload;

/// The entries in a commit. Each gets a call of its own, as with many groups on a node.
const COMMIT_ENTRIES: u64 = 256;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const TTL_MS: i64 = 3_600_000;

struct Load<'a> {
    workload: &'a Workload,
    store: KvStore,
    groups: Vec<KvGroup>,
    expiry: Expiry,
    /// The number of entries. A hundred of them take a millisecond.
    index: u64,
}

impl Load<'_> {
    fn commit(&mut self, ids: impl Iterator<Item = u64>) -> DiskResult<()> {
        let (mut payload, mut replies, mut records) = (Vec::new(), Replies::default(), Vec::new());
        let mut is_touched = vec![false; self.groups.len()];
        for (group, key, value) in ids.map(|id| self.workload.key_and_value(id)) {
            let (slot, condition) = (group as usize - 1, Condition::Always);
            self.index += 1;
            payload.clear();
            AnyCommand::SetFor { key: &key, value, condition, get: false, expiry: self.expiry }
                .encode_timed(&mut payload);
            let at = self.store.time_at(&payload).ok_or("the command has no time")?;
            payload[at..at + 8].copy_from_slice(&(self.index / 100).to_le_bytes());
            let entry =
                ApplyEntry { slot: 0, group: GroupId(group), index: LogIndex(self.index), payload: &payload };
            self.store.apply(&mut self.groups[slot], &[entry], &mut replies)?;
            is_touched[slot] = true;
            let record = [self.index; 5].map(u64::to_le_bytes).as_flattened().to_vec();
            records.push(([&[0, 0][..], &group.to_be_bytes(), &[0]].concat(), Some(record)));
        }
        let touched = self.groups.iter_mut().zip(is_touched).filter(|(_, is_touched)| *is_touched);
        self.store.commit(&mut touched.map(|(group, _)| group).collect::<Vec<_>>(), &records)
    }
}

pub(crate) fn run(dir: &Path, workload: &Workload, has_ttl: bool) -> DiskResult<()> {
    let (args, mut options) = (&workload.args, workload.options());
    options.dir = dir.join("store");
    let store = KvStore::new(options);
    let groups = (1..=args.groups).map(|group| store.open(GroupId(group))).collect::<DiskResult<_>>()?;
    let expiry = if has_ttl { Expiry::After(TTL_MS) } else { Expiry::Never };
    let mut load = Load { workload, store, groups, expiry, index: 0 };
    for first in (0..args.keys).step_by(COMMIT_ENTRIES as usize) {
        load.commit(first..args.keys.min(first + COMMIT_ENTRIES))?;
    }
    load.store.sync()?;
    let (before, started, mut done) = (usage()?, Instant::now(), 0);
    let (mut synced, mut slowest) = (started, Duration::ZERO);
    while started.elapsed().as_secs() < args.seconds.into() {
        let began = Instant::now();
        load.commit((done..done + COMMIT_ENTRIES).map(|n| workload.random_id(n)))?;
        (done, slowest) = (done + COMMIT_ENTRIES, slowest.max(began.elapsed()));
        if synced.elapsed() >= SYNC_INTERVAL {
            load.store.sync()?;
            synced = Instant::now();
        }
    }
    let (after, done) = (usage()?, done as f64);
    println!(
        "{} TTL: {:.0} overwrites/s, each with {:.1} µs of CPU and {:.0} bytes written; slowest commit {} ms",
        if has_ttl { "with" } else { "without" },
        done / started.elapsed().as_secs_f64(),
        (after.0 - before.0) * 1e6 / done,
        (after.1 - before.1) / done,
        slowest.as_millis()
    );
    Ok(())
}

/// The CPU seconds of the process, and the bytes that it has written.
fn usage() -> DiskResult<(f64, f64)> {
    let io = std::fs::read_to_string("/proc/self/io")?;
    let written = io.split_whitespace().skip_while(|word| *word != "wchar:").nth(1);
    Ok((crate::cpu_seconds(), written.ok_or("/proc/self/io has no wchar")?.parse()?))
}
