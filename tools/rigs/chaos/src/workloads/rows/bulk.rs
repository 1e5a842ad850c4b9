//! The bulk of a database: rows that are loaded in blocks, read and rewritten, and later mostly deleted. A row's number gives its
//! value, so no history is needed.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{PoisonError, RwLock};

use anyhow::{Result, ensure};
use fastrand::Rng;

use crate::client::{Client, text};
use crate::report::now;
use crate::workloads::ballast::noise;
use crate::workloads::linearizability::NEVER;
use crate::workloads::load::Workload;

/// All other workloads stay below this key.
pub(super) const FIRST_KEY: &str = "~";
const VALUE_BYTES: usize = 1000;

pub(crate) struct Bulk {
    block_rows: u64,
    /// A block is locked for writing while it changes.
    blocks: Vec<RwLock<Block>>,
    slowest_ns: AtomicU64,
}

/// When its two changes were done.
#[derive(Clone, Copy)]
struct Block {
    loaded: u64,
    thinned: u64,
}

impl Bulk {
    pub(crate) const BLOCKS: usize = 100;

    pub(crate) fn new(bytes: u64) -> Bulk {
        let block = |_| RwLock::new(Block { loaded: NEVER, thinned: NEVER });
        let block_rows = bytes / (VALUE_BYTES * Bulk::BLOCKS) as u64;
        Bulk { block_rows, blocks: (0..Bulk::BLOCKS).map(block).collect(), slowest_ns: AtomicU64::new(0) }
    }

    pub(crate) fn load(&self, client: &Client, at: usize) -> Result<()> {
        let mut block = self.blocks[at].write().unwrap_or_else(PoisonError::into_inner);
        let rows = || self.rows(at).map(|row| (key(row), value(row)));
        client.persist("a load", || client.rows(async |remote| remote.load(rows()).await))?;
        block.loaded = now();
        Ok(())
    }

    /// Deletes four fifths of a block as a span, and every second of the other rows by itself.
    pub(crate) fn thin(&self, client: &Client, at: usize) -> Result<()> {
        let mut block = self.blocks[at].write().unwrap_or_else(PoisonError::into_inner);
        let Range { start, end } = self.rows(at);
        let cut = start + self.block_rows / 5;
        client.persist("a delete", || {
            client.rows(async |remote| {
                remote.delete_span(key(cut), Some(key(end).as_bytes())).finish().await?;
                let deletes = (start..cut).filter(|row| !self.stays(*row)).map(|row| (key(row), "delete"));
                remote.write_each(deletes).await.into_iter().try_for_each(|outcome| outcome.map(drop))
            })
        })?;
        block.thinned = now();
        Ok(())
    }

    /// Copies all rows of a cluster at rest, also those of the other workloads. Returns their number.
    pub(crate) fn copy(&self, from: &Client, to: &Client) -> Result<usize> {
        let ends = (0..=Bulk::BLOCKS).map(|at| key(self.rows(at).start));
        let (mut start, mut count) = (String::new(), 0);
        for end in ends {
            let rows = from.persist(&start, || from.scan(&start, &end))?;
            to.persist(&start, || to.rows(async |remote| remote.load(rows.clone()).await))?;
            (start, count) = (end, count + rows.len());
        }
        Ok(count)
    }

    /// Reads any row, or writes one again that is never deleted. It sends nothing to a block that is changing.
    pub(crate) fn request(&self, client: &mut Client) -> Result<()> {
        let (at, begun) = (client.rng.usize(..Bulk::BLOCKS), now());
        let Ok(block) = self.blocks[at].try_read() else { return Ok(()) };
        let staying = self.rows(at).start + 2 * client.rng.u64(..self.block_rows / 10);
        let choice = client.rng.u32(..4);
        let row = if choice == 0 { client.rng.u64(self.rows(at)) } else { staying };
        let expected = self.has(*block, row, NEVER).then(|| value(row));
        match expected {
            Some(value) if choice > 1 => _ = client.write(&key(row), &format!("put {value}")),
            _ => {
                if let Ok(found) = client.rows(async |remote| Ok(remote.get(key(row)).await?.map(text))) {
                    ensure!(found == expected, "{} has {found:?}, and not {expected:?}", key(row));
                }
            }
        }
        self.slowest_ns.fetch_max(now() - begun, Ordering::Relaxed);
        Ok(())
    }

    /// The time of the slowest request since the last call.
    pub(crate) fn take_slowest_ns(&self) -> u64 {
        self.slowest_ns.swap(0, Ordering::Relaxed)
    }

    /// The cluster must have exactly the rows of that time. Returns their number.
    pub(crate) fn audit(&self, client: &Client, time: u64) -> Result<usize> {
        let mut count = 0;
        for (at, block) in self.blocks.iter().enumerate() {
            let (block, rows) = (*block.read().unwrap_or_else(PoisonError::into_inner), self.rows(at));
            let (from, end) = (key(rows.start), key(rows.end));
            let mut found = client.persist(&from, || client.scan(&from, &end))?.into_iter();
            count += found.len();
            for row in rows.filter(|row| self.has(block, *row, time)) {
                let next = found.next();
                ensure!(
                    next == Some((key(row), value(row))),
                    "in place of {}, a scan has {next:?}",
                    key(row)
                );
            }
            let extra = found.next();
            ensure!(extra.is_none(), "a scan has {extra:?}, which should not be there");
        }
        Ok(count)
    }

    fn rows(&self, at: usize) -> Range<u64> {
        at as u64 * self.block_rows..(at as u64 + 1) * self.block_rows
    }

    fn has(&self, block: Block, row: u64, time: u64) -> bool {
        block.loaded < time && (time <= block.thinned || self.stays(row))
    }

    fn stays(&self, row: u64) -> bool {
        row % self.block_rows < self.block_rows / 5 && row.is_multiple_of(2)
    }
}

impl Workload for Bulk {
    fn name(&self) -> &'static str {
        "bulk"
    }

    fn pace(&self) -> (usize, u64) {
        (2, 4)
    }

    fn prepare(&self, client: &mut Client) -> Result<()> {
        client.persist(FIRST_KEY, || client.rows(async |remote| remote.split_at([FIRST_KEY]).await))
    }

    fn step(&self, client: &mut Client, _: usize) -> Result<()> {
        self.request(client)
    }

    fn check(&self, client: &mut Client) -> Result<()> {
        self.audit(client, NEVER).map(drop)
    }

    /// No block changes during a backup.
    fn check_restored(&self, client: &mut Client, during: &Range<u64>) -> Result<usize> {
        self.audit(client, during.start)
    }
}

fn key(row: u64) -> String {
    format!("{FIRST_KEY}bulk-{row:010}")
}

fn value(row: u64) -> String {
    noise(&mut Rng::with_seed(row), VALUE_BYTES)
}
