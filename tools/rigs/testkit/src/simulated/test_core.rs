//! The type of core that the tests drive.

use logdrive::core::ErasedCore;
use logdrive_wal::SimDisk;

use super::Journal;

pub type TestCore = ErasedCore;

/// The parts of a [`TestCore`] with their own types.
pub trait Simulated {
    fn journal(&self) -> &Journal;
    fn log_disk(&mut self) -> &mut SimDisk;
    fn snapshots_disk(&mut self) -> &mut SimDisk;
}

impl Simulated for TestCore {
    fn journal(&self) -> &Journal {
        self.machine().downcast_ref().unwrap()
    }

    fn log_disk(&mut self) -> &mut SimDisk {
        self.wal().disk().downcast_mut().unwrap()
    }

    fn snapshots_disk(&mut self) -> &mut SimDisk {
        self.snapshot_disk().downcast_mut().unwrap()
    }
}
