//! The load of `store`, for any store of ordered rows. `bench/peers/rocksdb` compiles this file too, so it needs no crate.

use std::time::{Duration, Instant};

pub(crate) type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;
pub(crate) type Row = (Vec<u8>, Vec<u8>);

const BATCH_ROWS: u64 = 256;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// As in YCSB.
const SCAN_ROWS_MAX: u64 = 100;

pub(crate) trait OrderedRows: Sized {
    fn open(directory: &str, memory_bytes: u64) -> Result<Self>;
    /// Atomically, and without a sync. The rows of a load are new and ascend.
    fn write(&mut self, rows: Vec<Row>, is_load: bool) -> Result<()>;
    fn sync(&mut self) -> Result<()>;
    fn get(&mut self, key: &[u8]) -> Result<Vec<u8>>;
    fn scan(&mut self, from: &[u8], limit: usize) -> Result<Vec<Row>>;
}

struct Load<S> {
    store: S,
    /// By row: how often it was overwritten.
    versions: Vec<u8>,
    value_bytes: usize,
    draws: u64,
    wrong: u64,
}

/// Runs all phases on one thread, in the current directory, and returns a line of JSON.
pub(crate) fn run<S: OrderedRows>(words: &[String]) -> Result<String> {
    let numbers = Vec::from_iter(words.iter().map_while(|word| word.parse::<u64>().ok()));
    let [rows @ (1..), value_bytes @ (8..), memory_bytes, warmup_ms, measured_ms] = numbers[..] else {
        return Err("this program is run by `logdrive-bench store`".into());
    };
    let (store, versions) = (S::open("store", memory_bytes)?, vec![0; rows as usize]);
    let mut load = Load { store, versions, value_bytes: value_bytes as usize, draws: 0, wrong: 0 };
    let mut numbers = 0..rows;
    let mut phases = vec![load.measure("load", u64::MAX, |load| {
        let batch = Vec::from_iter(numbers.by_ref().take(BATCH_ROWS as usize).map(|number| load.row(number)));
        let count = batch.len() as u64;
        if count == 0 { Ok(0) } else { load.store.write(batch, true).map(|()| count) }
    })?];
    let steps = [Load::overwrite, Load::read, Load::scan];
    for (name, step) in ["overwrites", "reads", "scans"].into_iter().zip(steps) {
        load.measure(name, warmup_ms, step)?;
        phases.push(load.measure(name, measured_ms, step)?);
    }
    let (phases, wrong, ok) = (phases.join(","), load.wrong, load.wrong == 0);
    Ok(format!(r#"{{{phases},"check":{{"ok":{ok},"message":"{wrong} wrong rows"}}}}"#))
}

impl<S: OrderedRows> Load<S> {
    /// Repeats a step, which returns its number of operations, until it has none or the time is over.
    #[allow(clippy::disallowed_methods, reason = "a benchmark measures time")]
    fn measure(
        &mut self,
        name: &str,
        millis: u64,
        mut step: impl FnMut(&mut Self) -> Result<u64>,
    ) -> Result<String> {
        let (before, start, mut synced, mut done) = (usage()?, Instant::now(), Duration::ZERO, 0.0);
        while let count @ 1.. = step(self)? {
            done += count as f64;
            let elapsed = start.elapsed();
            if elapsed.as_millis() >= millis.into() {
                break;
            } else if elapsed >= synced + SYNC_INTERVAL {
                self.store.sync()?;
                synced = start.elapsed();
            }
        }
        self.store.sync()?;
        let (after, rate) = (usage()?, done / start.elapsed().as_secs_f64());
        let [cpu, read, written] = [0, 1, 2].map(|at| (after[at] - before[at]) / done);
        Ok(format!(
            r#""{name}":{{"per_s":{rate},"cpu_us":{cpu},"read_bytes":{read},"written_bytes":{written}}}"#
        ))
    }

    fn overwrite(&mut self) -> Result<u64> {
        let batch = Vec::from_iter((0..BATCH_ROWS).map(|_| {
            let number = self.draw();
            self.versions[number as usize] = self.versions[number as usize].wrapping_add(1);
            self.row(number)
        }));
        self.store.write(batch, false).map(|()| BATCH_ROWS)
    }

    fn read(&mut self) -> Result<u64> {
        let number = self.draw();
        let value = self.store.get(&self.key(number))?;
        self.check(number, &value);
        Ok(1)
    }

    fn scan(&mut self) -> Result<u64> {
        let first = self.draw();
        let limit = (1 + mix(!self.draws) % SCAN_ROWS_MAX).min(self.versions.len() as u64 - first);
        let rows = self.store.scan(&self.key(first), limit as usize)?;
        self.wrong += limit.abs_diff(rows.len() as u64);
        (first..first + limit).zip(rows).for_each(|(number, (_, value))| self.check(number, &value));
        Ok(1)
    }

    fn draw(&mut self) -> u64 {
        self.draws += 1;
        mix(self.draws) % self.versions.len() as u64
    }

    /// Like the keys of load R, but evenly spaced.
    fn key(&self, number: u64) -> Vec<u8> {
        format!("user{:020}", number * (u64::MAX / self.versions.len() as u64)).into()
    }

    /// Word `at` of a row's latest value.
    fn word(&self, number: u64, at: usize) -> [u8; 8] {
        mix(number << 32 | u64::from(self.versions[number as usize]) << 24 | at as u64).to_le_bytes()
    }

    fn row(&self, number: u64) -> Row {
        let mut value = Vec::from_iter((0..self.value_bytes.div_ceil(8)).map(|at| self.word(number, at)))
            .into_flattened();
        value.truncate(self.value_bytes);
        (self.key(number), value)
    }

    fn check(&mut self, number: u64, value: &[u8]) {
        self.wrong += u64::from(value.len() != self.value_bytes || !value.starts_with(&self.word(number, 0)));
    }
}

/// This process's CPU time in microseconds, and the bytes that it has read from disks and written to them.
fn usage() -> Result<[f64; 3]> {
    let (stat, io) = (std::fs::read_to_string("/proc/self/stat")?, std::fs::read_to_string("/proc/self/io")?);
    let ticks: f64 = stat.split(' ').skip(13).take(2).flat_map(str::parse::<f64>).sum();
    let field = |name| io.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().parse();
    Ok([ticks * 1e4, field("read_bytes: ")?, field("write_bytes: ")?])
}

fn mix(n: u64) -> u64 {
    (0..3).fold(!n, |z, _| z.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29))
}
