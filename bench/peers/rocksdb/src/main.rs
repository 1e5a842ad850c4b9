//! RocksDB under the load of `figures --overwrites` in `engine/store/examples`: the same rows, memory and syncs.
//!
//! It gets a write buffer like the store's, which merges the rows that every commit repeats and sorts the others. It runs no commands,
//! so its figures lack that cost.

mod database;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Parser;

use self::database::Database;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const VALUE_BYTES: usize = 128;
/// Values are slices of this much noise, so they do not compress.
const NOISE_BYTES: u64 = 1 << 20;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const TTL_MS: u64 = 3_600_000;
/// What the store counts for a row in its buffer, beside the key and the value.
const ROW_OVERHEAD_BYTES: usize = 32;
/// The check reads about this many keys.
const CHECKED_KEYS: u64 = 10_000;

// The sections of a group's rows.
const HEADS: u8 = 0;
const EXPIRIES: u8 = 2;

/// Overwrites random keys in RocksDB, and prints one line of JSON. Exits with 2 if the data check fails.
#[derive(Parser)]
struct Args {
    /// The database's directory, which must not exist. It is left behind.
    #[arg(long)]
    dir: String,
    /// The number of groups.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(1..=16_384))]
    groups: u64,
    /// The number of keys, which are all written first.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=1 << 30))]
    keys: u64,
    /// The memory for memtables and the block cache.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(4..))]
    memory_mib: u32,
    /// The duration of the measurement.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Give each write an expiry time, which moves the key's row in the expiry index.
    #[arg(long)]
    ttl: bool,
    /// Do not read a key before writing it, as if a cache knew all keys.
    #[arg(long)]
    blind: bool,
    /// Further options for RocksDB, such as `level0_file_num_compaction_trigger=4`.
    #[arg(long, default_value = "")]
    options: String,
}

struct Load<'a> {
    args: &'a Args,
    db: Database,
    noise: Vec<u8>,
    buffer: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    buffer_bytes: usize,
    /// By key: the time of its last write.
    written_at: Vec<Option<u32>>,
    writes: u64,
}

impl Load<'_> {
    /// The key of a row that belongs to the key `id`.
    fn row_key(&self, id: u64, section: u8, time: &[u8]) -> Vec<u8> {
        let (group, key) = (1 + id % self.args.groups, u128::from(mix(id)) << 64 | u128::from(id));
        let order = (mix(!id) as u32).to_be_bytes();
        [&[2][..], &group.to_be_bytes(), &[0; 8], &[section], time, &order, &[16], &key.to_be_bytes()]
            .concat()
    }

    fn head(&self, id: u64, time: u32) -> Vec<u8> {
        let value = &self.noise[(mix(id) % NOISE_BYTES) as usize..][..VALUE_BYTES];
        if self.args.ttl { [&[0x10][..], &expiry(time), value].concat() } else { [&[0][..], value].concat() }
    }

    fn set(&mut self, id: u64) -> Result<()> {
        self.writes += 1;
        let (key, time) = (self.row_key(id, HEADS, &[]), (self.writes / 100) as u32);
        let before = self.written_at[id as usize].replace(time);
        if !self.args.blind
            && !self.buffer.contains_key(&key)
            && self.db.get(&key)?.is_some() != before.is_some()
        {
            return Err(format!("key {id} is wrongly present or absent").into());
        }
        self.put(key, Some(self.head(id, time)));
        if self.args.ttl {
            before.into_iter().for_each(|before| self.put(self.row_key(id, EXPIRIES, &expiry(before)), None));
            self.put(self.row_key(id, EXPIRIES, &expiry(time)), Some(Vec::new()));
        }
        if self.buffer_bytes >= memtable_bytes(self.args) / 8 { self.write_buffer() } else { Ok(()) }
    }

    fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.buffer_bytes += key.len() + value.as_ref().map_or(0, Vec::len) + ROW_OVERHEAD_BYTES;
        self.buffer.insert(key, value);
    }

    /// Each batch also has the summary and the record of each group.
    fn write_buffer(&mut self) -> Result<()> {
        let numbers = [self.writes; 7].map(u64::to_be_bytes).concat();
        for group in (1..=self.args.groups).map(u64::to_be_bytes) {
            self.put([&[1][..], &group].concat(), Some(numbers[..49].to_vec()));
            self.put([&[3, 0, 0][..], &group, &[0]].concat(), Some(numbers[..40].to_vec()));
        }
        self.db.write(self.buffer.iter().map(|(key, value)| (&key[..], value.as_deref())))?;
        (self.buffer, self.buffer_bytes) = (BTreeMap::new(), 0);
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        self.write_buffer().and_then(|()| self.db.sync())
    }

    /// Whether a sample of the keys have their last values and expiry rows.
    fn check(&self) -> Result<bool> {
        for id in (0..self.args.keys).step_by(self.args.keys.div_ceil(CHECKED_KEYS) as usize) {
            let time = self.written_at[id as usize].unwrap_or(0);
            if self.db.get(&self.row_key(id, HEADS, &[]))? != Some(self.head(id, time))
                || self.db.get(&self.row_key(id, EXPIRIES, &expiry(time)))?.is_some() != self.args.ttl
            {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

fn main() -> Result<()> {
    let args = &Args::parse();
    let mut load = Load {
        args,
        db: Database::open(&args.dir, &(database::options(memtable_bytes(args)) + &args.options))?,
        noise: (0..NOISE_BYTES + VALUE_BYTES as u64).map(|n| mix(n) as u8).collect(),
        buffer: BTreeMap::new(),
        buffer_bytes: 0,
        written_at: vec![None; args.keys as usize],
        writes: 0,
    };
    (0..args.keys).try_for_each(|id| load.set(id))?;
    load.sync()?;
    let (before, started, mut done) = (usage()?, Instant::now(), 0);
    let mut synced = started;
    while started.elapsed().as_secs() < args.seconds.into() {
        (done..done + 256).try_for_each(|n| load.set(mix(n) % args.keys))?;
        done += 256;
        if synced.elapsed() >= SYNC_INTERVAL {
            load.sync()?;
            synced = Instant::now();
        }
    }
    let (after, seconds, done) = (usage()?, started.elapsed().as_secs_f64(), done as f64);
    load.sync()?;
    let is_ok = load.check()?;
    println!(
        r#"{{"overwrites_per_s":{:.0},"cpu_seconds_per_million":{:.1},"bytes_per_overwrite":{:.0},"check":{{"ok":{is_ok}}}}}"#,
        done / seconds,
        (after.0 - before.0) * 1e6 / done,
        (after.1 - before.1) / done
    );
    std::process::exit(if is_ok { 0 } else { 2 })
}

fn memtable_bytes(args: &Args) -> usize {
    ((args.memory_mib as usize) << 20) / 10
}

fn expiry(written_at: u32) -> [u8; 8] {
    (u64::from(written_at) + TTL_MS).to_be_bytes()
}

/// The CPU seconds of the process, and the bytes that it has written.
fn usage() -> Result<(f64, f64)> {
    let (stat, io) = (std::fs::read_to_string("/proc/self/stat")?, std::fs::read_to_string("/proc/self/io")?);
    let ticks: f64 = stat.split(' ').skip(13).take(2).flat_map(str::parse::<f64>).sum();
    let written = io.split_whitespace().skip_while(|word| *word != "wchar:").nth(1);
    Ok((ticks / 100.0, written.ok_or("/proc/self/io has no wchar")?.parse()?))
}

fn mix(n: u64) -> u64 {
    (0..3).fold(!n, |z, _| z.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29))
}
