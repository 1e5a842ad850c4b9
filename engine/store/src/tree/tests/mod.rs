//! A tree of ordered rows without its threads. The tests run its background work themselves, step by step.

mod costs;
mod cursors;
mod model;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use logdrive::api::RecordWrite;
use logdrive_shard::Random;
use tempfile::TempDir;

use super::Tree;
use super::compaction::Progress;
use super::memtables::divide;
use crate::Options;
use crate::keys::{RECORDS, SPACES, Span};
use crate::options::ORDERED_FORMAT;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const RECORD: [u8; 12] = [RECORDS; 12];

/// In memory if possible, because these tests sync thousands of times.
fn scratch() -> TempDir {
    tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap()
}

/// A memtable has about 400 KiB.
fn options(dir: &Path) -> Options {
    Options { memory_bytes: 0, reserve_bytes: Some(0), format: ORDERED_FORMAT, ..Options::new(dir) }
}

fn open(dir: &TempDir) -> Tree {
    Tree::without_threads(&options(dir.path())).unwrap()
}

fn key(space: u64, n: u64) -> Vec<u8> {
    [&[SPACES][..], &space.to_be_bytes(), &[0], &n.to_be_bytes()].concat()
}

fn span(space: u64, from: u64, end: u64) -> Span {
    key(space, from)..key(space, end)
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut random = Random::new(seed);
    Vec::from_iter((0..len / 8).map(|_| random.next_u64().to_le_bytes())).into_flattened()
}

/// Leaves at most one sealed memtable, so that the next write does not wait for a thread.
fn write(tree: &Tree, rows: &[RecordWrite], is_load: bool) {
    let parts = divide(rows.iter().map(|(key, value)| (&key[..], value.as_deref())));
    let loaded_bytes = if is_load { parts.iter().map(|(_, run)| run.row_bytes()).sum() } else { 0 };
    tree.write_loaded(parts, loaded_bytes).unwrap();
    if tree.shared.memtables.sealed_count() > 1 {
        tree.shared.flush().unwrap();
    }
}

fn settle(tree: &Tree) {
    tree.shared.flush().unwrap();
    while tree.shared.compact().unwrap() == Progress::Stepped {}
}

fn read(tree: &Tree, keys: Span) -> Rows {
    tree.range(keys).map(Result::unwrap).collect()
}

fn files(path: &Path) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.to_owned()],
    }
}
