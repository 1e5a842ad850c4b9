//! Small files, read and written whole through a [`Disk`].
//!
//! ```text
//! offset  bytes  little-endian
//!      0      4  magic of the file
//!      4      4  CRC32C of everything from offset 8 to the end of the body
//!      8      2  version
//!     10      2  zero
//!     12      4  length of the body
//!     16         body; what follows has no meaning
//! ```
//!
//! A node must be able to start on a full disk, yet starting writes some of these files. Each of them
//! therefore has a **spare**: a preallocated file under the temporary name. The new contents overwrite the
//! spare in place, and the two files then swap names atomically, so the old file becomes the next spare.
//! Older builds remove the spare and create a new file.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;

use logdrive_wal::{
    ALIGNMENT, Buffer, Completion, Disk, DiskError, Done, FileId, Op, OpenMode, SimDisk, SimOptions, Token,
};

use super::NodeError;

const HEADER_LEN: usize = 16;
/// Largest file, in bytes: a placement of sixteen million groups.
const FILE_BYTES_MAX: u64 = 32 << 20;

/// One kind of file.
#[derive(Clone, Copy)]
pub(super) struct Format {
    pub(super) name: &'static str,
    pub(super) temporary: &'static str,
    pub(super) magic: [u8; 4],
    /// The version to write.
    pub(super) version: u16,
    /// The oldest version that can be read.
    pub(super) oldest: u16,
    /// The size preallocated for the file and for its spare; 0 if it has no spare.
    pub(super) room: u64,
}

impl Format {
    /// The same file, written in an earlier version.
    pub(super) const fn of_version(self, version: u16) -> Format {
        Format { version, ..self }
    }
}

/// A directory of such files.
pub(super) struct Files<D: Disk> {
    disk: D,
    /// The directory, for messages.
    root: String,
    last_token: u64,
    completions: Vec<Completion>,
    /// Whether the directory has been synced. Until then, a power loss could leave the spare under the real
    /// name.
    has_durable_names: bool,
    /// The files that were read or written, by name, each with its version and body.
    known: BTreeMap<&'static str, (Format, Vec<u8>)>,
    /// The files of a copy that end early, because the disk has failed to read the rest.
    unreadable: Vec<&'static str>,
}

impl Files<SimDisk> {
    /// A copy in memory of the files in `dir`, which need not exist. Those without one of these formats' names are left empty.
    pub(super) fn copy_of(dir: &Path, formats: &[&Format]) -> Result<Files<SimDisk>, NodeError> {
        let failed = |error| NodeError::Io { doing: "cannot read", dir: dir.to_owned(), error };
        let disk = SimDisk::new(SimOptions::default());
        let mut files = Files { root: dir.display().to_string(), ..Files::new(disk) };
        let entries = match std::fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(files),
            entries => entries.and_then(Iterator::collect::<io::Result<Vec<_>>>).map_err(failed)?,
        };
        for entry in entries.iter().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())) {
            // A real disk lists neither such a name nor its own lock.
            let Some(name) = entry.file_name().into_string().ok().filter(|name| name != "LOCK") else {
                continue;
            };
            let (file, _) = files.open(&name, OpenMode::CreateNew)?;
            if let Some(format) = formats.iter().find(|format| format.name == name) {
                let mut bytes = Vec::new();
                let read = |file: std::fs::File| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes);
                match std::fs::File::open(entry.path()).and_then(read) {
                    Ok(_) => {}
                    // What a bad block hides counts as damage, which a second copy may make up for.
                    Err(error) if error.raw_os_error() == Some(libc::EIO) => {
                        files.unreadable.push(format.name)
                    }
                    Err(error) => {
                        return Err(NodeError::Io { doing: "cannot read", dir: entry.path(), error });
                    }
                }
                files.write_open(format, file, 0, &bytes)?;
                files.disk.device().truncate(&name, bytes.len() as u64);
            }
            files.run(Op::Close { file })?;
        }
        Ok(files)
    }
}

impl<D: Disk> Files<D> {
    pub(super) fn new(disk: D) -> Files<D> {
        Files {
            root: disk.root(),
            disk,
            last_token: 0,
            completions: Vec::new(),
            has_durable_names: false,
            known: BTreeMap::new(),
            unreadable: Vec::new(),
        }
    }

    pub(super) fn root(&self) -> String {
        self.root.clone()
    }

    pub(super) fn into_disk(self) -> D {
        self.disk
    }

