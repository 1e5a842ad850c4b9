//! Counts what a script holds outside Lua's heap against the script's memory limit.

use std::ops::Deref;

use super::meter::{COPIED_BYTES, Limit, Meter};

/// The most memory that a script gets, in Lua's heap and outside it.
pub(crate) const SCRIPT_BYTES_MAX: usize = 64 << 20;
/// What it gets however little memory the node has left.
pub(crate) const SCRIPT_BYTES_MIN: usize = 16 << 20;

/// The first capacity of a [`Buffer`].
const BUFFER_BYTES_MIN: usize = 128;

/// The longest message that is copied from a script into an error.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// A part of the script's memory limit, returned on drop.
pub(super) struct Held<'m> {
    meter: &'m Meter,
    bytes: usize,
}

impl<'m> Held<'m> {
    pub(super) fn new(meter: &'m Meter) -> Held<'m> {
        Held { meter, bytes: 0 }
    }

    /// Call this before allocating `bytes`. It also charges for filling them.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Limit> {
        self.meter.require(bytes)?;
        self.meter.charge(bytes / COPIED_BYTES)?;
        self.meter.resize(0, bytes);
        self.bytes += bytes;
        Ok(())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.meter.resize(self.bytes, 0);
    }
}

/// The start of a script's text, for a message.
pub(super) fn message(text: &[u8]) -> &[u8] {
    &text[..text.len().min(MESSAGE_BYTES_MAX)]
}

/// Bytes that count against the script's memory limit.
pub(super) struct Buffer<'m> {
    bytes: Vec<u8>,
    held: Held<'m>,
}

impl<'m> Buffer<'m> {
    pub(super) fn new(meter: &'m Meter) -> Buffer<'m> {
        Buffer { bytes: Vec::new(), held: Held::new(meter) }
    }

    #[inline]
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<(), Limit> {
        let len = self.bytes.len() + bytes.len();
        if len > self.bytes.capacity() {
            // The old block stays counted, because the allocator does not return it to the system at once.
            let capacity = len.max(2 * self.bytes.capacity()).max(BUFFER_BYTES_MIN);
            self.held.add(capacity)?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}

impl Deref for Buffer<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}
