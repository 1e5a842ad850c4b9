//! The file `last-boot`, in a node's directory on a drive and in its data directory.
//!
//! ```text
//! bytes  little-endian
//!     8  the boot
//!     4  its CRC32C
//!     8  the inode of the data directory that has booted
//!     4  the length of that directory's path, which follows
//!     4  the CRC32C of all of the above but the first checksum
//! ```
//!
//! A copy of a data directory has the same identity and links, so only its place tells it from the original. Release 0.1.3 reads and
//! overwrites the first two fields, which voids the rest. What is missing or damaged says nothing.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use logdrive_shard::bytes::Reader;

pub(crate) const LAST_BOOT: &str = "last-boot";

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LastBoot {
    pub(crate) boot: u64,
    pub(crate) owner: Option<Place>,
}

/// Where a data directory is. The number of its device may change with a reboot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    inode: u64,
}

impl LastBoot {
    /// A boot of the data directory `dir`.
    pub(crate) fn new(dir: &Path, boot: u64) -> LastBoot {
        let place = || Some(Place { path: dir.canonicalize().ok()?, inode: dir.metadata().ok()?.ino() });
        LastBoot { boot, owner: place() }
    }

    pub(crate) fn read(home: &Path) -> Option<LastBoot> {
        let bytes = std::fs::read(home.join(LAST_BOOT)).ok()?;
        let mut reader = Reader::new(&bytes);
        let (boot, _crc) = (reader.u64()?, reader.u32()?);
        let place = |(inode, path)| Place { inode, path: OsStr::from_bytes(path).into() };
        let readings =
            [reader.u64().zip(reader.prefixed()).map(place), None].map(|owner| LastBoot { boot, owner });
        readings.into_iter().find(|reading| bytes.starts_with(&reading.encode()))
    }

    /// Writes in place, which needs no space.
    pub(crate) fn write(&self, home: &Path) -> io::Result<()> {
        let mut file = File::options().write(true).create(true).truncate(false).open(home.join(LAST_BOOT))?;
        file.write_all(&self.encode())?;
        file.sync_all()
    }

    fn encode(&self) -> Vec<u8> {
        let crc = crc32c::crc32c(&self.boot.to_le_bytes());
        let mut bytes = [&self.boot.to_le_bytes()[..], &crc.to_le_bytes()].concat();
        if let Some(Place { path, inode }) = &self.owner {
            let path = path.as_os_str().as_bytes();
            let place = [&inode.to_le_bytes()[..], &(path.len() as u32).to_le_bytes(), path].concat();
            bytes.extend(&place);
            bytes.extend(crc32c::crc32c_append(crc, &place).to_le_bytes());
        }
        bytes
    }
}

/// Whether `dir` itself, and no copy or original of it, was the last to use a node's directory on a drive.
pub(crate) fn owns(dir: &Path, home: &Path) -> bool {
    LastBoot::read(home).is_some_and(|last| last.owner.is_some() && last == LastBoot::new(dir, last.boot))
}