    /// Names in the directory.
    pub(super) fn list(&mut self) -> Result<Vec<String>, NodeError> {
        Ok(self.list_with_bytes()?.into_iter().map(|(name, _)| name).collect())
    }

    fn list_with_bytes(&mut self) -> Result<Vec<(String, u64)>, NodeError> {
        match self.run(Op::List)? {
            (Done::Listed(names), _) => Ok(names),
            (other, _) => unreachable!("unexpected result of a directory listing: {other:?}"),
        }
    }

    /// The lengths of a file and of its spare.
    fn lengths(&mut self, format: &Format) -> Result<(Option<u64>, Option<u64>), NodeError> {
        let listed = self.list_with_bytes()?;
        let bytes_of = |wanted: &str| listed.iter().find(|(name, _)| name == wanted).map(|(_, bytes)| *bytes);
        Ok((bytes_of(format.name), bytes_of(format.temporary)))
    }

    /// The version and the body of a file that must exist.
    pub(super) fn read(&mut self, format: &Format) -> Result<(u16, Vec<u8>), NodeError> {
        let (version, body) = self.read_once(format)?;
        self.known.insert(format.name, (format.of_version(version), body.clone()));
        Ok((version, body))
    }

    /// What [`Files::read`] or [`Files::write`] last saw of a file.
    pub(super) fn known(&self, format: &Format) -> Option<(u16, &[u8])> {
        self.known.get(format.name).map(|(format, body)| (format.version, &body[..]))
    }

    /// Whether all known files and these others are there, and none is empty.
    pub(super) fn has_all(&mut self, others: &[Format]) -> Result<bool, NodeError> {
        let listed = self.list_with_bytes()?;
        let mut wanted = self.known.keys().chain(others.iter().map(|format| &format.name));
        Ok(wanted.all(|wanted| listed.iter().any(|(name, bytes)| name == wanted && *bytes > 0)))
    }

    /// Writes again each known file that no longer reads as it should.
    pub(super) fn mend(&mut self) -> Result<(), NodeError> {
        for (format, body) in self.known.clone().into_values() {
            match self.read_once(&format) {
                Ok((version, found)) if version == format.version && found == body => {}
                Err(NodeError::Disk { error, .. }) if error.is_postponed() => {}
                _ => {
                    self.write(&format, &body)?;
                    tracing::error!(
                        dir = self.root,
                        file = format.name,
                        "a file was deleted or damaged, and has been written again"
                    );
                }
            }
        }
        Ok(())
    }

    /// Like [`Files::read`], but the file does not become known.
    pub(super) fn read_once(&mut self, format: &Format) -> Result<(u16, Vec<u8>), NodeError> {
        let (file, len) = self
            .open_existing(format.name, OpenMode::ReadOnly)?
            .ok_or_else(|| self.damaged(format, "missing"))?;
        let bytes = self.read_open(format, file, len);
        self.run(Op::Close { file })?;
        let bytes = bytes?;
        self.unseal(format, &bytes)
    }

    fn read_open(&mut self, format: &Format, file: FileId, len: u64) -> Result<Vec<u8>, NodeError> {
        if len > FILE_BYTES_MAX {
            return Err(self.damaged(format, "too large"));
        }
        let padded = (len as usize).next_multiple_of(ALIGNMENT);
        let mut bytes = Vec::with_capacity(padded);
        while bytes.len() < len as usize {
            let want = (padded - bytes.len()).min(1 << 20);
            let buffer = self.disk.buffer(want);
            let read = Op::Read { file, offset: bytes.len() as u64, buffer, len: want as u32 };
            match self.run(read)? {
                (Done::Transferred(count), Some(buffer)) => {
                    bytes.extend_from_slice(&buffer.as_slice()[..count as usize]);
                    self.disk.recycle(buffer);
                    if count == 0 || !(count as usize).is_multiple_of(ALIGNMENT) {
                        break;
                    }
                }
                (other, _) => unreachable!("unexpected result of a read: {other:?}"),
            }
        }
        Ok(bytes)
    }

