//! Performing one operation of the simulated disk.

use super::device::{Device, DirChange, SECTOR};
use super::fault::FaultKind;
use super::injector::Random;
use super::{Handle, Pending, Request, SimDisk};
use crate::buffer::{ALIGNMENT, Buffer};
use crate::disk::{Completion, DiskError, Done, FileId, Op, OpenMode};

impl SimDisk {
    pub(super) fn perform(&mut self, pending: Pending) {
        let alive = {
            let mut device = self.device.borrow_mut();
            let alive = device.owner == Some(self.generation) && !device.halted();
            device.performed += u64::from(alive);
            alive
        };
        let Pending { token, request, fault, .. } = pending;
        let op = if matches!(request, Request::Op(_)) { request.kind().0.name() } else { "allocate" };
        let (name, offset) = (self.name_of(&request), request.offset());
        let (result, buffer) = match request {
            // The process counts as dead. It gets an error, and its write may still land.
            request if !alive => {
                if self.device.borrow().owner == Some(self.generation) {
                    self.orphan(&request);
                }
                (Err(libc::ESHUTDOWN), copy_buffer(&request))
            }
            Request::Op(op) => self.perform_alive(op, fault),
            Request::Allocate { file, offset, len } => (self.allocate(file, offset, len, fault), None),
        };
        let result = result.map_err(|errno| DiskError { op, name, offset, errno });
        self.complete.push(Completion { token, result, buffer });
    }

    /// Records a write that was in flight when its process died.
    pub(super) fn orphan(&self, request: &Request) {
        let Request::Op(Op::Write { file, offset, buffer, len, .. }) = request else { return };
        let Some(handle) = self.files.get(&file.0) else { return };
        let bytes = buffer.as_slice()[..*len as usize].to_vec();
        self.device.borrow_mut().orphan(handle.inode, *offset, bytes);
    }

    /// Returns the result or the errno, and the operation's buffer.
    fn perform_alive(&mut self, op: Op, fault: Option<FaultKind>) -> (Result<Done, i32>, Option<Buffer>) {
        if let Some(FaultKind::Errno(errno)) = fault {
            let buffer = match op {
                Op::Write { buffer, .. } | Op::Read { buffer, .. } => Some(buffer),
                _ => None,
            };
            return (Err(errno), buffer);
        }
        let mut returned = None;
        let device_rc = self.device.clone();
        let mut device = device_rc.borrow_mut();
        let result = match op {
            Op::Open { name, mode } => self.open(&mut device, name, mode),
            Op::Close { file } => match self.files.remove(&file.0) {
                Some(_) => Ok(Done::Ok),
                None => Err(libc::EBADF),
            },
            Op::Write { file, offset, buffer, len, durable } => {
                let result =
                    self.write(&mut device, file, offset, &buffer.as_slice()[..len as usize], durable, fault);
                returned = Some(buffer);
                result
            }
            Op::Read { file, offset, mut buffer, len } => {
                let result =
                    self.read(&device, file, offset, &mut buffer.as_mut_slice()[..len as usize], fault);
                returned = Some(buffer);
                result
            }
            Op::Sync { file } => self.sync(&mut device, file, fault),
            Op::Rename { from, to } => self.rename(&mut device, from, to),
            Op::Unlink { name } => match device.names.contains_key(&name) {
                true => {
                    device.change(DirChange::Unlink { name });
                    Ok(Done::Ok)
                }
                false => Err(libc::ENOENT),
            },
            Op::SyncDir => {
                device.sync_dir();
                Ok(Done::Ok)
            }
            Op::List => Ok(Done::Listed(device.list())),
        };
        (result, returned)
    }

