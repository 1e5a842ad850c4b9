//! Counts what a script holds outside Lua's heap against the script's memory limit, by lowering the limit of that heap.

use std::io;
use std::ops::Deref;

use mlua::{Error, Lua, Result};

/// The most memory that a script gets, in Lua's heap and outside it.
pub(crate) const SCRIPT_BYTES_MAX: usize = 64 << 20;
/// What it gets however little memory the node has left.
pub(crate) const SCRIPT_BYTES_MIN: usize = 16 << 20;

/// Memory is taken from Lua in multiples of this.
const STEP_BYTES: usize = 4_096;

/// The first capacity of a [`Buffer`].
const BUFFER_BYTES_MIN: usize = 128;

/// The longest message that is copied from a script into an error or the node's log.
const MESSAGE_BYTES_MAX: usize = 16 << 10;

/// A part of the script's memory limit, returned on drop.
pub(super) struct Held<'l> {
    lua: &'l Lua,
    used: usize,
    taken: usize,
}

impl<'l> Held<'l> {
    pub(super) fn new(lua: &'l Lua) -> Held<'l> {
        Held { lua, used: 0, taken: 0 }
    }

    /// Call this before allocating `bytes`.
    #[inline]
    pub(super) fn add(&mut self, bytes: usize) -> Result<()> {
        let used = self.used.saturating_add(bytes);
        if used > self.taken {
            if used - self.taken > free_bytes(self.lua).saturating_sub(STEP_BYTES) {
                return Err(out_of_memory());
            }
            let more = (used - self.taken).next_multiple_of(STEP_BYTES);
            change_limit(self.lua, |limit| limit - more);
            self.taken += more;
        }
        self.used = used;
        Ok(())
    }
}

impl Drop for Held<'_> {
    fn drop(&mut self) {
        if self.taken > 0 {
            change_limit(self.lua, |limit| limit + self.taken);
        }
    }
}

/// Returns the previous limit. mlua reveals it only in exchange for a new one, which fails only for states that it did not create.
fn change_limit(lua: &Lua, change: impl FnOnce(usize) -> usize) -> usize {
    let limit = lua.set_memory_limit(SCRIPT_BYTES_MAX).unwrap_or(SCRIPT_BYTES_MAX);
    let _ = lua.set_memory_limit(change(limit));
    limit
}

/// How much more the script may allocate.
pub(super) fn free_bytes(lua: &Lua) -> usize {
    change_limit(lua, |limit| limit).saturating_sub(lua.used_memory())
}

pub(super) fn out_of_memory() -> Error {
    Error::MemoryError(String::new())
}

/// The start of a script's text, for a message.
pub(super) fn message(text: &[u8]) -> String {
    String::from_utf8_lossy(&text[..text.len().min(MESSAGE_BYTES_MAX)]).into_owned()
}

/// Bytes that count against the script's memory limit.
pub(super) struct Buffer<'l> {
    bytes: Vec<u8>,
    held: Held<'l>,
}

impl<'l> Buffer<'l> {
    pub(super) fn new(lua: &'l Lua) -> Buffer<'l> {
        Buffer { bytes: Vec::new(), held: Held::new(lua) }
    }

    #[inline]
    pub(super) fn put(&mut self, bytes: &[u8]) -> Result<()> {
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

impl io::Write for Buffer<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes).map(|()| bytes.len()).map_err(|_| io::ErrorKind::OutOfMemory.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
