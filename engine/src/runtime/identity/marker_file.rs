//! Keeps a node's [`CrashMarker`] in a mapped file. The page cache outlives the process, so marking a call takes no system call.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

use crate::core::CrashMarker;

const NAME: &str = "applying";
const BYTES: usize = CrashMarker::WORDS * size_of::<AtomicU64>();

struct Mapping(MmapRaw);

impl AsRef<[AtomicU64]> for Mapping {
    fn as_ref(&self) -> &[AtomicU64] {
        // SAFETY: the mapping begins at a page, has `BYTES` writable bytes, and lives as long as `self`. Any bits are a valid
        // `AtomicU64`. The directory is locked, so no other node changes or shortens the file.
        unsafe { std::slice::from_raw_parts(self.0.as_ptr().cast(), CrashMarker::WORDS) }
    }
}

/// Opens the marker of a locked data directory. A node that cannot create it runs without.
pub(crate) fn open(dir: &Path) -> CrashMarker {
    let path = dir.join(NAME);
    match map(&path) {
        Ok(mapping) => CrashMarker::open(Arc::new(mapping), program()),
        Err(error) => {
            tracing::warn!(
                file = %path.display(),
                %error,
                "cannot set up the file; until a later start can, this node will not find an entry that kills its process"
            );
            CrashMarker::default()
        }
    }
}

fn map(path: &Path) -> io::Result<Mapping> {
    let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path)?;
    allocate(&file)?;
    Ok(Mapping(MmapOptions::new().len(BYTES).map_raw(&file)?))
}

/// Gives the file all its blocks. On a full disk, a store into a page without one would end the process with SIGBUS.
fn allocate(file: &File) -> io::Result<()> {
    if file.metadata()?.len() == 0 {
        // Only file systems that copy on write know this flag.
        let _ = ioctl_getflags(file).and_then(|flags| ioctl_setflags(file, flags | IFlags::NOCOW));
    }
    // A copy of the directory may have holes, so all of the file is written each time.
    let mut bytes = vec![0; BYTES];
    let found = file.metadata()?.len().min(BYTES as u64) as usize;
    file.read_exact_at(&mut bytes[..found], 0)?;
    file.write_all_at(&bytes, 0)
}

/// A number that changes when the executable is replaced.
fn program() -> u64 {
    std::fs::metadata("/proc/self/exe")
        .map_or(0, |file| file.len().rotate_left(32) ^ file.mtime().cast_unsigned())
}
