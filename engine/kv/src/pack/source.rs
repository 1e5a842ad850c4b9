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
    loaded_bytes: Cell<usize>,
}

/// The payload of the unwinding, which runs no panic hook.
struct ReadFailed;

thread_local! {
    static SOURCE: Cell<Option<NonNull<Source<'static>>>> = const { Cell::new(None) };
    static LOAD_LIMIT: Cell<Option<LoadLimit>> = const { Cell::new(None) };
}

#[derive(Clone, Copy)]
struct LoadLimit {
    bytes_max: usize,
    may_exceed: fn() -> bool,
    has_refused: bool,
}

/// Runs calls of a store on disk. Once one command or draft has loaded more than `bytes_max` of collections, `may_exceed` decides whether
/// it goes on. If not, the call fails like a failed read, and the flag is true. An entry must always go on, if need be after a wait.
#[doc(hidden)]
pub fn with_load_limit<R>(bytes_max: usize, may_exceed: fn() -> bool, run: impl FnOnce() -> R) -> (R, bool) {
    struct Restore(Option<LoadLimit>);
    impl Drop for Restore {
        fn drop(&mut self) {
            LOAD_LIMIT.set(self.0);
        }
    }
    let _restore = Restore(LOAD_LIMIT.replace(Some(LoadLimit { bytes_max, may_exceed, has_refused: false })));
    (run(), LOAD_LIMIT.get().is_some_and(|limit| limit.has_refused))
}

impl Source<'_> {
    fn count_load(&self, bytes: usize) -> DiskResult<()> {
        let before = self.loaded_bytes.replace(self.loaded_bytes.get() + bytes);
        match LOAD_LIMIT.get() {
            Some(limit) if (before..before + bytes).contains(&limit.bytes_max) && !(limit.may_exceed)() => {
                LOAD_LIMIT.set(Some(LoadLimit { has_refused: true, ..limit }));
                Err(format!("the read would load more than {} bytes", limit.bytes_max).into())
            }
            _ => Ok(()),
        }
    }
}

/// Makes `read` the source of pages during `call`. Fails if any read did.
pub(crate) fn reading_from<R>(read: ReadRow<'_>, call: impl FnOnce() -> R) -> DiskResult<R> {
    struct Restore(Option<NonNull<Source<'static>>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            SOURCE.set(self.0);
        }
    }
    let source = Source { read, outcome: Cell::new(Ok(())), loaded_bytes: Cell::new(0) };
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
        source.count_load(row.len())?;
        Ok(decode(row).ok_or(Damaged("a page of a collection is invalid"))?)
    });
    page.unwrap_or_else(|error| {
        source.outcome.set(Err(error));
        resume_unwind(Box::new(ReadFailed))
    })
}