    /// Replaces a file: afterwards the new one is durable; a failure or a crash leaves the old one.
    pub(super) fn write(&mut self, format: &Format, body: &[u8]) -> Result<(), NodeError> {
        let bytes = seal(format, body);
        assert!(bytes.len() as u64 <= FILE_BYTES_MAX, "{} would have {} bytes", format.name, bytes.len());
        let (old, spare) = self.lengths(format)?;
        let mode = match spare {
            Some(spare) if spare >= bytes.len().next_multiple_of(ALIGNMENT) as u64 => {
                self.sync_names()?;
                OpenMode::ReadWrite
            }
            spare => {
                if spare.is_some() {
                    self.run(Op::Unlink { name: format.temporary.to_owned() })?;
                }
                OpenMode::CreateNew
            }
        };
        let (file, _) = self.open(format.temporary, mode)?;
        let mut written = self.write_open(format, file, 0, &bytes);
        if written.is_ok() && mode == OpenMode::CreateNew {
            // This file will become the spare. If there is no space to extend it now, it is extended then.
            let from = bytes.len().next_multiple_of(ALIGNMENT) as u64;
            match self.write_open(format, file, from, &zeros(from, format.room)) {
                Err(NodeError::Disk { error, .. }) if error.is_out_of_space() => {}
                filled => written = filled,
            }
        }
        self.run(Op::Close { file })?;
        written?;
        self.has_durable_names = false;
        let is_spared = old.is_some() && format.room > 0 && self.exchange(format)?;
        if !is_spared {
            self.run(Op::Rename { from: format.temporary.to_owned(), to: format.name.to_owned() })?;
        }
        self.sync_names()?;
        self.known.insert(format.name, (*format, body.to_vec()));
        if !is_spared || old.is_some_and(|old| old < format.room) {
            self.keep_spare(format);
        }
        Ok(())
    }

    /// Durably writes a file in place, which changes no name. A failure or a crash may leave it damaged.
    pub(super) fn overwrite(&mut self, format: &Format, body: &[u8]) -> Result<(), NodeError> {
        let existing = self.open_existing(format.name, OpenMode::ReadWrite)?;
        self.has_durable_names &= existing.is_some();
        let (file, _) = existing.map_or_else(|| self.open(format.name, OpenMode::CreateNew), Ok)?;
        let written = self.write_blocks(format, file, 0, &seal(format, body), true);
        self.run(Op::Close { file })?;
        written.and_then(|()| self.sync_names())
    }

    /// Durably removes a file, if it exists.
    pub(super) fn remove(&mut self, format: &Format) -> Result<(), NodeError> {
        self.known.remove(format.name);
        if self.lengths(format)?.0.is_some() {
            self.run(Op::Unlink { name: format.name.to_owned() })?;
            self.has_durable_names = false;
        }
        self.sync_names()
    }

    fn sync_names(&mut self) -> Result<(), NodeError> {
        if !self.has_durable_names {
            self.run(Op::SyncDir)?;
            self.has_durable_names = true;
        }
        Ok(())
    }

    /// Swaps the names of a file and its spare. Returns false if the file system does not support that.
    fn exchange(&mut self, format: &Format) -> Result<bool, NodeError> {
        match self.disk.exchange(format.temporary, format.name) {
            Ok(()) => Ok(true),
            Err(error) if [libc::EINVAL, libc::ENOSYS, libc::EOPNOTSUPP].contains(&error.errno) => Ok(false),
            Err(error) => Err(self.failed(error)),
        }
    }

    /// Ensures that a file has a full-size spare. If there is no space, it logs a warning; the next call
    /// tries again.
    pub(super) fn keep_spare(&mut self, format: &Format) {
        if let Err(error) = self.fill_spare(format) {
            tracing::warn!(%error, "cannot reserve space for the next start, which will fail if the disk is full");
        }
    }

    fn fill_spare(&mut self, format: &Format) -> Result<(), NodeError> {
        let (_, spare) = self.lengths(format)?;
        let from = spare.unwrap_or(0) / ALIGNMENT as u64 * ALIGNMENT as u64;
        if from >= format.room {
            return Ok(());
        }
        let mode = if spare.is_some() { OpenMode::ReadWrite } else { OpenMode::CreateNew };
        let (file, _) = self.open(format.temporary, mode)?;
        let written = self.write_open(format, file, from, &zeros(from, format.room));
        self.run(Op::Close { file })?;
        self.has_durable_names = false;
        written?;
        self.sync_names()
    }

    fn write_open(
        &mut self,
        format: &Format,
        file: FileId,
        from: u64,
        bytes: &[u8],
    ) -> Result<(), NodeError> {
        self.write_blocks(format, file, from, bytes, false)?;
        self.run(Op::Sync { file }).map(drop)
    }

