//! Direct operations on a disk.

use logdrive_wal::{Completion, Disk, Done, FileId, Op, OpenMode, SimDisk, Token};

/// A directory on the disk of the build.
pub(crate) fn temp_dir() -> tempfile::TempDir {
    tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap()
}

/// Runs an operation, which must be the only one in flight.
pub(crate) fn perform(disk: &mut dyn Disk, op: Op) -> Completion {
    disk.submit(Token(77), op);
    let mut completions = Vec::new();
    while completions.is_empty() {
        disk.wait(&mut completions);
    }
    assert_eq!(completions.len(), 1);
    let completion = completions.pop().unwrap();
    assert_eq!(completion.token, Token(77));
    completion
}

pub(crate) fn create(disk: &mut dyn Disk, name: &str) -> FileId {
    match perform(disk, Op::Open { name: name.to_owned(), mode: OpenMode::CreateNew }).result {
        Ok(Done::Opened { file, .. }) => file,
        other => panic!("{other:?}"),
    }
}

/// Creates a durable file with this content.
pub(crate) fn put_file(disk: &mut SimDisk, name: String, bytes: &[u8]) {
    let file = create(disk, &name);
    let mut buffer = disk.buffer(bytes.len());
    buffer.as_mut_slice()[..bytes.len()].copy_from_slice(bytes);
    disk.submit(Token(2), Op::Write { file, offset: 0, buffer, len: bytes.len() as u32, durable: true });
    disk.submit(Token(3), Op::SyncDir);
    disk.wait(&mut Vec::new());
}
