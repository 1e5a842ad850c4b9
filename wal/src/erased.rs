//! A disk whose type is not part of its user's, so that the user is compiled once.

use std::any::TypeId;
use std::mem::ManuallyDrop;
use std::os::fd::OwnedFd;
use std::{fmt, io, ptr};

use crate::buffer::Buffer;
use crate::buggify::{Buggify, Point};
use crate::disk::{Completion, Disk, DiskError, FileId, Op, Token};
use crate::ring::RingDisk;

/// Any disk.
pub struct ErasedDisk {
    disk: Box<dyn Disk>,
    /// The type of `disk`, without its lifetimes.
    type_id: TypeId,
    /// Hot paths ask for injected faults, which a real disk must answer without a call.
    is_real: bool,
    /// That of a ring inside the disk.
    event_fd: Option<io::Result<OwnedFd>>,
}

impl ErasedDisk {
    /// Wraps `disk`.
    pub fn new<D: Disk + 'static>(disk: D) -> ErasedDisk {
        ErasedDisk::boxed(Box::new(disk), typeid::of::<D>())
    }

    /// The wrapped disk, if it is a `D`.
    pub fn downcast_mut<D: Disk + 'static>(&mut self) -> Option<&mut D> {
        // SAFETY: the types are equal. Only `erase` wraps a disk that borrows, and its caller does not get here.
        (self.type_id == typeid::of::<D>()).then(|| unsafe { &mut *ptr::from_mut(&mut *self.disk).cast() })
    }

    /// The disk that `wrap` puts around a ring.
    #[doc(hidden)]
    pub fn around(ring: RingDisk, wrap: &dyn Fn(RingDisk) -> ErasedDisk) -> ErasedDisk {
        ErasedDisk { event_fd: Some(ring.clone_event_fd()), ..wrap(ring) }
    }

    /// The descriptor that signals completions, if this is a ring or has one inside.
    #[doc(hidden)]
    pub fn take_event_fd(&mut self) -> Option<io::Result<OwnedFd>> {
        self.event_fd.take().or_else(|| Some(self.downcast_mut::<RingDisk>()?.clone_event_fd()))
    }

    fn boxed(disk: Box<dyn Disk>, type_id: TypeId) -> ErasedDisk {
        ErasedDisk { disk, type_id, is_real: type_id == typeid::of::<RingDisk>(), event_fd: None }
    }
}

