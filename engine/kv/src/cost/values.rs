//! The cost of the operations on whole values and on bits.

use super::Cost;
use crate::encoding::Strings;
use crate::keyspace::{Keyspace, Size};
use crate::operations::{Operation, extended_len, is_in_place};

/// The work per byte of a string that is built: it is copied twice, into memory that the kernel may have to clear first.
const BUILT_STRING_WORK: u64 = 2;
/// Counting or searching this many bytes of bits is one unit of work.
const SEARCHED_BYTES_PER_WORK: u64 = 2;
/// A store holds a collection as it was read and as it will be written.
const COLLECTION_COPIES: u64 = 2;

impl<'a, K: Keyspace> Cost<'_, 'a, K> {
    /// Charges for an operation that [is not on a collection](Operation::is_on_value).
    pub(super) fn call_on_value(
        &mut self,
        operation: Operation,
        arguments: Strings<'a>,
    ) -> Result<(), K::Error> {
        use Operation::*;
        let arguments: Vec<&[u8]> = arguments.collect();
        match (operation, &arguments[..]) {
            (Rename | RenameNx | Copy, [source, destination, ..]) => {
                let size = self.read(source)?.size;
                self.build(destination, size)?;
            }
            (BitOp, [_, destination, sources @ ..]) => {
                let (mut longest, mut sum) = (0, 0);
                for source in sources {
                    let len = self.read(source)?.size.string;
                    (longest, sum) = (longest.max(len), sum + len);
                }
                self.examined = self.examined.max(sum);
                self.build(destination, Size { string: longest, ..Size::default() })?;
            }
            (SetBit | BitField, [key, ..]) => {
                self.write_string(key, Some(extended_len(&arguments, operation == BitField)), &[])?;
                // A subcommand has at least three arguments.
                if !is_in_place(key, arguments.len() / 3) {
                    self.work += self.read(key)?.size.string * BUILT_STRING_WORK;
                }
            }
            (BitCount | BitPos, [key, ..]) => {
                self.work += self.read(key)?.size.string / SEARCHED_BYTES_PER_WORK
            }
            (_, [key, ..]) => _ = self.read(key)?,
            (_, []) => {}
        }
        Ok(())
    }

    /// Charges for a value that may replace a key's. A store on disk rewrites even one that is only renamed.
    fn build(&mut self, key: &'a [u8], size: Size) -> Result<(), K::Error> {
        let bound = self.read(key)?;
        bound.size.string = bound.size.string.max(size.string);
        bound.size.collection = bound.size.collection.max(size.collection);
        bound.changed_items = u64::MAX;
        self.built += size.string + COLLECTION_COPIES * size.collection;
        self.work += size.string * BUILT_STRING_WORK + size.collection / SEARCHED_BYTES_PER_WORK;
        Ok(())
    }
}
