//! Memory-mapped files.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;

use memmap2::Mmap;

/// A file mapped for reading.
#[derive(Clone)]
pub(super) struct MappedFile {
    /// `None` for an empty file, which cannot be mapped.
    map: Option<Arc<Mmap>>,
}

impl MappedFile {
    pub(super) fn open(path: &Path) -> io::Result<MappedFile> {
        let file = File::open(path)?;
        if file.metadata()?.len() == 0 {
            return Ok(MappedFile { map: None });
        }
        // SAFETY: the map is read-only and its bytes are only parsed. A concurrent change makes parsing fail.
        // A concurrent truncation kills this process, as the module documents.
        let map = unsafe { Mmap::map(&file)? };
        Ok(MappedFile { map: Some(Arc::new(map)) })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.map.as_deref().map_or(&[], |map| map)
    }
}

/// Whether a process holds the directory's lock.
pub fn in_use(directory: &Path) -> bool {
    let Ok(file) = File::open(directory.join(crate::ring::LOCK_FILE)) else { return false };
    let shared = rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared);
    matches!(shared, Err(rustix::io::Errno::WOULDBLOCK))
}