    /// Like ext4, it keeps what it could allocate before the disk was full.
    fn allocate(&self, file: FileId, offset: u64, len: u64, fault: Option<FaultKind>) -> Result<Done, i32> {
        let mut device = self.device.borrow_mut();
        let free = match fault {
            Some(FaultKind::Errno(errno) | FaultKind::Torn { errno, .. }) if errno != 0 => return Err(errno),
            Some(FaultKind::Short(bytes)) => u64::from(bytes),
            _ => u64::MAX,
        };
        let free = free.min(device.capacity.saturating_sub(device.used_bytes()));
        let handle = self.files.get(&file.0).filter(|handle| handle.writable).ok_or(libc::EBADF)?;
        let data = device.inodes.get_mut(&handle.inode).ok_or(libc::EBADF)?;
        if len == 0 {
            return Err(libc::EINVAL);
        }
        let end = offset.saturating_add(len);
        data.allocate(end.min(data.len + free / ALIGNMENT as u64 * ALIGNMENT as u64));
        if data.len < end { Err(libc::ENOSPC) } else { Ok(Done::Ok) }
    }

    fn sync(&self, device: &mut Device, file: FileId, fault: Option<FaultKind>) -> Result<Done, i32> {
        let inode = self.files.get(&file.0).ok_or(libc::EBADF)?.inode;
        device.resolve_orphans(inode);
        let Some(file) = device.inodes.get_mut(&inode) else { return Ok(Done::Ok) };
        if let Some(FaultKind::Forgets(errno)) = fault {
            file.forget();
            return Err(errno);
        }
        file.sync();
        Ok(Done::Ok)
    }

    fn rename(&mut self, device: &mut Device, from: String, to: String) -> Result<Done, i32> {
        if !device.names.contains_key(&from) {
            return Err(libc::ENOENT);
        }
        for handle in self.files.values_mut().filter(|h| h.name == from) {
            handle.name.clone_from(&to);
        }
        device.change(DirChange::Rename { from, to });
        Ok(Done::Ok)
    }

    /// Counts as an operation, so a process can die at this point.
    pub(super) fn exchange_names(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        let mut device = self.device.borrow_mut();
        let is_alive = device.owner == Some(self.generation) && !device.halted();
        device.performed += u64::from(is_alive);
        let errno = match is_alive {
            false => libc::ESHUTDOWN,
            true if [first, second].iter().any(|name| !device.names.contains_key(*name)) => libc::ENOENT,
            true => {
                device.change(DirChange::Exchange { first: first.to_owned(), second: second.to_owned() });
                return Ok(());
            }
        };
        Err(DiskError { op: "exchange", name: format!("{first} with {second}"), offset: None, errno })
    }

    fn open(&mut self, device: &mut Device, name: String, mode: OpenMode) -> Result<Done, i32> {
        if name.is_empty() || name.contains('/') || name.contains('\0') {
            return Err(libc::EINVAL);
        }
        let inode = match (device.names.get(&name), mode) {
            (Some(_), OpenMode::CreateNew) => return Err(libc::EEXIST),
            (Some(&inode), _) => inode,
            (None, OpenMode::CreateNew) => device.create(&name),
            (None, _) => return Err(libc::ENOENT),
        };
        // The lowest free id, as on a real disk. So an id that is used after its close hits another file.
        let id = (0..).zip(self.files.keys()).take_while(|(id, used)| id == *used).count() as u32;
        self.files.insert(id, Handle { inode, name, writable: mode != OpenMode::ReadOnly });
        let len = device.inodes.get(&inode).map_or(0, |f| f.len);
        Ok(Done::Opened { file: FileId(id), len })
    }

