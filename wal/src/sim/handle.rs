//! External control of the simulated disk: crashes, damage and inspection.

use std::cell::RefCell;
use std::rc::Rc;

use super::SimDisk;
use super::device::{Device, DirChange, SECTOR};
use super::fault::{Fault, FaultKind, OpKind};
use super::perform::corrupt;
use crate::buffer::ALIGNMENT;
use crate::disk::DiskError;

/// The storage of a simulated disk, which outlives its processes.
#[derive(Clone)]
pub struct SimDevice {
    pub(super) device: Rc<RefCell<Device>>,
}

impl SimDevice {
    /// A new process opens the directory; refused while another has it open.
    pub fn open(&self) -> Result<SimDisk, DiskError> {
        let device = self.device.borrow();
        if device.owner.is_some() {
            let (op, name, errno) = ("lock", "LOCK".to_owned(), libc::EWOULDBLOCK);
            return Err(DiskError { op, name, offset: None, errno });
        }
        drop(device);
        Ok(SimDisk::attach(self.device.clone()))
    }

    /// Halts the disk after this many more operations. Later ones fail with ESHUTDOWN, as if the process had
    /// died. [`SimDevice::revive`] undoes it.
    pub fn halt_after(&self, operations: u64) {
        let mut device = self.device.borrow_mut();
        device.halt_after = Some(device.performed + operations);
    }

    /// Whether the halt was reached.
    pub fn halted(&self) -> bool {
        self.device.borrow().halted()
    }

    /// Lifts a halt.
    pub fn revive(&self) {
        self.device.borrow_mut().halt_after = None;
    }

    /// Operations performed so far.
    pub fn performed(&self) -> u64 {
        self.device.borrow().performed
    }

    /// Cuts the power while no process has the disk open.
    pub fn power_loss(&self) {
        self.device.borrow_mut().power_loss();
    }

    /// Adds a fault.
    pub fn inject(&self, fault: Fault) {
        self.device.borrow_mut().injector.faults.push(fault);
    }

    /// Disables randomness. Unless a fault says otherwise, operations run in order and a crash loses
    /// everything that is not durable.
    pub fn calm(&self) {
        self.device.borrow_mut().injector.calm = true;
    }

    /// Starts recording every fault that fires and every random decision, as faults.
    pub fn record(&self) {
        self.device.borrow_mut().injector.record();
    }

    /// The recording. Inject it into a calm disk at the point where recording began to replay the same
    /// operations exactly.
    pub fn recorded(&self) -> Vec<Fault> {
        self.device.borrow().injector.recorded()
    }

    /// The injected faults that have fired since the last call, in order, with the kind of operation that
    /// each hit.
    pub fn take_struck(&self) -> Vec<(OpKind, FaultKind)> {
        self.device.borrow_mut().injector.take_struck()
    }

    /// Injects a list of faults.
    pub fn inject_all(&self, faults: &[Fault]) {
        self.device.borrow_mut().injector.faults.extend_from_slice(faults);
    }

    /// The injected faults, with their remaining counts.
    pub fn faults(&self) -> Vec<Fault> {
        self.device.borrow().injector.faults.clone()
    }

    /// Removes all faults.
    pub fn clear_faults(&self) {
        self.device.borrow_mut().injector.faults.clear();
    }

    /// Changes the size of the disk.
    pub fn set_capacity(&self, bytes: u64) {
        self.device.borrow_mut().capacity = bytes;
    }

    /// Names and lengths of all files.
    pub fn list(&self) -> Vec<(String, u64)> {
        self.device.borrow().list()
    }

    /// A file's bytes as a reader would see them; `None` if it does not exist.
    pub fn read_file(&self, name: &str) -> Option<Vec<u8>> {
        let device = self.device.borrow();
        let file = device.inodes.get(device.names.get(name)?)?;
        let mut bytes = vec![0; usize::try_from(file.len).ok()?];
        file.read(0, &mut bytes);
        Some(bytes)
    }

    /// The file names that are certain to survive a power loss.
    pub fn durable_names(&self) -> Vec<String> {
        self.device.borrow().durable_names().cloned().collect()
    }

    /// Reads a file's durable bytes from `offset`. Returns how many were read, or 0 if its name is not
    /// durable.
    pub fn read_durable(&self, name: &str, offset: u64, out: &mut [u8]) -> usize {
        self.device.borrow().read_durable(name, offset, out)
    }

