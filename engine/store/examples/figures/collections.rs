//! Point commands on large collections, and expiry after many refreshed keys. The store runs without Raft, in 16 MiB.

use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use logdrive::api::{ApplyEntry, DiskMachine, DiskResult, Replies};
use logdrive::kv::{AnyCommand, AnyQuery, Condition, Expiry, Operation};
use logdrive_shard::{GroupId, LogIndex};
use logdrive_store::{KvGroup, KvStore, Options};

/// The commands per figure, which alternate between two collections.
const COMMANDS: u64 = 400;
/// The elements that one entry adds.
const BATCH: u64 = 10_000;

/// `K` is the number of a collection, and `N` that of an element.
const FILLS: [(Operation, &str, &str); 3] =
    [(Operation::HSet, "hK", "mN N"), (Operation::RPush, "lK", "mN"), (Operation::ZAdd, "zK", "N mN")];
const POINTS: [(Operation, &str); 6] = [
    (Operation::HGet, "hK mN"),
    (Operation::HSet, "hK mN v"),
    (Operation::LIndex, "lK N"),
    (Operation::RPopLPush, "lK lK"),
    (Operation::ZRank, "zK mN"),
    (Operation::ZIncrBy, "zK N mN"),
];

struct Group {
    store: KvStore,
    handle: KvGroup,
    index: u64,
}

impl Group {
    /// Commits the commands together. An entry's index is also its time.
    fn apply(&mut self, commands: &[AnyCommand<'_>]) -> DiskResult<()> {
        for command in commands {
            let mut payload = Vec::new();
            command.encode_timed(&mut payload);
            self.index += 1;
            let at = self.store.time_at(&payload).ok_or("the command has no time")?;
            payload[at..at + 8].copy_from_slice(&self.index.to_le_bytes());
            let entry =
                ApplyEntry { slot: 0, group: GroupId(1), index: LogIndex(self.index), payload: &payload };
            self.store.apply(&mut self.handle, &[entry], &mut Replies::default())?;
        }
        self.store.commit(&mut [&mut self.handle], &[])
    }

    fn call(&mut self, operation: Operation, line: &str) -> DiskResult<()> {
        let arguments = &line.split_whitespace().map(str::as_bytes).collect::<Vec<_>>();
        if operation.is_write() {
            return self.apply(&[AnyCommand::Call { operation, arguments }]);
        }
        let mut request = Vec::new();
        AnyQuery::Call { operation, arguments }.encode(&mut request);
        self.store.query(&self.handle, &request, &mut Vec::new())
    }

    fn set(&mut self, keys: Range<u64>, millis: i64) -> DiskResult<()> {
        let keys: Vec<_> = keys.map(u64::to_be_bytes).collect();
        let (condition, expiry) = (Condition::Always, Expiry::After(millis));
        let sets =
            keys.iter().map(|key| AnyCommand::SetFor { key, value: b"v", condition, get: false, expiry });
        self.apply(&sets.collect::<Vec<_>>())
    }

    /// Prints the median time of `command`.
    fn measure(&mut self, name: &str, command: impl Fn(&mut Group, u64) -> DiskResult<()>) -> DiskResult<()> {
        self.store.sync()?;
        let time = |n| {
            let started = Instant::now();
            command(self, n).map(|()| started.elapsed())
        };
        let mut times = (0..COMMANDS).map(time).collect::<DiskResult<Vec<_>>>()?;
        times.sort();
        print!("  {name} {} µs", times[times.len() / 2].as_micros());
        Ok(())
    }
}

fn line(template: &str, collection: u64, element: u64) -> String {
    template.replace('K', &collection.to_string()).replace('N', &element.to_string()) + " "
}

pub(crate) fn run(dir: &Path, elements: u64, level: u16) -> DiskResult<()> {
    let mut options = Options::new(dir.join("store"));
    options.memory_bytes = 16 << 20;
    let store = KvStore::new(options);
    store.set_level(level);
    let mut group = Group { handle: store.open(GroupId(1))?, store, index: 0 };
    for ((operation, key, template), collection) in FILLS.into_iter().flat_map(|fill| [(fill, 0), (fill, 1)])
    {
        for start in (0..elements).step_by(BATCH as usize) {
            let items: String = (start..elements.min(start + BATCH)).map(|n| line(template, 0, n)).collect();
            group.call(operation, &(line(key, collection, 0) + &items))?;
        }
    }
    print!("{elements:>8} elements:");
    for (operation, template) in POINTS {
        let element = |n: u64| n.wrapping_mul(0x9E37_79B9) % elements;
        group.measure(operation.name(), |group, n| {
            group.call(operation, &line(template, n % 2, element(n)))
        })?;
    }
    for millis in [1 << 30, 1 << 31] {
        (0..elements)
            .step_by(BATCH as usize)
            .try_for_each(|start| group.set(start..elements.min(start + BATCH), millis))?;
    }
    // The first key expires with the second entry, which sets a key that stays.
    group.measure("expiry", |group, _| {
        group.set(elements..elements + 1, 1).and_then(|()| group.set(0..1, 1 << 31))
    })?;
    println!();
    Ok(())
}