    fn write(
        &mut self,
        device: &mut Device,
        file: FileId,
        offset: u64,
        bytes: &[u8],
        durable: bool,
        fault: Option<FaultKind>,
    ) -> Result<Done, i32> {
        let Some(handle) = self.files.get(&file.0) else { return Err(libc::EBADF) };
        if !handle.writable {
            return Err(libc::EBADF);
        }
        if !offset.is_multiple_of(ALIGNMENT as u64) || !bytes.len().is_multiple_of(ALIGNMENT) {
            return Err(libc::EINVAL);
        }
        let asked = bytes.len();
        let mut len = asked;
        match fault {
            Some(FaultKind::Short(short)) => len = len.min(short as usize),
            Some(FaultKind::Lost) => return Ok(Done::Transferred(len as u32)),
            _ => {}
        }
        let file_len = device.inodes.get(&handle.inode).ok_or(libc::EBADF)?.len;
        let longer = (offset + len as u64).saturating_sub(file_len);
        // Adding up all files is slow, and only a write that extends its file needs space.
        let free = if longer == 0 { 0 } else { device.capacity.saturating_sub(device.used_bytes()) };
        let Some(data) = device.inodes.get_mut(&handle.inode) else { return Err(libc::EBADF) };
        if longer > free {
            // A gap between the end of the file and the write also takes space.
            let fits = (len as u64).saturating_sub(longer - free) / ALIGNMENT as u64 * ALIGNMENT as u64;
            if fits == 0 {
                return Err(libc::ENOSPC);
            }
            len = fits as usize;
        }
        let bytes = &bytes[..len];
        let durable = durable && len == asked;
        match fault {
            Some(FaultKind::Torn { sectors, errno }) => {
                let mut torn = vec![0; len];
                data.read(offset, &mut torn);
                let sector = |number: usize| number * SECTOR..((number + 1) * SECTOR).min(len);
                for range in (0..len.div_ceil(SECTOR)).filter(|n| sectors >> (n % 64) & 1 == 1).map(sector) {
                    torn[range.clone()].copy_from_slice(&bytes[range]);
                }
                data.write(offset, &torn, durable);
                if errno != 0 {
                    return Err(errno);
                }
            }
            Some(FaultKind::Misdirected { block }) => {
                data.write(wrong_place(data.len, len, block), bytes, durable);
            }
            Some(what @ (FaultKind::Flip { .. } | FaultKind::Garbage { .. })) => {
                let mut changed = bytes.to_vec();
                corrupt(&mut changed, what);
                data.write(offset, &changed, durable);
            }
            _ => data.write(offset, bytes, durable),
        }
        Ok(Done::Transferred(len as u32))
    }

    fn read(
        &self,
        device: &Device,
        file: FileId,
        offset: u64,
        out: &mut [u8],
        fault: Option<FaultKind>,
    ) -> Result<Done, i32> {
        let Some(handle) = self.files.get(&file.0) else { return Err(libc::EBADF) };
        let Some(data) = device.inodes.get(&handle.inode) else { return Err(libc::EBADF) };
        if !offset.is_multiple_of(ALIGNMENT as u64) || !out.len().is_multiple_of(ALIGNMENT) {
            return Err(libc::EINVAL);
        }
        let len = match fault {
            Some(FaultKind::Short(short)) => out.len().min(short as usize),
            _ => out.len(),
        };
        let out = &mut out[..len];
        if let Some(errno) = data.unreadable(offset, len) {
            return Err(errno);
        }
        let bytes = match fault {
            Some(FaultKind::Stale) => data.read_stale(offset, out),
            Some(FaultKind::Misdirected { block }) => {
                let bytes = data.read(offset, out);
                data.read(wrong_place(data.len, bytes, block), &mut out[..bytes])
            }
            _ => data.read(offset, out),
        };
        if let Some(what) = fault {
            corrupt(&mut out[..bytes], what);
        }
        Ok(Done::Transferred(bytes as u32))
    }
}

fn copy_buffer(request: &Request) -> Option<Buffer> {
    match request {
        Request::Op(Op::Write { buffer, .. } | Op::Read { buffer, .. }) => {
            Some(Buffer::heap(buffer.capacity()))
        }
        _ => None,
    }
}

/// The offset of a misdirected transfer, always inside the file.
fn wrong_place(file_bytes: u64, bytes: usize, block: u32) -> u64 {
    let places = (file_bytes.saturating_sub(bytes as u64) / ALIGNMENT as u64) + 1;
    u64::from(block) % places * ALIGNMENT as u64
}

/// Applies a bit flip or garbage to `bytes`.
pub(super) fn corrupt(bytes: &mut [u8], what: FaultKind) {
    if bytes.is_empty() {
        return;
    }
    match what {
        FaultKind::Flip { at, mask } => {
            let at = at as usize % bytes.len();
            bytes[at] ^= mask;
        }
        FaultKind::Garbage { sector, seed } => {
            let sector = sector as usize % bytes.len().div_ceil(SECTOR);
            let end = ((sector + 1) * SECTOR).min(bytes.len());
            let mut random = Random::new(u64::from(seed));
            bytes[sector * SECTOR..end].fill_with(|| random.next_u64() as u8);
        }
        _ => {}
    }
}