    /// Removes a file, durably. False if there is no such file.
    pub fn remove(&self, name: &str) -> bool {
        let mut device = self.device.borrow_mut();
        let known = device.names.contains_key(name);
        device.change(DirChange::Unlink { name: name.to_owned() });
        device.sync_dir();
        known
    }

    /// Replaces bytes of a file, in the cache and on the medium: misdirected writes, stale blocks, garbage.
    /// Bytes beyond its end are dropped. False if there is no such file.
    pub fn overwrite(&self, name: &str, offset: u64, bytes: &[u8]) -> bool {
        let mut device = self.device.borrow_mut();
        let Some(&inode) = device.names.get(name) else { return false };
        let Some(file) = device.inodes.get_mut(&inode) else { return false };
        file.replace(offset, bytes);
        true
    }

    /// Durably truncates a file. False if there is no such file.
    pub fn truncate(&self, name: &str, bytes: u64) -> bool {
        let mut device = self.device.borrow_mut();
        let Some(&inode) = device.names.get(name) else { return false };
        let Some(file) = device.inodes.get_mut(&inode) else { return false };
        file.truncate(bytes);
        true
    }

    /// Damages the stored block at `offset`, in the cache and on the medium. Returns false if it does not
    /// exist.
    ///
    /// - [`FaultKind::Flip`] changes a byte, and [`FaultKind::Garbage`] a sector.
    /// - [`FaultKind::Lost`] zeroes the block.
    /// - [`FaultKind::Misdirected`] replaces it with another block.
    /// - [`FaultKind::Stale`] undoes its last write, and [`FaultKind::Torn`] keeps only the given sectors of
    ///   that write.
    /// - [`FaultKind::Errno`] makes it unreadable until it is written again.
    ///
    /// Other kinds do nothing.
    pub fn damage(&self, name: &str, offset: u64, what: FaultKind) -> bool {
        if let FaultKind::Errno(errno) = what {
            let mut device = self.device.borrow_mut();
            let Some(&inode) = device.names.get(name) else { return false };
            let Some(file) = device.inodes.get_mut(&inode).filter(|file| offset < file.len) else {
                return false;
            };
            file.corrupt(offset, errno);
            return true;
        }
        let Some(file) = self.read_file(name) else { return false };
        let Some(from) = usize::try_from(offset).ok().filter(|from| *from < file.len()) else { return false };
        let mut bytes = file[from..(from + ALIGNMENT).min(file.len())].to_vec();
        match what {
            FaultKind::Lost => bytes.fill(0),
            FaultKind::Stale => self.revert(name, offset, &mut bytes, 0),
            FaultKind::Torn { sectors, .. } => self.revert(name, offset, &mut bytes, sectors),
            FaultKind::Misdirected { block } => {
                let at = block as usize * ALIGNMENT % file.len();
                bytes.iter_mut().zip(&file[at..]).for_each(|(old, new)| *old = *new);
            }
            what => corrupt(&mut bytes, what),
        }
        self.overwrite(name, offset, &bytes)
    }

    /// Undoes the last write to a block, except for the sectors in `keep`.
    fn revert(&self, name: &str, offset: u64, bytes: &mut [u8], keep: u64) {
        let device = self.device.borrow();
        let Some(file) = device.names.get(name).and_then(|inode| device.inodes.get(inode)) else { return };
        let mut before = vec![0; bytes.len()];
        let len = file.read_stale(offset, &mut before);
        let sectors = bytes[..len].chunks_mut(SECTOR).zip(before[..len].chunks(SECTOR));
        for (_, (now, before)) in sectors.enumerate().filter(|(sector, _)| keep >> (sector % 64) & 1 == 0) {
            now.copy_from_slice(before);
        }
    }

    /// Copies the current files to a new, unopened disk, for trying different damage on the same log.
    pub fn copy(&self, seed: u64) -> SimDevice {
        SimDevice { device: Rc::new(RefCell::new(self.device.borrow().copy(seed))) }
    }

    /// Flips bits of one byte, in the cache and on the medium. False if there is no such byte.
    pub fn flip(&self, name: &str, offset: u64, mask: u8) -> bool {
        let mut device = self.device.borrow_mut();
        let Some(&inode) = device.names.get(name) else { return false };
        let Some(file) = device.inodes.get_mut(&inode) else { return false };
        let Some(byte) = file.byte(offset) else { return false };
        file.replace(offset, &[byte ^ mask]);
        true
    }
}
