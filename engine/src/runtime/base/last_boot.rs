//! The file `last-boot`, in a node's directory on a drive and in its data directory.
//!
//! ```text
//! bytes  little-endian
//!     8  the boot
//!     4  its CRC32C
//!    16  the inodes of the data directory that has booted, and of the directory with this file
//!     4  the length of the data directory's path, which follows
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

/// Where a data directory and its directory on a drive are. The numbers of their devices may change with a reboot.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    inodes: [u64; 2],
}

impl LastBoot {
    /// A boot in which the data directory `dir` owns `home`.
    pub(crate) fn new(dir: &Path, home: &Path, boot: u64) -> LastBoot {
        let inode = |path: &Path| path.metadata().ok().map(|found| found.ino());
        let place = || Some(Place { path: dir.canonicalize().ok()?, inodes: [inode(dir)?, inode(home)?] });
        LastBoot { boot, owner: place() }
    }

    pub(crate) fn read(home: &Path) -> Option<LastBoot> {
        let bytes = std::fs::read(home.join(LAST_BOOT)).ok()?;
        let mut reader = Reader::new(&bytes);
        let (boot, _crc) = (reader.u64()?, reader.u32()?);
        let place = |(inodes, path)| Place { inodes, path: OsStr::from_bytes(path).into() };
        let readings = [reader.numbers(u64::from_le_bytes).zip(reader.prefixed()).map(place), None]
            .map(|owner| LastBoot { boot, owner });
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
        if let Some(Place { path, inodes }) = &self.owner {
            let path = path.as_os_str().as_bytes();
            let place =
                [inodes.map(u64::to_le_bytes).as_flattened(), &(path.len() as u32).to_le_bytes(), path]
                    .concat();
            bytes.extend(&place);
            bytes.extend(crc32c::crc32c_append(crc, &place).to_le_bytes());
        }
        bytes
    }
}

/// Whether `dir` was the last to use a node's directory on a drive. That holds for no copy of either.
pub(crate) fn owns(dir: &Path, home: &Path) -> bool {
    LastBoot::read(home)
        .is_some_and(|last| last.owner.is_some() && last == LastBoot::new(dir, home, last.boot))
}

/// Whether a directory was copied with its times since its last boot: its record was last written before it was created. `None` if the
/// file system does not tell.
pub(crate) fn is_unstarted_copy(dir: &Path) -> Option<bool> {
    let record = dir.join(LAST_BOOT).metadata().ok()?;
    Some(record.modified().ok()? < record.created().ok()?)
}

/// Whether `dir` was created after the last boot on a drive. That tells a copy which has not kept its times.
pub(crate) fn is_younger(dir: &Path, home: &Path) -> bool {
    let compare =
        || io::Result::Ok(dir.metadata()?.created()? > home.join(LAST_BOOT).metadata()?.modified()?);
    compare().unwrap_or(false)
}