/// For types such as `Wal<D>`, which name a disk that may borrow, and keep it erased.
#[doc(hidden)]
impl ErasedDisk {
    /// Wraps `disk`, unless it is an `ErasedDisk` already.
    ///
    /// # Safety
    /// The result must stay in an owner with a `PhantomData<D>`, which shows it to others only as a `D`.
    pub unsafe fn erase<D: Disk>(disk: D) -> ErasedDisk {
        if is_erased::<D>() {
            // SAFETY: the types are equal, and the original is not dropped.
            return unsafe { std::mem::transmute_copy(&ManuallyDrop::new(disk)) };
        }
        // SAFETY: only the lifetime changes, and the owner does not outlive `D`.
        let disk = unsafe { std::mem::transmute::<Box<dyn Disk + '_>, Box<dyn Disk>>(Box::new(disk)) };
        ErasedDisk::boxed(disk, typeid::of::<D>())
    }

    /// # Safety
    /// `D` is `ErasedDisk`, or the type that was passed to [`ErasedDisk::erase`].
    #[inline]
    pub unsafe fn original<D: Disk>(&self) -> &D {
        let disk =
            if is_erased::<D>() { ptr::from_ref(self).cast() } else { ptr::from_ref(&*self.disk).cast() };
        // SAFETY: either way it points to a `D`.
        unsafe { &*disk }
    }

    /// # Safety
    /// As for [`ErasedDisk::original`].
    #[inline]
    pub unsafe fn original_mut<D: Disk>(&mut self) -> &mut D {
        // An owner is covariant. Through a higher-ranked supertype, a caller could store what the disk's methods do not expect.
        assert!(is_erased::<D>() || self.type_id == typeid::of::<D>(), "a disk keeps its type");
        let disk =
            if is_erased::<D>() { ptr::from_mut(self).cast() } else { ptr::from_mut(&mut *self.disk).cast() };
        // SAFETY: either way it points to a `D`.
        unsafe { &mut *disk }
    }

    /// # Safety
    /// As for [`ErasedDisk::original`].
    pub unsafe fn into_original<D: Disk>(self) -> D {
        if is_erased::<D>() {
            // SAFETY: the types are equal, and the original is not dropped.
            return unsafe { std::mem::transmute_copy(&ManuallyDrop::new(self)) };
        }
        // SAFETY: the box was allocated for a `D`.
        *unsafe { Box::from_raw(Box::into_raw(self.disk).cast()) }
    }
}

#[inline]
fn is_erased<D>() -> bool {
    typeid::of::<D>() == typeid::of::<ErasedDisk>()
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
    #[inline]
    fn submit(&mut self, token: Token, op: Op) {
        self.disk.submit(token, op)
    }

    #[inline]
    fn poll(&mut self, completions: &mut Vec<Completion>) {
        self.disk.poll(completions)
    }

    #[inline]
    fn wait(&mut self, completions: &mut Vec<Completion>) {
        self.disk.wait(completions)
    }

    #[inline]
    fn buffer(&mut self, len: usize) -> Buffer {
        self.disk.buffer(len)
    }

    #[inline]
    fn recycle(&mut self, buffer: Buffer) {
        self.disk.recycle(buffer)
    }

    fn free_spare_buffers(&mut self) {
        self.disk.free_spare_buffers()
    }

    #[inline]
    fn free_bytes(&mut self) -> u64 {
        self.disk.free_bytes()
    }

    #[inline]
    fn total_bytes(&mut self) -> u64 {
        self.disk.total_bytes()
    }

    #[inline]
    fn describe(&self) -> String {
        self.disk.describe()
    }

    #[inline]
    fn root(&self) -> String {
        self.disk.root()
    }

    #[inline]
    fn exchange(&mut self, first: &str, second: &str) -> Result<(), DiskError> {
        self.disk.exchange(first, second)
    }

    #[inline]
    fn submit_allocate(&mut self, token: Token, file: FileId, offset: u64, len: u64) -> bool {
        self.disk.submit_allocate(token, file, offset, len)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::sim::{SimDisk, SimOptions};

    /// A disk that borrows, and counts its drops.
    struct Borrowing<'a>(&'a Cell<u64>);

    impl Drop for Borrowing<'_> {
        fn drop(&mut self) {
            self.0.set(self.0.get() + 1);
        }
    }

    impl Buggify for Borrowing<'_> {}

    impl Disk for Borrowing<'_> {
        fn submit(&mut self, _: Token, _: Op) {}
        fn poll(&mut self, _: &mut Vec<Completion>) {}
        fn wait(&mut self, _: &mut Vec<Completion>) {}
        fn buffer(&mut self, _: usize) -> Buffer {
            unreachable!("the test writes nothing")
        }
        fn recycle(&mut self, _: Buffer) {}
        fn free_bytes(&mut self) -> u64 {
            7
        }
        fn total_bytes(&mut self) -> u64 {
            7
        }
        fn describe(&self) -> String {
            String::new()
        }
        fn root(&self) -> String {
            String::new()
        }
    }

    #[test]
    fn borrowing_disk_comes_back_and_is_dropped_once() {
        let drops = Cell::new(0);
        // SAFETY: `drops` outlives the disks, and their type is `Borrowing`.
        unsafe {
            let mut disk = ErasedDisk::erase(Borrowing(&drops));
            assert!(disk.free_bytes() == 7 && ptr::eq(disk.original::<Borrowing<'_>>().0, &drops));
            let _original = disk.into_original::<Borrowing<'_>>();
            assert_eq!(drops.get(), 0);
            drop(ErasedDisk::erase(Borrowing(&drops)));
        }
        assert_eq!(drops.get(), 2);
    }

    #[test]
    fn erased_disk_is_not_wrapped_again() {
        let disk = ErasedDisk::new(SimDisk::new(SimOptions::default()));
        // SAFETY: the type is `ErasedDisk`, which borrows nothing.
        let mut disk: ErasedDisk = unsafe { ErasedDisk::erase(disk).into_original() };
        assert!(disk.downcast_mut::<SimDisk>().is_some() && disk.downcast_mut::<RingDisk>().is_none());
    }
}
