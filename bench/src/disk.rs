//! Opens a directory's disk, and does blocking I/O on it.

use std::path::Path;

use anyhow::{Context, Result, bail};
use logdrive_shard::Random;
use logdrive_wal::{
    Buffer, Completion, Disk, DiskBackend, Done, FileId, Op, OpenMode, RingDisk, RingOptions, Token,
};

use crate::directory::DataDir;
use crate::environment::{Environment, LogDisk};

/// Describes the machine and the directory's disk. Empties the directory.
pub(crate) fn environment(directory: &DataDir) -> Result<Environment> {
    let (_, log_disk) = open(directory.path(), DiskBackend::Auto)?;
    directory.clear()?;
    Ok(Environment::collect(directory.path(), &log_disk))
}

pub(crate) fn open(directory: &Path, backend: DiskBackend) -> Result<(RingDisk, LogDisk)> {
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create the directory {}", directory.display()))?;
    let disk = RingDisk::open_with(directory, RingOptions::default(), backend)
        .with_context(|| format!("cannot open the disk under {}", directory.display()))?;
    let facts = disk.facts();
    let log_disk = LogDisk { o_direct: facts.direct, durable: facts.durable, description: disk.describe() };
    Ok((disk, log_disk))
}

/// Runs one operation to completion. No other may be in flight.
pub(crate) fn call(disk: &mut RingDisk, op: Op) -> Result<Done> {
    disk.submit(Token(0), op);
    let mut completions = Vec::new();
    while completions.is_empty() {
        disk.wait(&mut completions);
    }
    let completion = completions.remove(0);
    if let Some(buffer) = completion.buffer {
        disk.recycle(buffer);
    }
    completion.result.context("disk I/O failed")
}

pub(crate) fn create_file(disk: &mut RingDisk, name: String) -> Result<FileId> {
    match call(disk, Op::Open { name, mode: OpenMode::CreateNew })? {
        Done::Opened { file, .. } => Ok(file),
        _ => bail!("the open returned no file"),
    }
}

pub(crate) fn random_buffer(disk: &mut RingDisk, len: usize, random: &mut Random) -> Buffer {
    let mut buffer = disk.buffer(len);
    for word in buffer.as_mut_slice().chunks_exact_mut(8) {
        word.copy_from_slice(&random.next_u64().to_le_bytes());
    }
    buffer
}

/// Returns the buffer of a successful write. A short write is an error.
pub(crate) fn written(completion: Completion, len: u32) -> Result<Buffer> {
    match completion.result.context("disk I/O failed")? {
        Done::Transferred(bytes) if bytes == len => {}
        other => bail!("a write of {len} bytes ended with {other:?}"),
    }
    completion.buffer.context("the write returned no buffer")
}
