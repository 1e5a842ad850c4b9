//! Aligned memory for direct I/O.

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::fmt;
use std::ptr::NonNull;

/// Alignment of every offset, length and address of a read or write, in bytes.
pub const ALIGNMENT: usize = 4096;

/// Owned memory whose address and capacity are multiples of [`ALIGNMENT`]. It starts zeroed, but a reused
/// buffer keeps its old contents.
///
/// Registering a buffer with a ring maps its pages once instead of for every operation. The buffer still owns
/// its memory; the kernel holds a separate reference to the pages.
pub struct Buffer {
    memory: NonNull<u8>,
    /// How far `memory` is from the start of its allocation.
    offset: u16,
    capacity: usize,
    registered: Option<u16>,
}

impl Buffer {
    /// A buffer of at least `len` bytes on the heap.
    pub fn heap(len: usize) -> Buffer {
        let capacity = len.max(1).next_multiple_of(ALIGNMENT);
        let layout = layout(capacity);
        // SAFETY: the layout's size is not zero, `capacity` is at least `ALIGNMENT`.
        let memory = unsafe { alloc_zeroed(layout) };
        let Some(start) = NonNull::new(memory) else { handle_alloc_error(layout) };
        let offset = start.addr().get().wrapping_neg() % ALIGNMENT;
        // SAFETY: the allocation has `ALIGNMENT` bytes beyond `capacity`, and the offset is less.
        let memory = unsafe { start.add(offset) };
        Buffer { memory, offset: offset as u16, capacity, registered: None }
    }

    /// The whole buffer.
    pub fn as_slice(&self) -> &[u8] {
        // SAFETY: the memory is `capacity` bytes, initialised since its allocation and owned by this value.
        unsafe { std::slice::from_raw_parts(self.memory.as_ptr(), self.capacity) }
    }

    /// The whole buffer.
    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        // SAFETY: as in `as_slice`, and `&mut self` makes the access exclusive. While the kernel reads or
        // writes the memory, the disk owns the buffer and nobody can call this.
        unsafe { std::slice::from_raw_parts_mut(self.memory.as_ptr(), self.capacity) }
    }

    /// Size in bytes, a multiple of [`ALIGNMENT`].
    pub fn capacity(&self) -> usize {
        self.capacity
    }

    /// The index in the ring's table, if the buffer is registered.
    pub fn registered(&self) -> Option<u16> {
        self.registered
    }

    pub(crate) fn set_registered(&mut self, index: Option<u16>) {
        self.registered = index;
    }

    /// Zeroes the buffer, and has it use small pages from now on. A ring is charged for the whole of each huge page that its buffers
    /// touch. It does nothing where pages are larger than [`ALIGNMENT`].
    pub(crate) fn leave_huge_pages(&mut self) {
        // SAFETY: `sysconf` accepts any name. The range is whole pages of this buffer, which `&mut self` makes exclusive.
        unsafe {
            if libc::sysconf(libc::_SC_PAGESIZE) as usize == ALIGNMENT {
                for advice in [libc::MADV_NOHUGEPAGE, libc::MADV_DONTNEED] {
                    libc::madvise(self.memory.as_ptr().cast(), self.capacity, advice);
                }
            }
        }
    }

    pub(crate) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.memory.as_ptr()
    }
}

/// The allocator is not asked to align: glibc never reuses a freed aligned block for one of the same size, so its heap would grow with
/// each buffer that is made and dropped.
fn layout(capacity: usize) -> Layout {
    Layout::from_size_align(capacity.saturating_add(ALIGNMENT), 1)
        .expect("a buffer is far smaller than the address space")
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: `heap`, the only constructor, allocated with this layout, `offset` before `memory`. It is freed once.
        unsafe { dealloc(self.memory.sub(self.offset.into()).as_ptr(), layout(self.capacity)) }
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Buffer")
            .field("capacity", &self.capacity)
            .field("registered", &self.registered)
            .finish()
    }
}

/// A bounded pool of heap buffers, so that the steady state allocates none.
#[derive(Debug, Default)]
pub(crate) struct Spares {
    free: Vec<Buffer>,
}

/// The maximum number of spare buffers per disk. Any more are freed.
const SPARE_BUFFERS_MAX: usize = 64;
/// The maximum size of a spare buffer. Larger ones, made for a single large record, are freed.
const SPARE_BYTES_MAX: usize = 1 << 20;

impl Spares {
    /// The smallest spare that holds `len` bytes and is not more than four times as large.
    pub(crate) fn take(&mut self, len: usize) -> Option<Buffer> {
        let fits = |b: &Buffer| b.capacity >= len && b.capacity / 4 <= len.max(ALIGNMENT);
        let best =
            (0..self.free.len()).filter(|&i| fits(&self.free[i])).min_by_key(|&i| self.free[i].capacity)?;
        Some(self.free.swap_remove(best))
    }

    pub(crate) fn put(&mut self, buffer: Buffer) {
        if self.free.len() < SPARE_BUFFERS_MAX && buffer.capacity <= SPARE_BYTES_MAX {
            self.free.push(buffer);
        }
    }
}
