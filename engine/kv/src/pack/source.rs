//! Where [pages](super::pages) come from while a command runs.
//!
//! The commands are written for values in memory: they borrow items, and cannot fail to read one. So the store lends its rows to the
//! thread for the duration of a call, and a read that fails unwinds to the start of that call. The caller then discards the values.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::ptr::NonNull;

use logdrive_api::DiskResult;

/// Reads a row by its key.
pub(crate) type ReadRow<'a> = &'a dyn Fn(&[u8]) -> DiskResult<Option<Vec<u8>>>;

/// A row that passed the store's checksums but cannot have been written here.
#[derive(Debug, thiserror::Error)]
#[error("the store is damaged: {0}; replace this replica")]
pub(crate) struct Damaged(pub(crate) &'static str);

struct Source<'a> {
    read: ReadRow<'a>,
    outcome: Cell<DiskResult<()>>,
}

/// The payload of the unwinding, which runs no panic hook.
struct ReadFailed;

thread_local! {
    static SOURCE: Cell<Option<NonNull<Source<'static>>>> = const { Cell::new(None) };
}

/// Makes `read` the source of pages during `call`. Fails if any read did.
pub(crate) fn reading_from<R>(read: ReadRow<'_>, call: impl FnOnce() -> R) -> DiskResult<R> {
    struct Restore(Option<NonNull<Source<'static>>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            SOURCE.set(self.0);
        }
    }
    let source = Source { read, outcome: Cell::new(Ok(())) };
    let result = {
        let _restore = Restore(SOURCE.replace(Some(NonNull::from(&source).cast())));
        unless_read_fails(call)
    };
    source.outcome.into_inner().map(|()| result.expect("only a failed read ends the call early"))
}

/// Stops the unwinding from a failed read early, for callers whose stack it must not cross. [`reading_from`] still fails.
pub(crate) fn unless_read_fails<R>(call: impl FnOnce() -> R) -> Option<R> {
    match catch_unwind(AssertUnwindSafe(call)) {
        Ok(result) => Some(result),
        Err(payload) if payload.is::<ReadFailed>() => None,
        Err(payload) => resume_unwind(payload),
    }
}

/// Reads and decodes a page.
pub(super) fn read_page<T>(key: &[u8], decode: impl FnOnce(Vec<u8>) -> Option<T>) -> T {
    let source = SOURCE.get().expect("pages are used only inside `reading_from`");
    // SAFETY: the pointer is set only while `reading_from` runs further up this thread's stack, and that function keeps the source and
    // all that it borrows alive. No reference to either outlives this call.
    let source = unsafe { source.as_ref() };
    let page = (source.read)(key).and_then(|row| {
        let row = row.ok_or(Damaged("a page of a collection is missing"))?;
        Ok(decode(row).ok_or(Damaged("a page of a collection is invalid"))?)
    });
    page.unwrap_or_else(|error| {
        source.outcome.set(Err(error));
        resume_unwind(Box::new(ReadFailed))
    })
}
