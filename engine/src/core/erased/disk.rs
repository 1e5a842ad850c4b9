//! A disk whose type is not part of the core's.

use std::any::{Any, TypeId};
use std::os::fd::OwnedFd;
use std::{fmt, io};

use logdrive_wal::{Buffer, Buggify, Completion, Disk, DiskError, FileId, Op, Point, RingDisk, Token};

trait AnyDisk: Disk + Any {}

impl<D: Disk + Any> AnyDisk for D {}

/// Any disk.
pub struct ErasedDisk {
    disk: Box<dyn AnyDisk>,
    /// Hot paths ask for injected faults, which a real disk must answer without a call.
    is_real: bool,
    /// That of a ring inside the disk.
    event_fd: Option<io::Result<OwnedFd>>,
}

impl ErasedDisk {
    /// Wraps `disk`.
    pub fn new<D: Disk + 'static>(disk: D) -> ErasedDisk {
        ErasedDisk {
            disk: Box::new(disk),
            is_real: TypeId::of::<D>() == TypeId::of::<RingDisk>(),
            event_fd: None,
        }
    }

    /// The disk that `wrap` puts around a ring.
    pub(crate) fn around(ring: RingDisk, wrap: &dyn Fn(RingDisk) -> ErasedDisk) -> ErasedDisk {
        ErasedDisk { event_fd: Some(ring.clone_event_fd()), ..wrap(ring) }
    }

    /// The descriptor that signals completions, if this is a ring or has one inside.
    pub(crate) fn take_event_fd(&mut self) -> Option<io::Result<OwnedFd>> {
        self.event_fd.take().or_else(|| Some(self.downcast_mut::<RingDisk>()?.clone_event_fd()))
    }

    /// The wrapped disk, if it is a `D`.
    pub fn downcast_mut<D: Disk + 'static>(&mut self) -> Option<&mut D> {
        (&mut *self.disk as &mut dyn Any).downcast_mut()
    }
}

impl fmt::Debug for ErasedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ErasedDisk").field(&self.root()).finish()
    }
}

impl Buggify for ErasedDisk {
    #[inline(always)]
    fn strikes(&mut self, point: Point) -> bool {
        !self.is_real && self.disk.strikes(point)
    }
}

// A method left out would silently use the trait's default instead of the disk's own.
#[deny(clippy::missing_trait_methods)]
impl Disk for ErasedDisk {
    fn submit(&mut self, token: Token, op: Op) {
        self.disk.submit(token, op)
    }

    fn poll(&mut self, completions: &mut Vec<Completion>) {
        self.disk.poll(completions)
    }

    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.disk.wait(completions)
    }

    fn buffer(&mut self, len: usize) -> Buffer {
        self.disk.buffer(len)
    }

    fn recycle(&mut self, buffer: Buffer) {
        self.disk.recycle(buffer)
    }

    fn free_bytes(&mut self) -> u64 {
        self.disk.free_bytes()
    }

    fn total_bytes(&mut self) -> u64 {
        self.disk.total_bytes()
    }

    fn describe(&self) -> String {
        self.disk.describe()
    }

    fn root(&self) -> String {
        self.disk.root()
    }

    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        self.disk.exchange(first, second)
    }

    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.disk.submit_allocate(token, file, offset, len)
    }
}