    fn write_blocks(
        &mut self,
        format: &Format,
        file: FileId,
        from: u64,
        bytes: &[u8],
        durable: bool,
    ) -> Result<(), NodeError> {
        for (n, chunk) in bytes.chunks(1 << 20).enumerate() {
            let offset = from + ((n as u64) << 20);
            let len = chunk.len().next_multiple_of(ALIGNMENT);
            let mut buffer = self.disk.buffer(len);
            buffer.as_mut_slice()[..chunk.len()].copy_from_slice(chunk);
            buffer.as_mut_slice()[chunk.len()..len].fill(0);
            let write = Op::Write { file, offset, buffer, len: len as u32, durable };
            match self.run(write)? {
                (Done::Transferred(count), buffer) => {
                    buffer.into_iter().for_each(|buffer| self.disk.recycle(buffer));
                    if count as usize != len {
                        // A short write is what a full disk looks like before ENOSPC.
                        let name = format.temporary.to_owned();
                        let offset = Some(offset + u64::from(count));
                        return Err(self.failed(DiskError {
                            op: "write",
                            name,
                            offset,
                            errno: libc::ENOSPC,
                        }));
                    }
                }
                (other, _) => unreachable!("unexpected result of a write: {other:?}"),
            }
        }
        Ok(())
    }

    fn open_existing(&mut self, name: &str, mode: OpenMode) -> Result<Option<(FileId, u64)>, NodeError> {
        match self.open(name, mode) {
            Err(NodeError::Disk { error, .. }) if error.errno == libc::ENOENT => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn open(&mut self, name: &str, mode: OpenMode) -> Result<(FileId, u64), NodeError> {
        match self.run(Op::Open { name: name.to_owned(), mode })? {
            (Done::Opened { file, len }, _) => Ok((file, len)),
            (other, _) => unreachable!("unexpected result of an open: {other:?}"),
        }
    }

    /// Runs one operation to completion.
    fn run(&mut self, op: Op) -> Result<(Done, Option<Buffer>), NodeError> {
        self.last_token += 1;
        let token = Token(self.last_token);
        self.disk.submit(token, op);
        loop {
            self.disk.wait(&mut self.completions);
            if let Some(completion) = self.completions.pop() {
                assert!(completion.token == token && self.completions.is_empty(), "one operation at a time");
                return match completion.result {
                    Ok(done) => Ok((done, completion.buffer)),
                    Err(error) => Err(self.failed(error)),
                };
            }
        }
    }

    fn failed(&self, error: DiskError) -> NodeError {
        NodeError::Disk { dir: self.root(), error }
    }

    pub(super) fn damaged(&self, format: &Format, what: &'static str) -> NodeError {
        let what = if self.unreadable.contains(&format.name) { "the disk cannot read it" } else { what };
        NodeError::Damaged { dir: self.root(), file: format.name, what }
    }

    /// Validates the header and returns the version and body.
    fn unseal(&self, format: &Format, bytes: &[u8]) -> Result<(u16, Vec<u8>), NodeError> {
        let Some((header, rest)) = bytes.split_at_checked(HEADER_LEN) else {
            return Err(self.damaged(format, "truncated"));
        };
        let number =
            |at: usize| u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]]);
        if header[..4] != format.magic {
            return Err(self.damaged(format, "bad magic"));
        }
        let Some(body) = rest.get(..number(12) as usize) else {
            return Err(self.damaged(format, "truncated"));
        };
        if crc32c::crc32c(&bytes[8..HEADER_LEN + body.len()]) != number(4) {
            return Err(self.damaged(format, "bad checksum"));
        }
        let found = number(8) as u16;
        if !(format.oldest..=format.version).contains(&found) {
            let (dir, file, supported) = (self.root(), format.name, format.version);
            return Err(NodeError::Version { dir, file, found, supported });
        }
        Ok((found, body.to_vec()))
    }
}

fn zeros(from: u64, to: u64) -> Vec<u8> {
    vec![0; to.saturating_sub(from) as usize]
}

pub(super) fn seal(format: &Format, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + body.len());
    bytes.extend_from_slice(&format.magic);
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&format.version.to_le_bytes());
    bytes.extend_from_slice(&[0; 2]);
    bytes.extend_from_slice(&(body.len() as u32).to_le_bytes());
    bytes.extend_from_slice(body);
    let crc = crc32c::crc32c(&bytes[8..]);
    bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    bytes
}
